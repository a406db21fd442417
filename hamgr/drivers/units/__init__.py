"""Runs the servers of the database and proxy drivers as transient systemd units.

Only a start needs systemd (`jobs`). A server is observed and stopped through its control group
(`processes`). docs/reference/systemd-units.md describes the units.
"""

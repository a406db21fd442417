"""The work on an application's files, software and data that one node does as root.

This code runs in jobs and systemd units, outside the agent. Decisions about the whole cluster
belong in the procedures, such as `hamgr.app.install` and `hamgr.app.restore`.
"""

"""Installs applications, and keeps each node's files for them in line with the revision.

What an `[app]` table and a profile mean belongs in `config.apps`.
"""

"""The work on an application's files, software and data that one node does as root.

It runs in jobs and units of its own. Decisions about the whole cluster belong in the procedures.
"""

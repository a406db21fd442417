"""Data types shared by all layers: records, heartbeats, events, effects and specs. No I/O.

A type belongs here if several packages exchange it. Decisions belong in `engine` or `databases`.
"""

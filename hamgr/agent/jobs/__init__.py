"""Runs the scheduled jobs of each group on its holder (docs/developer/jobs.md).

Scheduling, supervision and the records of runs belong here. What a backup job does belongs in its
database's package.
"""

"""Runs the scheduled jobs of each group on its holder (docs/reference/jobs.md)."""

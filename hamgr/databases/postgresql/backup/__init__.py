"""Backups and restores with pgBackRest."""

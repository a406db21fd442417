"""Backups and restores with mariadb-backup, binary logs and restic."""

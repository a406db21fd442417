"""Checks a running database server before hamgr takes it over (docs/reference/adoption.md)."""

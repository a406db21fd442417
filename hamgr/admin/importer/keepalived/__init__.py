"""Reads keepalived.conf(5) and translates it."""

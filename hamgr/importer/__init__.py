"""Translates the configurations of Keepalived and Pacemaker into a hamgr configuration."""

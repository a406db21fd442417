"""Reads a Pacemaker CIB and corosync.conf(5), and translates them."""

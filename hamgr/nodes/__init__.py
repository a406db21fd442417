"""Adds, removes, replaces and readdresses the nodes of a running cluster."""

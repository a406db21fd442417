"""Placement: choose the nodes for groups."""

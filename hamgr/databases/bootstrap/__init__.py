"""Decides when a member of a self-electing database may bootstrap, join or must stop.

Only decisions without I/O belong here. `databases.self_electing` executes them.
"""

"""Procedures of several steps, which the leader's node runs for an operator (protocol rule 35)."""

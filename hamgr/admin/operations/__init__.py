"""Procedures of several steps, which the leader's node runs for an operator (protocol rule 35).

The procedures and their worker belong here. The leader's decisions about a single move belong in
`engine.leader`.
"""

"""What an operator does to a cluster: setup, changes, checks, drills and recovery.

Tasks of several steps belong here. They run outside the agent's process. Argument parsing and
output belong in `cli`, and single requests to the agent or ZooKeeper in `client`.
"""

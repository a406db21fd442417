"""Node attributes: named values that drivers and operators set, replicated to all nodes.

Storing and replicating the values belongs here. Their effect on placement belongs in `engine` and
`placement`.
"""

"""Runs drills: injects a fault into a real cluster, and measures its effect.

Planning and measurement belong here. The agent's injection of the fault belongs in
`adapters.drill`.
"""

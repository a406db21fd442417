"""The rehearsal of this node's next start and promotion (rule 36.7).

`scheduler` runs in the agent. It starts `program`, which asks the drivers in a process of its own.
"""

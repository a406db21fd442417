"""The agent's side of a configuration change: it tests a revision and adopts it.

`reconfigure` and `abandoned_change` use only ports. The other modules use adapters, and
`agent.startup` connects them. The operator's side belongs in `admin.changes`.
"""

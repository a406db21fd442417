"""Read the state of a running cluster and change it, through the local agent or ZooKeeper.

The functions block and return data; they never print, prompt or exit. Modules that need kazoo or
pyroute2 are imported on first use, because most commands need only the agent's control socket.

Only access to the agent, ZooKeeper and the journal belongs here. Tasks of several steps belong in
`admin`.
"""

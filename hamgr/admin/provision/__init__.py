"""Sets up a node: its configuration, secrets, certificates, ZooKeeper server and units.

What `hamgr init` and `hamgr join` write on a machine belongs here. Changes to a running cluster
belong in `admin.nodes`.
"""

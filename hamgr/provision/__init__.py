"""Sets up a node: its configuration, secrets, certificates, ZooKeeper server and units."""

"""A test cluster in network namespaces, with real agents, ZooKeeper and fault injection."""

"""The `ocf` driver, which runs Open Cluster Framework resource agents as Pacemaker does."""

"""Running commands outside the agent's process, and locating control groups."""

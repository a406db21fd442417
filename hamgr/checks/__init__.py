"""Health checks and the agent's own probes: their settings, execution and scheduling."""

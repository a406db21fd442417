"""The composition root of the agent process."""

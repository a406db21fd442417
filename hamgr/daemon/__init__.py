"""The agent process: builds the adapters from the configuration and runs the agent."""

"""The agent's child processes: the command runner, the workers and their control groups."""

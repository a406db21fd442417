"""Timers, scheduling priority and the run-directory lock of the agent process."""

"""Timers, scheduling priority, memory settings and the run-directory lock of the agent process."""

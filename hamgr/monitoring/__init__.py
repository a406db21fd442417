"""Observes the cluster from outside the agent: measurements, the availability report and alerts."""

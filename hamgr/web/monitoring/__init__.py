"""Observes the cluster from outside the agent: measurements, the availability report and alerts.

Whatever stores or exports observations belongs here. HTTP routes and pages belong in `web`. No
failover may depend on this package.
"""

"""Drivers for load balancers: HAProxy, NGINX, Amazon ELB and Google Cloud.

`driver` runs in the agent and passes the cluster's state to a worker process. There, `pool`
computes the desired backends, and `reconciler` has a `provider` bring its balancer in line.
"""

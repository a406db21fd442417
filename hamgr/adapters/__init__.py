"""Implementations of the ports: one module or package for each external system.

Access to the kernel, the network, ZooKeeper and devices belongs here. Decisions belong in `engine`,
and the control of services in `drivers`.
"""

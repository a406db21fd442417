"""Adds, removes, replaces and readdresses the nodes of a running cluster.

Changes of the cluster's membership belong here. The files of a single machine belong in
`admin.provision`.
"""

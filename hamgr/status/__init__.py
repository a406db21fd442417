"""Compute the cluster status from data that the caller has collected. This package does no I/O.

`build.build_status` turns `inputs.StatusInputs` into a `model.ClusterStatus`. `requirements`
evaluates the health.
"""

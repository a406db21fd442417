"""Compute the cluster status from data that the caller has collected. This package does no I/O.

`build.build_status` turns `inputs.StatusInputs` into a `model.ClusterStatus`. `requirements`
evaluates the health. `what_if` says what a failure or a move would do.

Problems, their codes and the judgement of health belong here. Collecting the data belongs in
`client`, and rendering in `cli` and `web`.
"""

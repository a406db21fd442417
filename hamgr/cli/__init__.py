"""The `hamgr` command: only argument parsing and output. Lower layers do the work.

A command's options, prompts and rendering belong here. What it does to the cluster belongs in
`admin` or `client`.
"""

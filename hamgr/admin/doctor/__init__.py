"""The checks of a node's environment for `hamgr doctor`, and the diagnostic archive.

`collect` gathers facts about the machine. A check is a pure function that turns facts into
findings, and its parameters name the fields of `facts.Facts` that it needs. To add a check, write
it, list it in `registry.CHECKS`, and test it with a good and a bad case.

Checks of the machine belong here. Problems of the running cluster belong in `status`.
"""

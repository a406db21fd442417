"""The drivers of databases and their poolers, and the protocols that protect their data.

Each product has a package. `runtime` and `self_electing` are what the drivers share, and
`promotion` and `bootstrap` make the decisions. The driver interface belongs in `drivers`, and types
that the status shows in `model.database`.
"""

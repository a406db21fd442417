"""The `replicated-directory` driver, which keeps a directory on three nodes with GlusterFS.

GlusterFS's management daemon is not used. Each node derives the volume from the configuration
(`volume`), so the nodes must agree only on when an empty copy may take part (`copies`). See
docs/reference/drivers/replicated-directory.md.
"""

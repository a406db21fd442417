"""Leader election and planning. The leader assigns each group a holder and a successor.

Rule numbers refer to docs/developer/protocol.md.
"""

"""Simulated hosts, network and ZooKeeper that run the real engine, and predictions from them.

A run is deterministic. The model concentrates on the causes of split brain: a VIP outlives the
process that added it, the deadman outlives its agent, a ZooKeeper reply can be lost after the write
was committed, and every host has its own clock. Random faults and invariant checks belong in
the parent package. See docs/developer/simulator.md.
"""

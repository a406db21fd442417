"""Deterministic simulation of whole clusters, running the real engine in virtual time.

A run is a pure function of its scenario. The model concentrates on the causes of split brain: a VIP
outlives the process that added it, the deadman outlives its agent, a ZooKeeper reply can be lost
after the write was committed, and every host has its own clock. See docs/explanation/simulator.md.
"""

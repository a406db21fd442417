"""The part of `hamgr drill` that runs in the agents."""

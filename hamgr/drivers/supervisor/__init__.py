"""Runs the engine's actions on the drivers of a node, and reports their results.

What applies to every service belongs here, such as maintenance mode and the pause of clients. What
concerns one kind of service belongs in its driver.
"""

"""Runs drills: injects a fault into a real cluster, and measures its effect."""

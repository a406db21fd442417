"""Health checks: their settings, their probes, and the scheduling of their samples."""

"""The configuration: its schema, validation, revisions, and conversion for other packages.

What a configuration means belongs here. A driver's own keys belong to that driver, and applying a
change belongs in `admin.changes` and `agent.reconfigure`.
"""

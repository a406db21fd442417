"""The configuration: its schema, validation, revisions, and conversion for other packages."""

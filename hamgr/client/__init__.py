"""Access to a running cluster."""

"""The configuration file: schema, loading, validation and comparison."""

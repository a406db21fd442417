"""The driver `pgbouncer`: a connection pooler that hides the moves of a PostgreSQL primary."""

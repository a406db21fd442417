"""The driver `pgbouncer`: a connection pooler that hides the moves of a PostgreSQL primary.

Only what is specific to PgBouncer belongs here. The coordination of a pause belongs in
`drivers.supervisor`.
"""

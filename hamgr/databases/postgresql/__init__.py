"""The `postgresql` driver (docs/reference/drivers/postgresql.md).

`driver`, `settings`, `layout` and `checks` run in the agent and the CLI. The other modules run in a
worker process as the database's user, and only they import psycopg.

Only what is specific to PostgreSQL belongs here. Decisions about promotion belong in
`databases.promotion`.
"""

"""The `mariadb` driver: a Galera cluster with one writer (docs/reference/drivers/mariadb.md).

Only what is specific to MariaDB belongs here. Decisions about membership belong in
`databases.bootstrap`.
"""

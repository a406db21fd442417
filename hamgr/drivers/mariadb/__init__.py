"""The `mariadb` driver: a Galera cluster with one writer (docs/reference/drivers/mariadb.md)."""

"""The driver for MySQL Group Replication. See docs/reference/drivers/mysql.md."""

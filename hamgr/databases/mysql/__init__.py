"""The driver for MySQL Group Replication. See docs/reference/drivers/mysql.md.

Only what is specific to MySQL belongs here. Decisions about membership belong in
`databases.bootstrap`.
"""

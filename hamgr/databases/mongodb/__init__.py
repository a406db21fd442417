"""The driver for MongoDB replica sets. See docs/reference/drivers/mongodb.md.

Only what is specific to MongoDB belongs here. Decisions about membership belong in
`databases.bootstrap`.
"""

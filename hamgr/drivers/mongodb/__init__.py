"""The driver for MongoDB replica sets. See docs/reference/drivers/mongodb.md."""

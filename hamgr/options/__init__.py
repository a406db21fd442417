"""Building blocks for reading settings: value types, conversion, error reporting and secrets.

Both hamgr.config and the service drivers use this package.
"""

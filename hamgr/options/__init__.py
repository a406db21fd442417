"""Building blocks for reading settings: value types, conversion, error reporting and secrets.

Both hamgr.config and the service drivers use this package.

General types and conversions belong here. Particular keys belong in `config` or in a driver.
"""

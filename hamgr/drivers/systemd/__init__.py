"""The `systemd` driver, which controls units through systemd's D-Bus API.

Only `bus` and `manager` import dbus-fast. The driver loads them when it first connects.
"""

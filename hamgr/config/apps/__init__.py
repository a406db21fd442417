"""Applications: the `[app]` table, profiles, and the names and ports that follow from both.

`config.expansion` turns an application into groups. Writing its files and installing it belong in
`hamgr.app`.
"""

"""Prepares an application's configuration. This code runs in the `hamgr` command's process.

Code that needs the operator's files or unencrypted secrets belongs here. Such data cannot be passed
to an operation on the leader, because an operation's arguments are stored unencrypted. Once the
configuration is stored, a procedure such as `app.install` does the remaining work.
"""

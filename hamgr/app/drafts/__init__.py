"""Prepares the configuration of an application in the operator's command.

Code that needs the operator's files or unencrypted secrets belongs here. It cannot run in an
operation, because an operation's arguments are stored unencrypted. The work that follows the change
of the configuration is in the procedures, such as `app.install`.
"""

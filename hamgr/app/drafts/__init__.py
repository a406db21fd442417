"""Prepares the configuration of an application in the operator's command.

Whatever needs the operator's files or secrets in clear text belongs here, because the arguments of
an operation are not secret. The steps that follow belong in the procedures.
"""

"""Translates the configurations of Keepalived and Pacemaker into a hamgr configuration.

Parsers and translations of other products' files belong here. The validation of the result belongs
in `config`.
"""

"""The actions of an application's procedures, which run on the leader's node.

Their order belongs in the procedures, and the work on a single node in `app.node`.
"""

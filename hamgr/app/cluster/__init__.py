"""The actions of an application's procedures, which run on the leader's node.

The procedures, such as `app.restore`, decide the order of these actions. Work that must run on a
particular node is in `app.node`.
"""

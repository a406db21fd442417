"""All UDP traffic between nodes.

`endpoint` has the sockets, the source filter and the counters. `heartbeats` and `channel` add
authentication with `model.codec`. `channel` also checks freshness, which the engine does for
heartbeats. `calls` adds requests and replies to a channel.
"""

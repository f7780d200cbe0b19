"""Hinted handoff: a node accepts writes while their group has no quorum, and delivers them later.

`writes.py` defines what a hinted write may supersede, and performs no I/O. `queue.py` applies those
rules using the node's disk (`rows.py`) and its connections to the groups. The messages between
clients and nodes are in `shardkv/protocol/hinted_handoff.py`.
"""

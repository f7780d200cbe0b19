"""Hinted handoff: a node accepts writes while their group has no quorum, and delivers them later.

`writes.py` states what a hinted write may supersede, and is pure. `queue.py` drives it with the
node's disk (`rows.py`) and its connections to the groups. The messages between clients and nodes
are in `shardkv/protocol/hinted_handoff.py`.
"""

"""`shardkv.open`: a store of one node inside the caller's process.

`single_node.py` runs the node, `client.py` is its client, and `shared/` lets several processes use
one store.
"""

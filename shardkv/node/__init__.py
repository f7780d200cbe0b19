"""The services that a node runs on top of its Raft replicas, independent of the host process.

Start with `assembly.py`, which wires up the servers of a node's groups. `shardkv/embedded/` runs
them inside the caller's process, and `shardkv/process/node.py` in a dedicated process.
"""

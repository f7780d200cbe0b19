"""Start, run and stop shardkv's operating system processes.

`node.py` starts and stops one node, `components.py` holds its running components, and `status.py`
reports on them. `up.py` runs a whole cluster.
"""

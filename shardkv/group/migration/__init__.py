"""Shard migration: the leader of the destination group pulls each shard from its previous owner.

Start with `plan.py`, which decides which steps are due, and then read `driver.py`, which executes
them. The source group's side is in `shardkv/group/server/transfer_source.py`.
"""

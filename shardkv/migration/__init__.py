"""The leader of a group that is given a shard pulls it over.

Begin with `plan.py`, which says what is due, then `driver.py`, which does it. The source's side is
`shardkv/server/transfer_source.py`.
"""

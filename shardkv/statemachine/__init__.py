"""What a group's log makes of its shards. Pure.

`store_machine.py` carries out one command after another. For who serves a shard begin with
`phases.py`, then `ownership.py`; for transactions with `transactions.py`, and over several groups
with `two_phase_commit.py`; for keys that end with `ttl.py`.
`rows.py` has the rows as they lie on the disk.
"""

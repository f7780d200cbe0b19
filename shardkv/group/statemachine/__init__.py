"""The deterministic state machine that a group's Raft log drives. This package performs no I/O.

- `store_machine.py` applies the commands in log order, and `execution.py` executes a single write.
- `phases.py` and `ownership.py` cover shard ownership and migration. Read them in that order.
- `transactions.py` covers transactions within one group, and `two_phase_commit.py` those that span
  groups. `transaction_table.py` stores their locks and prepared parts.
- `range_checks.py` covers the ranges that a transaction has read.
- `indexes.py` maintains the entries of indexes, `index_builds.py` builds and drops them, and
  `index_audit.py` checks them against the records.
- `idempotency.py` covers deduplication by idempotency key.
- `ttl.py` and `ttl_commands.py` cover key expiry.
- `rows.py` defines the storage layout, and `digests.py` hashes it to compare replicas.
"""

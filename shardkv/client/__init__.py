"""The client: routing, batching and retries. `shardkv/store/` has its public methods.

- `internals.py` holds a client's state, and has the operations on which the features are built.
- `engine/operations.py` carries an operation from the call to its response, including all retries.
  It sends through `engine/leader_link.py`, or `engine/replica_link.py` if any replica may respond.
- `write_plan.py` decides how a write reaches the store, and `writer.py` executes the plan.
- `txn/transactions.py` runs transactions, and `txn/coordinator.py` is the two-phase commit
  coordinator for those that span groups.
- `scan.py` implements prefix scans. `watches.py` and its I/O-free `watch_state.py` implement
  watches. Both reach the groups through `engine/group_calls.py`.
- `blocking.py` and `loop_thread.py` run all of this for programs without asyncio.

Records, recipes and transfer use a store only through the protocols in `stores.py`.
"""

"""The client (called the clerk, as in the MIT labs): routing, batching and retries.

- `clerk.py` has the public methods, and `blocking.py` wraps them for programs without asyncio.
- `internals.py` has the operations that only the gateways, recipes and node use.
- `engine/operations.py` carries an operation from the call to its response, including all retries.
  It sends through `engine/leader_link.py`, or `engine/replica_link.py` if any replica may respond.
- `txn/transactions.py` runs transactions, and `txn/coordinator.py` is the I/O-free two-phase commit
  coordinator for those that span groups. `txn/ttl_client.py` handles keys with a TTL.
- `scan.py` implements prefix scans. `watches.py` and its I/O-free `watch_state.py` implement
  watches. Both features select nodes with `engine/group_calls.py`.
- `recipes/` builds leases, locks and leader election, caches and large files on top of these.
  Like `views/` and import/export, it uses the clerk only through the protocols in `stores.py`.
"""

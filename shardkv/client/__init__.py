"""The clerk: finds the group of a key, gathers operations into frames, repeats them until they are
answered.

- The calls that a program sees: `clerk.py`. Programs without asyncio have the same by
  `blocking.py`.
- One operation, from the call to its answer, and every retry: `operations.py`. It travels by
  `leader_link.py`, or by `replica_link.py` where any replica may answer.
- Transactions: `transactions.py`; over several groups `coordinator.py`, which is pure.
- Lists: `listing.py`. Watches: `watch_state.py`, which is pure, and `watches.py`. Whom both ask:
  `group_calls.py`.
- Keys that end by themselves: `ttl_client.py` and `leases.py`. Locks and elections made of them:
  `lock_queue.py`, which is pure, and `locks.py`. Files of any size: `files.py`.
"""

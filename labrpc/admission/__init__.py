"""Admission control: one policy for every interface of a node or gateway.

A server that starts every request at once finishes all of them late. Their callers time out and
retry, so it works only for callers that have left, even after the spike has ended (Bronson et al.,
*Metastable failures*, HotOS 2021). This package keeps the excess in a queue instead, where it can
still be reordered and rejected cheaply:

- `limit.py` derives the amount of work that may run at once from the measured queueing delay.
- `queue.py` holds the rest, and orders it by priority, deadline and fairness (`fair_queue.py`).
- `time_slice.py` lets steps whose cost depends on the data take turns, in the same fair order.
- `pacing.py` limits the bytes written while storage is behind with compaction.
- `control.py` owns the queues of one process and reports their state.
- `loop_lag.py` tells a busy event loop from one that waits for a disk or the network.
- `listener.py` admits new connections. It orders them with `pending_connections.py` and detects
  floods with `flood.py`. `acceptor.py` decides how many of them a server takes.
- `slow_readers.py` bounds the responses that clients do not read.

`labrpc/calls.py` carries a request's priority and deadline from its caller.
"""

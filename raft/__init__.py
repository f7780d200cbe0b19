"""The Raft consensus algorithm, its storage and its multi-group host.

The core (`raft/core/raft.py`) performs no I/O. After calls such as `tick`, `step` and `propose`, a
driver executes its effects in this order::

    while ready := core.ready():
        send(ready.early_messages)
        save_and_fsync(ready.hard_state, ready.entries)
        if ready.entries:
            core.on_persisted(ready.entries[-1].index, ready.entries[-1].term)
        send(ready.messages)  # votes and acknowledgments, only after the fsync
        for entry in ready.committed:
            apply(entry)
            core.applied_to(entry.index)

This sketch omits snapshots and reads, which `raft/core/ready.py` specifies. The production driver,
`raft/host/replica.py`, also keeps working while a save is in progress.

PYTEST_DONT_REWRITE: the pytest plugin's distribution includes this package.
"""

"""The shared embedded store: one background node serves a directory to any number of processes.

`client.py` connects to the node, and uses `launcher.py` to start one if none is running.
`server.py` serves an embedded node on a Unix socket, in the process of `process/shared_node.py`.
`closing.py` makes a node without clients exit at once, and waits for that.
They coordinate through the two locks of `datadir/shared_files.py`.

Clients serve gets from shared memory. `row_table.py` has its layout and invariants, `row_mirror.py`
keeps it current, and `row_loader.py` adds older rows. `row_server.py` hands it to `row_client.py`,
and `calls.py` reads it on the calling thread.

Invariants:

- **Two nodes never open the data.** A node takes the directory's `NodeLock`, as every other does.
- **A write is applied at most once, even if the node is killed.** Clients retry under their
  sessions, which are on disk. Unlike a plain embedded store, a shared one keeps them at startup.
- **An idle node never exits while a client connects.** It holds the clients' lock exclusively
  from its decision to exit, so a new client waits and then starts the next node. Clients handle
  every other exit, such as after a storage failure or an upgrade, like a kill.
"""

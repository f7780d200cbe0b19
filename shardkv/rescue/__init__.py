"""`shardkv rescue`: copy what is readable in a damaged directory to a new embedded store.

1. `source.py` locks the directory and opens a scratch copy of it.
2. `rows.py` reads a replica's rows. It returns a *placeholder* for a key whose state is unknown.
3. `metadata.py` repairs the rows that the state machine cannot run without.
4. `replay.py` applies the rest of the log (`stopped_log.py`) with the ordinary state machine.
   `shards.py` selects the shards, and `settling.py` finishes their prepared transactions.
5. `contents.py` yields their rows, without placeholders and without incomplete files or Redis
   collections. `new_store.py` installs them as a restore does.
6. `indexes.py` builds the indexes again. `run.py` connects these steps.

**Invariant: every key in the new store has its latest state, or the report says otherwise.** The
report names the key if it can, otherwise its range, and otherwise the log entry that was lost.

**Invariant: no version is issued twice.** The new store starts a new epoch of versions
(`group/statemachine/epochs.py`), so a lost key that is written again gets a higher version.
"""

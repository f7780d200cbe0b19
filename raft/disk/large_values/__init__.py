"""Key/value separation: large values are stored in files, outside LevelDB's tables.

LevelDB writes a value to its WAL, then to a table, and again at every compaction of that table.
With two databases, a node's write amplification is 6 to 8. Values are therefore written to
immutable files in the database's directory, and LevelDB stores a short *reference* instead
(`references.py`). This is transparent to readers. There are two kinds of files:

- A value of 128 KiB or more has its own file, `large/NUMBER`. The data database hard-links the
  file that the log database wrote (`links.py`).
- If a batch has at least 128 KiB of other values of 1 KiB or more, they share a *batch file*,
  `large/NUMBER.batch` (`batch_format.py`). Such a file can be partly dead. `batch_index.py`
  estimates how much of it is, and `rewriter.py` frees that space. During a sustained load, values
  of 256 bytes are large enough (`raft/disk/bulk_loads.py`).

**Invariant: every reference that can be read points to a complete file.** `store.py` ensures it:

- A file and its directory entry are synced before a reference is written to LevelDB (`sync`),
  because LevelDB may persist a row at any time.
- Each file has an *index row*. It is written in the same batch as all references to the file, and
  deleted no earlier than the last of them. At startup, the database uses the index to detect
  missing files, and to delete those that a crash has left.
- A file is deleted only when no crash can restore its index row, that is, once the delete is synced
  or flushed (`mark_durable`). Deletion also waits for readers that may have seen a reference. A
  *view* is open from the moment a reader creates its iterator until it has read the last value.

Every read that returns a value verifies its checksum, which gives the same protection as LevelDB's
block checksums. In the data database, a failed read affects only the row's replica
(`UnreadableValue`).
"""

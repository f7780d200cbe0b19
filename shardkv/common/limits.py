"""The store's limits. The client checks them, and the server checks them again.

An error caused by a limit states that limit. Sizes are in bytes and times in seconds. Raft's limits
are in `raft/core/config.py` and `raft/host/host.py`, and connection limits are in
`labrpc/limits.py`.
"""

from typing import Final

KIB: Final = 1024
MIB: Final = 1024 * KIB

# Keys and values
KEY_BYTES_MIN: Final = 1
KEY_BYTES_MAX: Final = 4 * KIB
GARBAGE_BYTES_MAX: Final = 4 * MIB
"""Maximum size of the obsolete rows that are deleted in one event loop iteration."""
VALUE_BYTES_MAX: Final = 1 * MIB
"""Maximum size of a value, including the result of an append."""
INTEGER_MAX: Final = 2**63 - 1
"""Maximum version, sequence, session or configuration number, so that each fits in an int64."""

# Client frames and batches
FRAME_BYTES_MAX: Final = 2 * MIB
FRAME_OPERATIONS_MAX: Final = 1024
"""A frame is closed at whichever limit it reaches first, but always holds at least 1 operation."""
BATCH_OPERATIONS_MAX: Final = 128
"""Maximum number of operations in an atomic batch, and therefore of versions in its response."""
BATCH_BYTES_MAX: Final = 1 * MIB
"""Maximum total size of the keys and values of a batch, which is one command in one log entry."""
TRANSACTION_OPERATIONS_MAX: Final = 512
"""Maximum number of checks and writes in one command of a transaction."""
TRANSACTION_BYTES_MAX: Final = 960 * KIB
"""Maximum total size of the keys and values in one command of a transaction."""
IDEMPOTENT_BYTES_MAX: Final = BATCH_BYTES_MAX + 256 * KIB
"""The same for a `Commit` of format 9, which holds any batch along with its checks and guards."""
TRANSACTION_KEY_BYTES_MAX: Final = VALUE_BYTES_MAX + KEY_BYTES_MAX
"""Maximum size of a transaction's operations on one key, so that any `put` fits in one."""
LARGE_TRANSACTION_OPERATIONS_MAX: Final = 32_768
LARGE_TRANSACTION_BYTES_MAX: Final = 16 * MIB
"""Limits on a transaction that takes several commands (`shardkv/client/txn/large.py`).

They bound how long its keys stay locked. Only the client checks them.
"""
APPENDED_BYTES_MAX: Final = 64 * MIB
"""Maximum total size of the values that result from the appends of one command.

Only the leader checks it, because the sizes depend on the stored values.
"""
INDEXED_APPEND_FACTOR: Final = 16
"""An indexed record counts this many times toward that limit, because each append parses it."""
RANGE_KEYS_MAX: Final = 10_000
RANGE_BYTES_MAX: Final = 16 * MIB
"""Limits on the keys and values in all ranges that one transaction checks."""
INDEXES_MAX: Final = 64
"""The indexes of one shard. An index whose prefix has no `{tag}` is in every shard."""
INDEX_FIELDS_MAX: Final = 4
INDEX_FIELD_BYTES_MAX: Final = 256
INDEX_PREFIX_BYTES_MAX: Final = 256
INDEX_LIST_ITEMS_MAX: Final = 256
"""The items of an indexed list. This is a format, and keeps a reverse row below 1 MiB."""
TEXT_CONDITIONS_MAX: Final = 16
"""The conditions of a query that arrives as text, from the command line or over HTTP."""
VERIFIED_INDEXES_MAX: Final = 64
"""The unique indexes in which one transaction may give records new values."""
INDEX_STEP_KEYS_MAX: Final = 256
"""The records that one step of a build may examine."""
RESERVED_RANGES_MAX: Final = 64
"""The number of ranges that one transaction can reserve. Further ones are only checked."""
RESERVATION_SECONDS_MAX: Final = 10.0
"""The longest time for which a client that has crashed can defer the writers of a range."""
PARTS_MAX: Final = 1024
"""Maximum number of prepared parts in a shard. Each piece of a large transaction is one.

Further prepares are rejected.
"""
OUTCOMES_MAX: Final = 1024
"""Maximum number of outcomes that a home shard (coordinator) retains.

An outcome is retained until the last participant has finished. Further commits are rejected.
"""
SNAPSHOT_BYTES_MAX: Final = 16 * MIB
"""Maximum total size of the values that one `snapshot` call returns, which are held in memory."""
DETAILS_MAX: Final = 3 * TRANSACTION_OPERATIONS_MAX
"""Maximum number of integers in one response. An addition needs 3."""
PAGE_ROWS_MAX: Final = 1000
PAGE_BYTES_MAX: Final = 1 * MIB

# Overload (`labrpc/admission/`)
RETRY_SECONDS: Final = 0.1
"""The delay before a rejected request is retried, unless the node asks for another."""
BYTES_PER_COST: Final = 2 * KIB
"""Admission control counts this much data as one more operation."""
REPORTED_DELAY_SECONDS: Final = 0.15
"""Clients send less while a node reports more queueing delay than this.

It is slightly above the node's own target, so that the node always has a frame to start next.
"""

# Sessions: the deduplication state with which a shard applies each request exactly once
SESSION_WINDOW: Final = 64
"""Number of sequence numbers that a session may have in use, counted from its floor.

A client opens more sessions to exceed this.
"""
SESSIONS_MAX: Final = 4096
"""Maximum number of open sessions per shard. No more are opened until some expire."""
EXPIRE_SESSIONS_MAX: Final = 1024
"""Maximum number of sessions in one expiry command."""

# Key expiration (TTL)
TTL_SECONDS_MIN: Final = 0.001
TTL_SECONDS_MAX: Final = 3650 * 24 * 3600.0
LEASE_SECONDS: Final = 30.0
"""The default TTL of a lease's keys."""
EXPIRE_KEYS_MAX: Final = 256
"""Maximum number of keys in one expiry command, which blocks requests for a few milliseconds."""
RENEW_KEYS_MAX: Final = 128
"""Maximum number of keys in one renewal command."""

# Range deletes
DELETE_KEYS_MAX: Final = 1024
"""Maximum number of keys that one step of a range delete may examine."""

# Placement
SHARDS_DEFAULT: Final = 64
SLOTS: Final = 16384
"""Number of hash slots, as in Redis Cluster. Every shard has at least one."""
SHARDS_MAX: Final = 1024
"""Maximum number of shards in a cluster or an embedded store."""

# Shard transfers
CHUNK_BYTES_MAX: Final = 256 * KIB
"""Maximum size of the rows in one chunk. A larger row is sent in a chunk of its own."""
CHUNK_ROW_OVERHEAD_BYTES: Final = 16
"""Size of a row in a chunk in addition to its key and value, rounded up."""
BUSY_CHUNK_BYTES: Final = 144 * KIB
"""Replaces `CHUNK_BYTES_MAX` while the source's or the destination's node is serving clients.

A full chunk must still be stored as a large value (`raft/disk/large_values/`). Smaller ones go
through the log's tables, whose compactions delay clients more than the chunks do.
"""
MOVE_BUDGET_PERCENT: Final = 15
"""The default share of a busy node's time for moving data (`group/server/move_budget.py`)."""
TRANSFERS_MAX: Final = 4
"""Number of concurrent incoming shards on a node at which no group starts an additional one."""
TRANSFER_BYTES_PER_SECOND: Final = 64 * MIB
"""Rate limit for all incoming shard transfers of one node."""
CHUNK_CHANGES_MAX: Final = 4_096
"""Maximum number of change log rows that one chunk covers. Many may refer to the same key.

Scanning this many blocks requests for a few milliseconds.
"""
FREEZE_BYTES: Final = 64 * KIB
"""The source freezes the shard when less than this remains to be transferred."""
CHANGE_ROWS_MAX: Final = 4_000_000
"""Maximum size of a transfer's change log, in rows of about 60 bytes, before it restarts.

This leaves room for 2,000 writes per second during the 15 minutes that it takes to transfer several
gigabytes.
"""
PACED_CHANGES_MAX: Final = CHANGE_ROWS_MAX // 8
"""A transfer whose change log is longer no longer pauses for clients, so that it need not restart.
"""
RESTARTS_MAX: Final = 3
"""Maximum number of times that a transfer restarts.

After that, the shard is frozen however much remains, provided that its next owner is available.
"""
ROUNDS_UNTIL_SLOWER: Final = 3
"""Number of consecutive slow catch-up rounds after which writers are throttled.

A round is slow if more than half as many change log rows were written as were transferred.
"""
STALLED_ROUNDS_MAX: Final = 24
"""Number of slow rounds after which the shard is frozen anyway. See `TransferProgress`."""
SLOWED_BYTES_PER_SECOND: Final = 4 * MIB
"""The initial write rate limit of a throttled shard. Each further step halves it."""
WRITE_OVERHEAD_BYTES: Final = 256
"""Cost of a write in addition to its command, because its session row is transferred again."""
HOLD_SECONDS: Final = 0.2
"""How long requests are held between a shard's freeze and install before they are rejected."""
SAFE_REPLICAS: Final = 3
"""The replication factor at which a group survives the loss of one disk and keeps serving."""

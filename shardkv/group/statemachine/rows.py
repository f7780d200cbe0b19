"""Storage layout of a group's state machine: the keys and values of its rows.

========================================  =========================================================
key (below group and install number)      value
========================================  =========================================================
`c`                                       the group's feature level, the encoded configuration
`j`                                       format, the row key at which the build of the key
                                          directory continues (`key_directory.py`)
`k` key                                   a *directory row*: the format, version and u32 size of the
                                          key's data row; for an entry of an index, that row
`r` u16 shard                             the `ShardRecord`: phase, numbers, transfer progress
`s` u16 shard, u64 generation, `b` ...    the results of each session's batches (`batches.py`)
`s` u16 shard, u64 generation, `d` key    client data: format, u64 version, the value
`s` u16 shard, u64 generation, `v`        format, u64 highest version issued, u64 highest version
                                          of a deleted key, u64 start of the epoch (`shard.py`)
`s` u16 shard, u64 generation, `f`        format, u64 time to which the versions were raised, u64
                                          start of the epoch in which they were (`shard.py`)
`s` u16 shard, u64 generation, `t` ...    the session table (`raft/host/sessions.py`)
`s` u16 shard, u64 generation, `u` ...    by u64 session: format, the restricted user who opened it
`s` u16 shard, u64 generation, `n` ...    by u64 session: since when it is idle (`idle_notes.py`)
`s` u16 shard, u64 generation, `i` ...    idempotency records; their age index is in `j` ... and
                                          their count in `k` (`idempotency.py`)
`s` u16 shard, u64 generation, `p` ...    prepared parts of transactions that other shards
                                          coordinate; this shard's commit records are in `o` ...
                                          (`transaction_table.py`)
`s` u16 shard, u64 generation, `l` ...    TTL entries; the expiry index is in `x` ... and the
                                          shard's clock in `e` (`ttl.py`)
`s` u16 shard, u64 generation, `g`        the prefixes whose keys are tracked for hinted writes;
                                          their tombstones are in `h` ..., their last writers in
                                          `w` ... (`key_history.py`)
`m` u16 shard, u64 transfer ID,           a *change row*: the key, without the copy's prefix, of a
u64 counter                               row that was put or deleted since the transfer started
========================================  =========================================================

A *shard copy* is the set of rows that a group stores for one generation of a shard. They all share
one prefix. A migration therefore transfers data, sessions, the session counter and floors uniformly
as rows, and a copy is activated or dropped by changing only the shard's record. Integers are
big-endian, so keys sort numerically. A client's key is stored verbatim as the last component of its
row key, so no client key can address another row.

Invariant (S8): delayed garbage collection and late chunks never touch live rows. The *generation*
is the index of the log entry that created the shard copy in this group. Each index is applied once
and creates at most one copy of a shard, so two copies of a shard in one group never share a prefix.
The *transfer ID*, under which change rows are stored, is the index of the entry that started the
outgoing transfer, and is unique for the same reason. A recovery allows indexes to be reused, so
transfer IDs issued after one are chosen above all earlier ones (`epochs.py`).

A session's *floor* is the lowest sequence number for which its client still awaits a result.

A *cursor* marks the progress of a transfer and only increases. During the initial scan, it is the
key of the next row, without the prefix. After that, it is `changes_cursor(counter)`, which
identifies the next change row and sorts above every row key.
"""

from collections.abc import Sequence
from struct import Struct, unpack
from typing import Any, Final, NamedTuple

import msgpack

from raft.types import GroupId
from shardctrler.types import ConfigNumber, ShardId
from shardkv.common.types import NO_GENERATION, NO_TRANSFER, Generation, Row, TransferId
from shardkv.group.statemachine.phases import Phase
from shardkv.protocol.command_codec import NEWEST_FORMAT
from shardkv.protocol.commands import COUNTER, ROW_KEYS_END

CONFIG_KEY: Final = b"c"
DIRECTORY_CURSOR_KEY: Final = b"j"
DIRECTORY: Final = (b"k", b"l")
"""The key range `[lo, hi)` of all directory rows."""
DERIVED: Final = (DIRECTORY_CURSOR_KEY, DIRECTORY[1])
"""The key range `[lo, hi)` of the rows that each replica derives from the others."""
RECORDS: Final = (b"r", b"s")
"""The key range `[lo, hi)` of all shard records."""
GENERATIONS: Final = (b"s", b"t")
"""The key range `[lo, hi)` of all shard copies, including garbage."""
CHANGES: Final = (b"m", b"n")
"""The key range `[lo, hi)` of all change rows, including garbage."""

DATA: Final = b"d"
IDLE_NOTES: Final = b"n"
RAISED: Final = b"f"
SESSIONS: Final = b"t"
VERSIONS: Final = b"v"

LEVEL_MIN: Final = 1
"""The initial feature level of a group."""

_FORMAT: Final = 1
_RECORD_FORMAT: Final = 2
_RECORD_KEY: Final = Struct(">cH")
_PREFIX: Final = Struct(">cHQ")
_VERSION: Final = Struct(">BQ")
_RAISED: Final = Struct(">BQQ")
_VERSIONS: Final = Struct(">BQQQ")
_PREFIX_END: Final = ROW_KEYS_END * (COUNTER.size + 1)
ROW_OVERHEAD_BYTES: Final = _VERSION.size
DATA_KEY_BYTES: Final = _PREFIX.size + len(DATA)
"""The number of bytes that precede the client's key in the key of a data row."""


class RowDamaged(Exception):
    """A row is not in the format that this version writes. The replica must stop."""

    def __init__(self, key: bytes, row: bytes) -> None:
        super().__init__(
            f"damaged row {key[:64].hex()}: {len(row)} bytes, starting with {row[:16].hex()}"
        )
        self.key = key


class ShardRecord(NamedTuple):
    """A group's ownership state for one shard, stored as a row and cached in memory.

    `number` is the highest configuration that has changed the shard's state in this group. A
    migration step for an older configuration has no effect (S7).

    Invariants: `taken_in <= number`, and a migrating shard's `number` equals the group's current
    configuration, because the group applies the next one only when no shard is migrating.
    """

    phase: Phase = Phase.ABSENT
    number: ConfigNumber = ConfigNumber(0)
    taken_in: ConfigNumber = ConfigNumber(0)
    """The highest configuration under which this group took over the shard.

    It never decreases, so the group can confirm a takeover to the source even after the shard has
    moved on.
    """
    generation: Generation = NO_GENERATION
    """The generation of the live or staged rows. It is NO_GENERATION if and only if ABSENT."""
    peer: GroupId = GroupId(0)
    """The source group if ARRIVING, the destination if MOVING or LEAVING, and otherwise 0."""
    transfer_id: TransferId = NO_TRANSFER
    """The outgoing transfer if MOVING or LEAVING. If ARRIVING, the transfer being staged, or
    NO_TRANSFER before its first chunk.
    """
    cursor: bytes = b""
    """If ARRIVING, the position at which the next chunk must start."""
    restarts: int = 0
    """If MOVING, the number of times that the transfer was restarted."""


ABSENT_RECORD: Final = ShardRecord()


def owner_key(prefix: bytes, session: int) -> bytes:
    """Return the key of a session's owner row in the shard copy with this prefix."""
    return prefix + b"u" + COUNTER.pack(session)


def encode_owner(user: str) -> bytes:
    return bytes((_FORMAT,)) + user.encode()


def decode_owner(key: bytes, row: bytes) -> str:
    """Decode a session owner row. Raise `RowDamaged` if it is malformed."""
    if len(row) < 2 or row[0] != _FORMAT:
        raise RowDamaged(key, row)
    return row[1:].decode()


def record_key(shard: ShardId) -> bytes:
    return _RECORD_KEY.pack(b"r", shard)


def record_shard(key: bytes) -> ShardId:
    """Return the shard ID encoded in a key within `RECORDS`."""
    if len(key) != _RECORD_KEY.size:
        raise RowDamaged(key, b"")
    return ShardId(_RECORD_KEY.unpack(key)[1])


def encode_record(record: ShardRecord) -> bytes:
    data: bytes = msgpack.packb((_RECORD_FORMAT, *record))
    return data


def decode_record(key: bytes, row: bytes) -> ShardRecord:
    """Decode a shard record. Raise `RowDamaged` if it is malformed."""
    _, *fields = unpack_fields(key, row, ((_RECORD_FORMAT, len(ShardRecord._fields)),))
    phase, number, taken_in, generation, peer, transfer_id, cursor, restarts = fields
    numbers = (phase, number, taken_in, generation, peer, transfer_id, restarts)
    if (
        any(type(n) is not int or n < 0 for n in numbers)
        or phase not in Phase._value2member_map_
        or type(cursor) is not bytes
    ):
        raise RowDamaged(key, row)
    return ShardRecord(Phase(phase), *fields[1:])


def generation_prefix(shard: ShardId, generation: Generation) -> bytes:
    """Return the key prefix of all rows of a shard copy."""
    return _PREFIX.pack(b"s", shard, generation)


def changes_prefix(shard: ShardId, transfer_id: TransferId) -> bytes:
    """Return the key prefix of all change rows of a transfer."""
    return _PREFIX.pack(b"m", shard, transfer_id)


def change_key(prefix: bytes, counter: int) -> bytes:
    """Return the key of a change row under its `changes_prefix`. Counters start at 0."""
    return prefix + COUNTER.pack(counter)


def change_counter(key: bytes) -> int:
    """Return the counter encoded in a change row's key."""
    if len(key) != _PREFIX.size + COUNTER.size:
        raise RowDamaged(key, b"")
    counter: int = COUNTER.unpack_from(key, _PREFIX.size)[0]
    return counter


def parse_prefix(key: bytes) -> tuple[ShardId, Generation]:
    """Return the shard and the generation (`GENERATIONS`) or transfer ID (`CHANGES`) of a key."""
    if len(key) < _PREFIX.size:
        raise RowDamaged(key, b"")
    _, shard, generation = _PREFIX.unpack_from(key)
    return ShardId(shard), Generation(generation)


def end_of_rows(prefix: bytes) -> bytes:
    """Return a key above all rows under the prefix of a shard copy or of its change rows."""
    return prefix + _PREFIX_END


def after_prefix(prefix: bytes) -> bytes:
    """Return the smallest key above all keys with `prefix`, which must not be all 0xff."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1])


def encode_row(version: int, value: bytes) -> bytes:
    return _VERSION.pack(_FORMAT, version) + value


def decode_row(key: bytes, row: bytes) -> Row:
    """Decode a data row. Raise `RowDamaged` if it is malformed."""
    if len(row) < ROW_OVERHEAD_BYTES or row[0] != _FORMAT:
        raise RowDamaged(key, row)
    return tuple.__new__(Row, (row[ROW_OVERHEAD_BYTES:], _VERSION.unpack_from(row)[1]))


def row_version(key: bytes, row: bytes) -> int:
    """Return a data row's version without copying its value. Raise `RowDamaged` if malformed."""
    if len(row) < ROW_OVERHEAD_BYTES or row[0] != _FORMAT:
        raise RowDamaged(key, row)
    version: int = _VERSION.unpack_from(row)[1]
    return version


def row_versions(keys: Sequence[bytes], rows: Sequence[bytes]) -> tuple[int, ...]:
    """Return `row_version` of each key and row, with one call to unpack them all."""
    packed = b"".join([row[:ROW_OVERHEAD_BYTES] for row in rows])
    count = len(rows)
    if len(packed) < count * ROW_OVERHEAD_BYTES or (
        packed[::ROW_OVERHEAD_BYTES].count(_FORMAT) < count
    ):
        return tuple(map(row_version, keys, rows, strict=True))  # This raises `RowDamaged`.
    versions = bytearray(packed)
    del versions[::ROW_OVERHEAD_BYTES]
    return unpack(f">{count}Q", versions)


def encode_versions(highest: int, highest_deleted: int, epoch_start: int) -> bytes:
    return _VERSIONS.pack(_FORMAT, highest, highest_deleted, epoch_start)


def decode_versions(key: bytes, row: bytes) -> tuple[int, int, int]:
    """Return the arguments of `encode_versions`. Raise `RowDamaged` if the row is malformed."""
    if len(row) != _VERSIONS.size or row[0] != _FORMAT:
        raise RowDamaged(key, row)
    _, highest, highest_deleted, epoch_start = _VERSIONS.unpack(row)
    return highest, highest_deleted, epoch_start


def encode_raised(time: int, epoch_start: int) -> bytes:
    return _RAISED.pack(_FORMAT, time, epoch_start)


def decode_raised(key: bytes, row: bytes) -> tuple[int, int]:
    """Return the arguments of `encode_raised`. Raise `RowDamaged` if the row is malformed."""
    if len(row) != _RAISED.size or row[0] != _FORMAT:
        raise RowDamaged(key, row)
    _, time, epoch_start = _RAISED.unpack(row)
    return time, epoch_start


def encode_cursor(cursor: bytes) -> bytes:
    return bytes((_FORMAT,)) + cursor


def decode_cursor(row: bytes) -> bytes:
    """Decode the cursor of the key directory. Raise `RowDamaged` if the row is malformed."""
    if not row or row[0] != _FORMAT or not DIRECTORY[0] <= row[1:] <= GENERATIONS[1]:
        raise RowDamaged(DIRECTORY_CURSOR_KEY, row)
    return row[1:]


def encode_config_row(config: bytes, level: int = LEVEL_MIN) -> bytes:
    """Encode the configuration row.

    Args:
        level: The newest command format that the group's log may contain. A version that does not
            support it rejects the row, so it never runs a replica whose log it cannot read.
    """
    return bytes([level]) + config


def decode_config_row(row: bytes) -> bytes:
    """Return the encoded configuration in a row. Raise `RowDamaged` if its level is invalid."""
    decode_level(row)
    return row[1:]


def decode_level(row: bytes) -> int:
    """Return the feature level in the configuration row. Raise `RowDamaged` if it is invalid."""
    if not row or not LEVEL_MIN <= row[0] <= NEWEST_FORMAT:
        raise RowDamaged(CONFIG_KEY, row)
    return row[0]


def unpack_fields(key: bytes, row: bytes, counts: Sequence[tuple[int, int]]) -> list[Any]:
    """Return the format of a msgpack row and the fields after it, without validating those.

    Args:
        counts: Each valid format, with its number of fields.

    Raises:
        RowDamaged: The row is not msgpack, or has the wrong format or number of fields.
    """
    try:
        fields = msgpack.unpackb(row)
    except (ValueError, msgpack.UnpackException) as error:
        raise RowDamaged(key, row) from error
    if type(fields) is not list or not fields or (fields[0], len(fields) - 1) not in counts:
        raise RowDamaged(key, row)
    return fields

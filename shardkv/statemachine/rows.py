"""The rows of a group's state machine: what their keys and values look like.

========================================  =========================================================
key (below group and install)             value
========================================  =========================================================
`c`                                       the group's level, the encoded configuration
`r` u16 shard                             the shard's record: phase, numbers, where its copy stands
`s` u16 shard, u64 generation, `b` ...    what sessions' batches were answered (`batches.py`)
`s` u16 shard, u64 generation, `d` key    a client's row: format, u64 version, the value
`s` u16 shard, u64 generation, `v`        format, u64: the highest version that any key was given,
                                          u64: the highest that any deleted key had, u64: where the
                                          epoch of its versions begins (`shard.py`)
`s` u16 shard, u64 generation, `t` ...    the session table (`raft/host/sessions.py`)
`s` u16 shard, u64 generation, `u` ...    by u64 session: format, the limited user who opened it
`s` u16 shard, u64 generation, `i` ...    names that clients gave their requests; their order and
                                          their number are in `j` ... and `k` (`idempotency.py`)
`s` u16 shard, u64 generation, `p` ...    parts of transactions that other shards decide; those that
                                          this one has decided are in `o` ...
                                          (`two_phase_commit.py`)
`s` u16 shard, u64 generation, `l` ...    when keys end; the order in which they do is in `x` ...,
                                          the shard's clock in `e` (`ttl.py`)
`s` u16 shard, u64 generation, `g`        the prefixes whose keys are tracked for hinted writes;
                                          their tombstones are in `h` ..., their last writers in
                                          `w` ... (`key_history.py`)
`m` u16 shard, u64 copy id, u64 counter   a *change row*: the key, below the prefix of the copy, of
                                          a row put or deleted since the copy began
========================================  =========================================================

Everything of one copy of a shard lies under one prefix. So data, sessions, counter and floors are
all moved alike, as rows, and a copy comes and goes by a change of its shard's record alone. Numbers
are big-endian, so that keys are in the order of their numbers. A client's key is the last part of
its row's key and is kept exactly: whatever bytes it has, it reaches no other row.

Why late clean-up and late chunks touch nothing alive (invariant S8). The *generation* is the index
of the entry that began this copy here. An index is applied once, and only one copy of a shard
begins at it, so no two copies of a shard in one group ever have the same prefix. The *copy id*,
under which change rows lie, is the index of the entry that began to give the shard out, and is
unique in the same way. After a recovery, which lets indexes be given again, copy ids are above all
that were given before (`epochs.py`).

A *cursor* says how far a copy has come, and only ascends. First it is the key, below the prefix, of
the next row. When the rows are done it is `changes_cursor(counter)`, the next change row, which is
above every key.
"""

from struct import Struct
from typing import Any, Final, NamedTuple

import msgpack

from raft.types import GroupId
from shardctrler.types import ConfigNumber, ShardId
from shardkv.protocol.command_codec import NEWEST_FORMAT
from shardkv.protocol.commands import COPY_END, COUNTER
from shardkv.statemachine.phases import Phase
from shardkv.types import NO_COPY, NO_GENERATION, CopyId, Generation, Row

CONFIG_KEY: Final = b"c"
RECORDS: Final = (b"r", b"s")
"""The range `[lo, hi)` of the keys of all records."""
COPIES: Final = (b"s", b"t")
"""The range `[lo, hi)` of the keys of all copies, dead ones too."""
CHANGES: Final = (b"m", b"n")
"""The range `[lo, hi)` of the keys of all change rows, dead ones too."""

DATA: Final = b"d"
SESSIONS: Final = b"t"
VERSIONS: Final = b"v"

LEVEL_MIN: Final = 1
"""The level of a group that has never taken a command of a newer format."""

_FORMAT: Final = 1
_RECORD_FORMAT: Final = 2
_RECORD_KEY: Final = Struct(">cH")
_PREFIX: Final = Struct(">cHQ")
_VERSION: Final = Struct(">BQ")
_VERSIONS: Final = Struct(">BQQQ")
_PREFIX_END: Final = COPY_END * (COUNTER.size + 1)
ROW_OVERHEAD_BYTES: Final = _VERSION.size
DATA_KEY_BYTES: Final = _PREFIX.size + len(DATA)
"""How many bytes stand before the client's key in the key of a data row."""


class RowDamaged(Exception):
    """A row does not read as this version writes it: the replica must stop."""

    def __init__(self, key: bytes, row: bytes) -> None:
        super().__init__(
            f"damaged row {key[:64].hex()}: {len(row)} bytes, starting with {row[:16].hex()}"
        )
        self.key = key


class ShardRecord(NamedTuple):
    """What a group knows of a shard: a row, and the same in memory.

    `number` is the highest configuration that has moved the shard here; a step of an older one
    changes nothing (invariant S7). Invariants: `taken <= number`. A shard that is not settled has
    the group's own configuration as its `number`, since the group takes the next one only when all
    are settled.
    """

    phase: Phase = Phase.ABSENT
    number: ConfigNumber = ConfigNumber(0)
    taken: ConfigNumber = ConfigNumber(0)
    """The highest configuration under which this group took the shard over. It never falls,
    so it still answers a source's question (is the shard in, under n or later?) after the
    shard has moved on."""
    generation: Generation = NO_GENERATION
    """The generation of the rows, live or staged; NO_GENERATION exactly when ABSENT."""
    peer: GroupId = GroupId(0)
    """ARRIVING: the source. MOVING, LEAVING: the next owner. Otherwise 0."""
    copy_id: CopyId = NO_COPY
    """MOVING, LEAVING: the copy that is given out. ARRIVING: the copy that is staged; NO_COPY
    before its first chunk."""
    cursor: bytes = b""
    """ARRIVING: where the next chunk begins."""
    restarts: int = 0
    """MOVING: how often the copy began again."""


ABSENT_RECORD: Final = ShardRecord()


def owner_key(prefix: bytes, session: int) -> bytes:
    """Of the row that says whose a session is, in the copy with this prefix."""
    return prefix + b"u" + COUNTER.pack(session)


def encode_owner(user: str) -> bytes:
    return bytes((_FORMAT,)) + user.encode()


def decode_owner(key: bytes, row: bytes) -> str:
    """Raises RowDamaged."""
    if len(row) < 2 or row[0] != _FORMAT:
        raise RowDamaged(key, row)
    return row[1:].decode()


def record_key(shard: ShardId) -> bytes:
    return _RECORD_KEY.pack(b"r", shard)


def record_shard(key: bytes) -> ShardId:
    """The shard that a key within `RECORDS` is of."""
    if len(key) != _RECORD_KEY.size:
        raise RowDamaged(key, b"")
    return ShardId(_RECORD_KEY.unpack(key)[1])


def encode_record(record: ShardRecord) -> bytes:
    data: bytes = msgpack.packb((_RECORD_FORMAT, *record))
    return data


def decode_record(key: bytes, row: bytes) -> ShardRecord:
    """Raises RowDamaged."""
    fields = _fields(key, row, len(ShardRecord._fields))
    phase, number, taken, generation, peer, copy_id, cursor, restarts = fields
    numbers = (phase, number, taken, generation, peer, copy_id, restarts)
    if (
        any(type(n) is not int or n < 0 for n in numbers)
        or phase not in Phase._value2member_map_
        or type(cursor) is not bytes
    ):
        raise RowDamaged(key, row)
    return ShardRecord(Phase(phase), *fields[1:])


def prefix_of(shard: ShardId, generation: Generation) -> bytes:
    """What the key of every row of this copy begins with."""
    return _PREFIX.pack(b"s", shard, generation)


def changes_prefix(shard: ShardId, copy_id: CopyId) -> bytes:
    """What the key of every change row of this copy begins with."""
    return _PREFIX.pack(b"m", shard, copy_id)


def change_key(prefix: bytes, counter: int) -> bytes:
    """The key of a change row below its `changes_prefix`; counters are from 0."""
    return prefix + COUNTER.pack(counter)


def change_counter(key: bytes) -> int:
    """The counter of a change row's key."""
    if len(key) != _PREFIX.size + COUNTER.size:
        raise RowDamaged(key, b"")
    counter: int = COUNTER.unpack_from(key, _PREFIX.size)[0]
    return counter


def copy_of(key: bytes) -> tuple[ShardId, Generation]:
    """Shard and generation of a key within `COPIES`; shard and copy id of one within `CHANGES`."""
    if len(key) < _PREFIX.size:
        raise RowDamaged(key, b"")
    _, shard, generation = _PREFIX.unpack_from(key)
    return ShardId(shard), Generation(generation)


def end_of_copy(prefix: bytes) -> bytes:
    """A key above all rows of a copy, or all of its change rows, by the prefix of either."""
    return prefix + _PREFIX_END


def after_prefix(prefix: bytes) -> bytes:
    """The least key above every key that begins with `prefix`, which has a byte below 0xff."""
    kept = prefix.rstrip(b"\xff")
    return kept[:-1] + bytes([kept[-1] + 1])


def encode_row(version: int, value: bytes) -> bytes:
    return _VERSION.pack(_FORMAT, version) + value


def decode_row(key: bytes, row: bytes) -> Row:
    """Raises RowDamaged."""
    if len(row) < ROW_OVERHEAD_BYTES or row[0] != _FORMAT:
        raise RowDamaged(key, row)
    return tuple.__new__(Row, (row[ROW_OVERHEAD_BYTES:], _VERSION.unpack_from(row)[1]))


def row_version(key: bytes, row: bytes) -> int:
    """The version alone, without a copy of the value. Raises RowDamaged."""
    if len(row) < ROW_OVERHEAD_BYTES or row[0] != _FORMAT:
        raise RowDamaged(key, row)
    version: int = _VERSION.unpack_from(row)[1]
    return version


def encode_versions(highest: int, highest_deleted: int, epoch_begins: int) -> bytes:
    return _VERSIONS.pack(_FORMAT, highest, highest_deleted, epoch_begins)


def decode_versions(key: bytes, row: bytes) -> tuple[int, int, int]:
    """As `encode_versions` was given them. Raises RowDamaged."""
    if len(row) != _VERSIONS.size or row[0] != _FORMAT:
        raise RowDamaged(key, row)
    _, highest, highest_deleted, epoch_begins = _VERSIONS.unpack(row)
    return highest, highest_deleted, epoch_begins


def encode_config_row(config: bytes, level: int = LEVEL_MIN) -> bytes:
    """Args:
    level: The newest format of commands that the group's log may hold. A program that does not
        know it refuses the row, and so runs no replica whose log it could not read.
    """
    return bytes([level]) + config


def decode_config_row(row: bytes) -> bytes:
    """The encoded configuration. Raises RowDamaged."""
    level_in(row)
    return row[1:]


def level_in(row: bytes) -> int:
    """The group's level, by the row of its configuration. Raises RowDamaged."""
    if not row or not LEVEL_MIN <= row[0] <= NEWEST_FORMAT:
        raise RowDamaged(CONFIG_KEY, row)
    return row[0]


def _fields(key: bytes, row: bytes, count: int) -> list[Any]:
    try:
        fields = msgpack.unpackb(row)
    except (ValueError, msgpack.UnpackException) as error:
        raise RowDamaged(key, row) from error
    if type(fields) is not list or len(fields) != 1 + count or fields[0] != _RECORD_FORMAT:
        raise RowDamaged(key, row)
    return fields[1:]

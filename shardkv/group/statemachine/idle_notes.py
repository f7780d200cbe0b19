"""Idle notes: how a leader passes the idle times of sessions on to its successor.

A session expires after 30 idle minutes, and the leaders of an unstable group rarely last that long.
Each leader therefore logs its observations with `NoteIdleSessions`. A note is a row under the
shard's prefix, which migrates and is deleted with its session:

    `n` u64 session     format, u64 last sequence number, i64 shard age (`idempotency.py`)

**Invariant: a note never expires a session that has been used since.** A session's last sequence
number never decreases, and its ID is never reused, so a note counts only while the session still
has that number. If a note is lost, the next leader treats the session as just used.

Releases up to 0.9.0 stored a note as a session that no client owns, which expires like any other.
"""

from collections.abc import Sequence
from struct import Struct
from typing import Final

from raft.ports import Reader, Rows
from shardkv.common.limits import INTEGER_MAX
from shardkv.group.statemachine.rows import IDLE_NOTES, RowDamaged
from shardkv.group.statemachine.shard import HeldShard
from shardkv.protocol.commands import COUNTER, NoteIdleSessions

_FORMAT: Final = 1
_NOTE: Final = Struct(">BQq")


def note_key(prefix: bytes, session: int) -> bytes:
    return prefix + IDLE_NOTES + COUNTER.pack(session)


def record(held: HeldShard, command: NoteIdleSessions, rows: Rows) -> None:
    """Store the notes of the sessions that still exist and have not been used in the meantime."""
    for session, last, age in command.idle:
        if held.sessions.last_seq(rows, session) == last:
            rows.put(note_key(held.prefix, session), _NOTE.pack(_FORMAT, last, age))


def idle_since(held: HeldShard, used: Sequence[tuple[int, int]], rows: Reader) -> dict[int, int]:
    """Return the shard age since which each session with a note has been idle.

    Args:
        used: The shard's sessions, each with its last sequence number.
    """
    ages: dict[int, int] = {}
    positions = set(used)
    for key, row in rows.range(note_key(held.prefix, 0), note_key(held.prefix, INTEGER_MAX)):
        if len(row) != _NOTE.size or row[0] != _FORMAT:
            raise RowDamaged(key, row)
        (session,), (_, last, age) = COUNTER.unpack(key[-COUNTER.size :]), _NOTE.unpack(row)
        if (session, last) in positions:
            ages[session] = age
    return ages

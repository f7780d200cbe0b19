"""Idle notes: how a leader passes the idle times of sessions on to its successor.

A session expires after 30 idle minutes, and the leaders of an unstable group rarely last that long.
Each leader therefore logs its observations with `NoteIdleSessions`. A note is a row under the
shard's prefix, which migrates and is deleted with its session:

    `n` u64 session     format, u64 last sequence number, i64 shard age (`idempotency.py`)

**Invariant: a note never expires a session that has been used since.** A session's last sequence
number never decreases, and its ID is never reused, so a note counts only while the session still
has that number. If a note is lost, the next leader treats the session as just used.
"""

from collections.abc import Sequence
from struct import Struct
from typing import Final

from raft.ports import Reader, Rows
from shardkv.common.limits import INTEGER_MAX, SESSION_WINDOW
from shardkv.common.types import KeyVersion, SessionId
from shardkv.group.statemachine.rows import IDLE_NOTES, RowDamaged
from shardkv.group.statemachine.shard import HeldShard
from shardkv.protocol.commands import COUNTER, Mutation, NoteIdleSessions, Op
from shardkv.protocol.files import HIDDEN

_FORMAT: Final = 1
_NOTE: Final = Struct(">BQq")
_AGE_ZERO: Final = 2**60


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
    ages, positions = _read_old_notes(held, used, rows), set(used)
    for key, row in rows.range(note_key(held.prefix, 0), note_key(held.prefix, INTEGER_MAX)):
        if len(row) != _NOTE.size or row[0] != _FORMAT:
            raise RowDamaged(key, row)
        (session,), (_, last, age) = COUNTER.unpack(key[-COUNTER.size :]), _NOTE.unpack(row)
        if (session, last) in positions:
            ages[session] = age
    return ages


def _read_old_notes(
    held: HeldShard, used: Sequence[tuple[int, int]], rows: Reader
) -> dict[int, int]:
    """Read the notes of releases up to 0.9.0, each of which is a session that no client owns.

    Its sequence numbers, in a range that no client reaches, encode the age. Each of its commands is
    a delete that failed, and whose recorded digest names one idle session. It expires with them.
    """
    ages: dict[int, int] = {}
    by_digest: dict[bytes, int] = {}
    for note, last in used:
        if last >= _AGE_ZERO // 2:
            age = ages[note] = (last - _AGE_ZERO) // SESSION_WINDOW
            by_digest.update(dict.fromkeys(held.sessions.digests(rows, note), age))
    for session, last in used if by_digest else ():
        key = HIDDEN + b"idle/%d/%d" % (session, last)
        delete = Mutation(Op.DELETE, held.id, SessionId(0), 0, 0, key, b"", KeyVersion(INTEGER_MAX))
        if delete.digest in by_digest:
            ages[session] = by_digest[delete.digest]
    return ages

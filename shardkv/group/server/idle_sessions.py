"""Idle notes: how a leader passes the idle times of sessions on to its successor.

A session expires after 30 idle minutes, and the leaders of an unstable group rarely last that long.
Each leader therefore records its observations in the log. The replicas of a group must stay
identical during a rolling upgrade, so the record has to use commands that every released version
stores and migrates without interpreting them. For this reason, **a note is itself a session**,
which no client owns:

- Its commands are conditional deletes with a version that no key has. They change nothing, but the
  session still records their digests. Each digest encodes one idle session and the last sequence
  number that it used.
- Its sequence numbers start in a range that no client reaches. They encode the shard age
  (`statemachine/idempotency.py`) since which all of those sessions have been idle.

Invariant: a note can delay expiry, but never expires an active session. A session's last sequence
number never decreases, and its ID is never reused. A session that is still at the position in the
note has therefore not been used since. If a note is lost, the next leader treats its sessions as
just used. A leader that runs an older version expires the note like any other idle session.
"""

from collections.abc import Iterator, Sequence
from typing import Final, TypeAlias

from shardctrler.types import ShardId
from shardkv.common.limits import INTEGER_MAX, SESSION_WINDOW
from shardkv.common.types import KeyVersion, SessionId
from shardkv.protocol.commands import Mutation, Op
from shardkv.protocol.files import HIDDEN

SessionPosition: TypeAlias = tuple[int, int]
"""A session ID and the last sequence number that the session used."""

_AGE_ZERO: Final = 2**60
"""The first sequence number of a note for shard age 0.

A client that writes a million times per second would reach it after 36,000 years.
"""
_NOTE_SEQ_MIN: Final = _AGE_ZERO // 2


def decode_age(last: int) -> int | None:
    """Return the shard age in ms that a last sequence number encodes, or None if not a note.

    The age may be negative, because a shard does not age continuously.
    """
    return None if last < _NOTE_SEQ_MIN else (last - _AGE_ZERO) // SESSION_WINDOW


def position_digest(position: SessionPosition) -> bytes:
    """Return the digest under which a note records this session position."""
    return _note_command(ShardId(0), SessionId(0), 0, 0, position).digest


def note_commands(
    shard: ShardId, note: SessionId, age: int, idle: Sequence[SessionPosition]
) -> Iterator[Mutation]:
    """Yield the commands that turn a newly opened session into a note.

    The note records that all sessions in `idle`, at most `SESSION_WINDOW`, have been idle since the
    shard's age was `age`.
    """
    assert len(idle) <= SESSION_WINDOW, idle
    first = _AGE_ZERO + age * SESSION_WINDOW
    for at, position in enumerate(idle):
        yield _note_command(shard, note, first + at, first, position)


def _note_command(
    shard: ShardId, note: SessionId, seq: int, floor: int, position: SessionPosition
) -> Mutation:
    key = HIDDEN + b"idle/%d/%d" % position
    return Mutation(Op.DELETE, shard, note, seq, floor, key, if_version=KeyVersion(INTEGER_MAX))

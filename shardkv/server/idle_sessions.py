"""What a leader leaves to the next one about sessions that nobody uses: since when (pure).

A session is forgotten after half an hour of idleness, and few leaders of a group in trouble last
for so long. So each writes down what it has seen. It must do so in words that every released
version stores, hands on and otherwise leaves alone, since replicas of one group stay alike while a
cluster is upgraded. Such words are there: **a note is a session, too**, which no client has.

- What it has answered are deletes that name a version which no key has. So they change nothing, and
  are remembered all the same, each by its digest. Each stands for one idle session, and for the
  last sequence that this one had used.
- Its sequences begin where no client ever comes to, and tell the age of the shard
  (`statemachine/idempotency.py`) since when all of these were idle.

A note can only be late, never wrong. A session's last sequence never falls, and its number is never
given again. So one that stands where the note says has not been used since. If the note is lost its
sessions count as used when the next leader comes. An older program that leads forgets it as any
idle session.
"""

from collections.abc import Iterator, Sequence
from typing import Final, TypeAlias

from shardctrler.types import ShardId
from shardkv.limits import INTEGER_MAX, SESSION_WINDOW
from shardkv.protocol.commands import Mutation, Op
from shardkv.protocol.files import HIDDEN
from shardkv.types import SessionId, Version

SessionPosition: TypeAlias = tuple[int, int]
"""A session, and the last sequence that it has used."""

_AGE_ZERO: Final = 2**60
"""The first sequence of a note that tells age 0. A client that writes a million times a second
comes there after 36,000 years."""
_NOTES: Final = _AGE_ZERO // 2


def since(last: int) -> int | None:
    """What a session's last sequence tells: the age of the shard in milliseconds, if it is a note;
    else None. It may be below 0: a shard does not age all the time."""
    return None if last < _NOTES else (last - _AGE_ZERO) // SESSION_WINDOW


def digest(stand: SessionPosition) -> bytes:
    """By what a note knows that a session stands so."""
    return _line(ShardId(0), SessionId(0), 0, 0, stand).digest


def lines(
    shard: ShardId, note: SessionId, age: int, idle: Sequence[SessionPosition]
) -> Iterator[Mutation]:
    """What to say in a session that was just opened, and becomes a note: that all of these were
    idle since the shard had this age. At most `SESSION_WINDOW`."""
    assert len(idle) <= SESSION_WINDOW, idle
    first = _AGE_ZERO + age * SESSION_WINDOW
    for at, stand in enumerate(idle):
        yield _line(shard, note, first + at, first, stand)


def _line(
    shard: ShardId, note: SessionId, seq: int, floor: int, stand: SessionPosition
) -> Mutation:
    key = HIDDEN + b"idle/%d/%d" % stand
    return Mutation(Op.DELETE, shard, note, seq, floor, key, if_version=Version(INTEGER_MAX))

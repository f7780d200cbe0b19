"""Locks, as the leaders of groups tell of them: which there are, and whose turn it is.

A lock is a queue of keys below `{name}/lock/`, one for each client that wants it; the one with the
lowest version holds it (`shardkv/client/recipes/lock_queue.py`). An operator asks by method
`admin.locks`, with an empty question, and is answered by `Locks`. A client asks by method `queue`
about its own place:

=========  ============================================================================
question   [format, gid, config number, wait_ms, prefix, key]
answer     [format, status, standing]
=========  ============================================================================

The keys that begin with `prefix` are a queue, in the order of their versions. All of them lie in
the shard of `key`, which is one of them or is on its way there. The answer comes when `key` is the
first, or after `wait_ms`. A node of an older version does not know the methods; then, and wherever
the answer is UNKNOWN, the keys are to be listed.
"""

from enum import IntEnum
from typing import Any, Final, NamedTuple

from raft.types import GroupId
from shardkv.limits import KEY_BYTES_MAX, KIB
from shardkv.protocol.change_feed import WAIT_MS_MAX
from shardkv.protocol.fields import group_id, integer, raw, whole
from shardkv.protocol.kv import FORMAT, BadFrame, Status, message, pack, status_of

LOCKS: Final = "admin.locks"
CLAIM: Final = b"/lock/"
"""What stands in the key of a claim, between the lock and who wants it."""
NAMED_MAX: Final = 500
"""How many locks an answer names."""


class LockInfo(NamedTuple):
    """One lock."""

    name: bytes
    value: bytes  # what its holder says of itself
    token: int
    waiting: int  # clients behind the holder


class Locks(NamedTuple):
    """Those of the groups that a node leads."""

    held: int
    waiting: int  # clients, for any of them
    named: tuple[LockInfo, ...]  # the first of them, by name


def lock_of(key: bytes) -> bytes | None:
    """The lock that a key is a claim of; None: it is none."""
    place, claim, _ = key.rpartition(CLAIM)
    start = place.find(b"{")
    end = place.find(b"}", start + 2)
    if not claim or start < 0 or end < 0:
        return None
    return place[1:-1] if start == 0 and end == len(place) - 1 else place


QUEUE: Final = "queue"
"""The method."""


class QueueStatus(IntEnum):
    """Where a key stands in its queue."""

    UNKNOWN = 0  # this replica cannot say
    FIRST = 1
    BEHIND = 2  # others are before it
    ABSENT = 3


class QueueQuestion(NamedTuple):
    """A question about one key, to the leader of its group."""

    gid: GroupId
    config_number: int
    wait_ms: int
    prefix: bytes
    key: bytes


def encode_queue(question: QueueQuestion) -> bytes:
    return pack((FORMAT, *question))


def _in_queue(question: QueueQuestion) -> None:
    if not question.key.startswith(question.prefix):
        raise BadFrame("the key must start with the queue prefix")


decode_queue: Final = message(
    QueueQuestion, group_id, whole("config number"), whole("wait_ms", 0, WAIT_MS_MAX),
    raw("prefix", KEY_BYTES_MAX), raw("key", KEY_BYTES_MAX),
    bytes_max=2 * KEY_BYTES_MAX + KIB, rule=_in_queue,
)  # fmt: skip


def encode_standing(status: Status, standing: QueueStatus = QueueStatus.UNKNOWN) -> bytes:
    return pack((FORMAT, status, standing))


def _standing(status: Status, standing: Any) -> QueueStatus:
    if status is not Status.ANSWERED:
        return QueueStatus.UNKNOWN
    return QueueStatus(integer("standing", standing, 0, max(QueueStatus)))


decode_standing: Final = message(_standing, status_of, lambda standing: standing)

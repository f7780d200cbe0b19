"""Messages for listing distributed locks and for waiting in a lock's queue.

A lock is a queue of keys under `{name}/lock/`, one *claim* for each client that wants it. The claim
with the lowest version holds the lock (`shardkv/recipes/lock_queue.py`). An operator lists
locks with `monitoring.DETAILS`, whose reply then includes `Locks`. A client waits for its
turn with `queue`:

=========  ============================================================================
request    [format, gid, config number, wait_ms, prefix, key]
response   [format, status, the key's `QueueStatus`]
=========  ============================================================================

The keys that start with `prefix` form a queue, ordered by version. They are all in the same shard
as `key`, which is already in the queue or is being written to it. The leader responds when `key` is
first, or after `wait_ms`. If the response is UNKNOWN, the caller must list the keys instead.
"""

from collections.abc import Callable, Iterable
from enum import IntEnum
from typing import Final, NamedTuple

from raft.types import GroupId
from shardkv.common.limits import KEY_BYTES_MAX, KIB
from shardkv.protocol.change_feed import WAIT_MS_MAX
from shardkv.protocol.fields import blob, group_id, member_of, uint
from shardkv.protocol.internal_keys import CLAIM as CLAIM
from shardkv.protocol.kv import FORMAT, BadFrame, Status, decode_status, message, pack

LISTED_LOCKS_MAX: Final = 500
"""Maximum number of locks listed in one response."""


class LockInfo(NamedTuple):
    """The state of one lock. `token` is the holder's fencing token."""

    name: bytes
    value: bytes  # the holder's description of itself
    token: int
    waiting: int  # number of clients queued behind the holder


class Locks(NamedTuple):
    """The locks in the groups that a node leads."""

    held: int
    waiting: int  # total number of clients waiting for these locks
    listed: tuple[LockInfo, ...]  # the first locks in name order


def lock_name(key: bytes) -> bytes | None:
    """Return the name of the lock that a key claims, or None if the key is not a claim."""
    head, claim, _ = key.rpartition(CLAIM)
    start = head.find(b"{")
    end = head.find(b"}", start + 2)
    if not claim or start < 0 or end < 0:
        return None
    return head[1:-1] if start == 0 and end == len(head) - 1 else head


QUEUE: Final = "queue"
"""The RPC method name."""


class QueueStatus(IntEnum):
    """A key's position in its queue."""

    UNKNOWN = 0  # this replica cannot determine it
    FIRST = 1
    BEHIND = 2  # other keys are ahead of it
    ABSENT = 3


class QueueRequest(NamedTuple):
    """A request to a group's leader for a key's position in a queue."""

    gid: GroupId
    config_number: int
    wait_ms: int
    prefix: bytes
    key: bytes


def _check_prefix(request: QueueRequest) -> None:
    if not request.key.startswith(request.prefix):
        raise BadFrame("the key must start with the queue prefix")


decode_queue: Final = message(
    QueueRequest, group_id, uint("config number"), uint("wait_ms", 0, WAIT_MS_MAX),
    blob("prefix", KEY_BYTES_MAX), blob("key", KEY_BYTES_MAX),
    bytes_max=2 * KEY_BYTES_MAX + KIB, rule=_check_prefix,
)  # fmt: skip


def encode_queue_status(status: Status, queue_status: QueueStatus = QueueStatus.UNKNOWN) -> bytes:
    return pack((FORMAT, status, queue_status))


decode_queue_status: Final[Callable[[bytes], QueueStatus]] = message(
    lambda _, queue_status: queue_status, decode_status, member_of(QueueStatus, "queue status")
)


def summarize_locks(groups: Iterable[Iterable[LockInfo]]) -> Locks:
    """Return a node's report on the locks of the groups that it leads."""
    held = sorted(lock for locks in groups for lock in locks)
    return Locks(len(held), sum(lock.waiting for lock in held), tuple(held[:LISTED_LOCKS_MAX]))

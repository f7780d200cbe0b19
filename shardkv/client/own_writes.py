"""Tracks a client's own writes, so that a later hinted write supersedes them.

After a failover, the client's new node may not know the client's last write: its replica may lag,
or the write may be hinted on the old node. The client therefore sends two things with each write:
the state in which its last write left the key, and a stamp that orders its writes to that key.

A write must not supersede a value that the program failed to see, or a read-modify-write would lose
an update. A read with `consistency="one"` therefore returns the client's own last write while the
node is behind it, or while no node responds. If any `get` returns something else, the client
forgets its write, and the next write starts with a new writer ID.

Memory is bounded. Forgetting a write is always safe: at worst it leaves a sibling. This module
performs no I/O.
"""

from collections import deque
from random import Random
from typing import Final, NamedTuple

from shardkv.common.limits import MIB
from shardkv.common.types import KeyVersion, Row
from shardkv.protocol.commands import NO_BASE, NO_STAMP, BaseVersion, WriteStamp
from shardkv.protocol.hinted_handoff import HintedReply, HintedStatus

BYTES_MAX: Final = 8 * MIB
KEY_OVERHEAD_BYTES: Final = 400
WRITER_BITS: Final = 62

Acknowledged = deque[tuple[bytes | None, KeyVersion, bool]]
"""A client's latest ordinary writes: the key, the new version, and whether it was a delete."""


class OwnWrite(NamedTuple):
    """A client's last write to one key."""

    base: BaseVersion = NO_BASE
    """The state in which the write left the key or, for a hinted write, the state it is based
    on.
    """
    stamp: WriteStamp = NO_STAMP
    row: Row | None = None
    """What a read of the write returns. None for an ordinary write, whose value is not stored."""
    is_hinted: bool = False
    row_stamp: WriteStamp = NO_STAMP
    """The stamp of the write in `row`. `stamp` is later if a write has started or failed since."""


class OwnWrites:
    """One client's last write to each of the keys that it has written most recently.

    Args:
        acknowledged: The queue to which the client appends ordinary writes, at almost no cost.
    """

    def __init__(self, acknowledged: Acknowledged, rng: Random) -> None:
        self._acknowledged = acknowledged
        self._rng = rng
        self._writes: dict[bytes, OwnWrite] = {}  # Oldest first.
        self._bytes = 0

    def last(self, key: bytes) -> OwnWrite | None:
        while self._acknowledged:
            written, version, is_delete = self._acknowledged.popleft()
            assert written is not None, "a write has a key"
            base = BaseVersion(KeyVersion(0), version) if is_delete else BaseVersion(version)
            before = self._writes.get(written, OwnWrite())
            self._set(written, OwnWrite(before.base.or_newer(base), before.stamp))
        return self._writes.get(key)

    def begin_write(self, key: bytes) -> OwnWrite:
        """Return the base and the stamp to send with the next write of a key."""
        last = self.last(key) or OwnWrite()
        writer = last.stamp.writer or self._rng.getrandbits(WRITER_BITS) + 1
        own = last._replace(stamp=WriteStamp(writer, last.stamp.counter + 1))
        self._set(key, own)
        return own

    def record_ack(
        self, key: bytes, stamp: WriteStamp, value: bytes | None, reply: HintedReply
    ) -> None:
        """Record that a node applied or hinted a write, unless a later write has started."""
        last = self.last(key)
        if last is None or last.stamp == stamp:
            row = Row(value, reply.version)
            stamp = stamp.forked() if reply.status is HintedStatus.FORKED else stamp
            self._set(
                key, OwnWrite(reply.base, stamp, row, reply.status is not HintedStatus.DONE, stamp)
            )

    def reconcile_read(
        self, key: bytes, before: OwnWrite | None, reply: HintedReply
    ) -> HintedReply:
        """Return a node's response to a read, or the client's own write if the node is behind it.

        Args:
            before: What `last` returned when the read began.
        """
        if before is not None and before.row is not None and _is_behind(reply, before):
            return reply._replace(
                status=HintedStatus.DONE, value=before.row.value, version=before.row.version
            )
        self.record_read(key, before, Row(reply.value, reply.version))
        return reply._replace(status=HintedStatus.DONE)

    def recall(self, key: bytes) -> HintedReply | None:
        """Return the client's own write as the response to a read that no node has answered."""
        own = self.last(key)
        if own is None or own.row is None:
            return None
        return HintedReply(HintedStatus.DONE, own.row.version, own.row.value)

    def record_read(self, key: bytes, before: OwnWrite | None, row: Row) -> None:
        """Forget the client's last write if a read that began after it returned something else."""
        if before is None or self.last(key) is not before:
            return
        own = before.row
        if not (row.version == before.base.version if own is None else row.value == own.value):
            self._forget(key)

    def _set(self, key: bytes, own: OwnWrite) -> None:
        self._forget(key)
        self._writes[key] = own
        self._bytes += _size(key, own)
        while self._bytes > BYTES_MAX:
            self._forget(next(iter(self._writes)))

    def _forget(self, key: bytes) -> None:
        own = self._writes.pop(key, None)
        if own is not None:
            self._bytes -= _size(key, own)


def _is_behind(reply: HintedReply, own: OwnWrite) -> bool:
    """Return whether the state that a node reports precedes the client's own write."""
    if reply.status is HintedStatus.SUPERSEDED:
        return True
    if reply.changed_at is None:
        return False
    # A hinted write is newer than the state it is based on.
    if own.is_hinted:
        return reply.changed_at <= own.base.position
    return reply.changed_at < own.base.position


def _size(key: bytes, own: OwnWrite) -> int:
    return KEY_OVERHEAD_BYTES + len(key) + (len(own.row.value or b"") if own.row else 0)

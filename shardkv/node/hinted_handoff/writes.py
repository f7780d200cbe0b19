"""Conflict rules for the hinted writes that a node holds for one key. This module performs no I/O.

**The rule.** A hinted write may replace only:

1. the state of the key that its node knew when it accepted the write, called its *base*;
2. earlier writes by the same client, whichever node they went through;
3. an earlier hinted write on the same node, which is the value that node returns to readers.

Any other state is a conflict. The key is then left unchanged, and the write becomes a *sibling*,
which is stored under a separate key. A delete also becomes a sibling, marked as a deletion. A
delete counts as a change like any other, so a key that was created and deleted in the meantime is
also a conflict.

**Why the rule holds.**

- The group checks it in log order (`HintedWrite`, `statemachine/key_history.py`). A request that
  arrives late, even days after its sender gave up, is checked like any other.
- Every attempt that can be reported as hinted carries its base, including the first. After a
  mismatch, the node tries a newer base only while the caller is still waiting, which makes that
  attempt an ordinary concurrent write. The base never moves after the acknowledgment, except past
  the node's own delivered write.
- For case 2, the client stamps its writes and sends the newest version that it has written itself
  (`shardkv/client/own_writes.py`). The stamp also lets the group discard a hinted write that its
  own client has since overwritten.
- Cases 2 and 3 combine only through an acknowledged write. A request that its client has abandoned
  can reach a node late and replace another client's write there. If the client's retry superseded
  that request, both writes would be lost, although the retry came first. A write that replaces
  another writer's therefore gets a new writer ID, which its client learns only from the
  acknowledgment.

**Why a write is applied at most once.** It has a deduplication ID in a session of the group, and
the ID is on disk before the node acknowledges or resends the write. If the session expires, the
node retries with a new ID. If the first attempt was applied, the base no longer matches, so the
worst outcome is a redundant sibling.
"""

from dataclasses import dataclass, replace
from typing import NamedTuple

from shardkv.common.types import SessionId
from shardkv.protocol.commands import NO_STAMP, BaseVersion, WriteStamp
from shardkv.protocol.hinted_handoff import sibling_id, sibling_prefix


class DedupId(NamedTuple):
    """The deduplication ID by which a group recognizes a write."""

    session: SessionId
    seq: int


class Hint(NamedTuple):
    """One hinted write."""

    value: bytes | None
    """The value to write, or None to delete the key."""
    base: BaseVersion
    stamp: WriteStamp = NO_STAMP
    is_plain: bool = False
    """Whether only the version is compared. Hints that 0.3.0 stored have no horizon."""

    def after(self, earlier: "Hint") -> "Hint":
        """Return this write as the successor of one on the same node, whose base it inherits."""
        stamp = self.stamp
        if stamp.writer not in (0, earlier.stamp.writer):
            stamp = stamp.forked()
        return Hint(self.value, earlier.base.or_newer(self.base), stamp, earlier.is_plain)


@dataclass(frozen=True, slots=True, kw_only=True)
class KeyHints:
    """The queue of one key. Only the last write must be delivered, so it holds at most two."""

    head: Hint
    """The write to deliver next."""
    sibling: bytes = b""
    """The ID of the sibling that `head` goes to; empty while it goes to the key itself."""
    dedup_id: DedupId | None = None
    """The ID under which `head` may have been sent; None if it never was."""
    later: Hint | None = None
    """The last write accepted since `head` was sent."""
    since_ms: int = 0
    """The node's wall clock when the queue was created; shown to operators only."""

    @property
    def newest(self) -> Hint:
        """The write that reads through this node return."""
        return self.later or self.head

    @property
    def size(self) -> int:
        return len(self.head.value or b"") + (len(self.later.value or b"") if self.later else 0)


def with_hint(hints: KeyHints, hint: Hint) -> KeyHints:
    """Add a write. It replaces any write in the queue that has not been sent."""
    hint = hint.after(hints.newest)
    if hints.dedup_id is None:
        return KeyHints(head=hint, since_ms=hints.since_ms)
    return replace(hints, later=hint)


def with_dedup_id(hints: KeyHints, dedup_id: DedupId) -> KeyHints:
    """Record the ID with which the head is about to be sent."""
    return replace(hints, dedup_id=dedup_id)


def after_applied(hints: KeyHints, result: BaseVersion) -> KeyHints | None:
    """Return the queue after the head was applied and left the key in state `result`."""
    if hints.later is None:
        return None
    head = hints.later._replace(base=hints.later.base.or_newer(result))
    return KeyHints(head=head, since_ms=hints.since_ms)


def without_head(hints: KeyHints) -> KeyHints | None:
    """Remove a head that finished without changing the key. The next write keeps its base."""
    return None if hints.later is None else KeyHints(head=hints.later, since_ms=hints.since_ms)


def after_conflict(hints: KeyHints, random: bytes) -> KeyHints:
    """Return the queue after a conflict: the head becomes a sibling, unless a later write follows.

    Args:
        random: Random bytes for the sibling's ID.
    """
    sibling = sibling_id(random, is_deletion=hints.head.value is None)
    return without_head(hints) or KeyHints(
        head=hints.head, sibling=sibling, since_ms=hints.since_ms
    )


def after_session_expired(hints: KeyHints) -> KeyHints:
    """Return the queue that retries the newest write after the head's session has expired.

    The outcome of the head is unknown in that case.
    """
    return without_head(hints) or replace(hints, dedup_id=None)


def sibling_key(key: bytes, sibling: bytes) -> bytes:
    """Return the key under which a sibling with this ID is stored."""
    prefix = sibling_prefix(key)
    assert prefix is not None, "a key that cannot have siblings must not accept hinted writes"
    return prefix + sibling.hex().encode()

"""Messages about hinted writes, which any node accepts from clients (`node/hinted_handoff/`).

=============  ============================================================================
method         request and response
=============  ============================================================================
`keep.2`       [format, op, key, value or nil, timeout in ms, [version, horizon],
               [writer, counter]];
               [format, status, version, value or nil, node, reason, [version, horizon],
               last change or nil]
`keep.about`   `Empty`; `HintQueueStatus`, encoded as in `admin.py`
=============  ============================================================================
"""

import re
from enum import IntEnum
from typing import Final, NamedTuple

from shardkv.common.limits import KEY_BYTES_MAX, KIB, MIB, VALUE_BYTES_MAX
from shardkv.common.types import KeyVersion
from shardkv.errors import BadCommand, ShardKVError
from shardkv.protocol.command_codec import read_base, read_stamp
from shardkv.protocol.commands import NO_BASE, NO_STAMP, BaseVersion, WriteStamp
from shardkv.protocol.fields import blob, decode_key, member_of, optional, string, uint
from shardkv.protocol.kv import FORMAT, message, pack
from shardkv.util.text import plural

HINT: Final = "keep.2"
HINT_STATUS: Final = "keep.about"
"""The RPC method names."""
HINTED_KEYS_MAX: Final = 100_000
HINTED_BYTES_MAX: Final = 64 * MIB
"""Maximum number of keys and bytes that one node holds as hinted writes."""
WAIT_MS_MAX: Final = 3_600_000
SIBLING: Final = b"/copy/"
"""The separator between the original key and the sibling ID in a sibling's key."""
ID_BYTES: Final = 8
_DELETION: Final = bytes.fromhex("de1e7ed0")
"""The prefix of the ID of a sibling that represents a delete."""
HINTED_KEY_BYTES_MAX: Final = KEY_BYTES_MAX - len(b"{}") - len(SIBLING) - 2 * ID_BYTES
"""Maximum length of a hinted key, such that its siblings' keys are still within the limit."""
_SIBLING_KEY: Final = re.compile(rb"(.+)%b[0-9a-f]{%d}" % (SIBLING, 2 * ID_BYTES), re.DOTALL)
_REASON_CHARACTERS_MAX: Final = 300


class HintedOp(IntEnum):
    """The operation requested for a key. The numeric values are part of the wire format."""

    PUT = 1
    DELETE = 2
    GET = 3
    PEEK = 4  # read the node's own replica, ignoring its hinted writes


class HintedStatus(IntEnum):
    """The outcome of a request. The numeric values are part of the wire format."""

    DONE = 1  # the key's group applied the write, or a read was served
    HINTED = 2  # the node stored the write as a hint, or responded from its hints
    NOT_HERE = 3  # this node does not handle the key; send the request to its group
    REFUSED = 4  # the write was not applied
    UNKNOWN = 5  # the write may have been applied
    SUPERSEDED = 6  # the client has a later write than this write or value
    FORKED = 7  # like `HINTED`, and the write's stamp is now `WriteStamp.forked()`


class HintedRequest(NamedTuple):
    """A request to read or write one key."""

    op: HintedOp
    key: bytes
    value: bytes | None
    wait_ms: int
    own_base: BaseVersion = NO_BASE
    """The state in which the client's own last write left the key."""
    stamp: WriteStamp = NO_STAMP
    """The stamp of this write; for a read, that of the client's last write."""


class HintedReply(NamedTuple):
    """The response to a `HintedRequest`."""

    status: HintedStatus
    version: KeyVersion = KeyVersion(0)
    value: bytes | None = None
    node: str = ""
    reason: str = ""
    base: BaseVersion = NO_BASE
    """The state that was read or written; for a hinted write, the state that it is based on."""
    changed_at: int | None = None
    """For a read, the version of the key's last put or delete, if the node knows it."""


class HintedWriteResult(NamedTuple):
    """The result of a write that does not require a quorum."""

    version: KeyVersion
    """The key's new version, or 0 if the key was deleted or the write was hinted."""
    kept_by: str = ""
    """The node that holds the hinted write, or "" if the key's group applied it."""


class Conflict(ShardKVError):
    """The key is no longer in the write's base state."""

    def __init__(self, current: BaseVersion) -> None:
        super().__init__(f"the key has changed; its version is {current.version}")
        self.current = current


class HintQueueStatus(NamedTuple):
    """The status of a node's hinted write queue, and the prefixes that it accepts."""

    node: str
    prefixes: tuple[str, ...] = ()
    """The key prefixes with hinted handoff. The empty prefix matches every key."""
    keys: int = 0
    size: int = 0
    age_ms: int = 0
    """The age of the oldest hinted write."""
    damaged: int = 0
    """The number of queue rows that cannot be read."""

    def covers(self, key: bytes) -> bool:
        """Return whether the node accepts hinted writes to this key."""
        return is_covered(key, tuple(prefix.encode() for prefix in self.prefixes))

    @property
    def warnings(self) -> tuple[str, ...]:
        """Warnings for an operator about the queue, or an empty tuple if the queue is empty."""
        keys = f"{self.keys:,} {plural('key', self.keys)}"
        undelivered = (
            f"{self.node} holds undelivered hinted writes to {keys}, stored on no other disk; "
            f"the oldest is {self.age_ms // 1000:,} s old"
        )
        unreadable = (
            f"{self.node} cannot read {self.damaged:,} hinted writes; its log lists the keys"
        )
        messages = []
        if self.keys:
            messages.append(undelivered)
        if self.damaged:
            messages.append(unreadable)
        return tuple(messages)


def _check_value(request: HintedRequest) -> None:
    if (request.value is None) is (request.op is HintedOp.PUT):
        raise BadCommand("a put must have a value, and no other request may have one")


decode_hinted_request: Final = message(
    HintedRequest, member_of(HintedOp, "operation"), decode_key,
    optional(blob("value", VALUE_BYTES_MAX)), uint("ms", 1, WAIT_MS_MAX), read_base, read_stamp,
    bytes_max=KEY_BYTES_MAX + VALUE_BYTES_MAX + KIB, rule=_check_value,
)  # fmt: skip


def encode_hinted_reply(reply: HintedReply) -> bytes:
    return pack((FORMAT, *reply._replace(reason=reply.reason[:_REASON_CHARACTERS_MAX])))


decode_hinted_reply: Final = message(
    HintedReply, member_of(HintedStatus, "status"),
    lambda at: KeyVersion(uint("version")(at)), optional(blob("value", VALUE_BYTES_MAX)),
    string("node"), string("reason"), read_base, optional(uint("last change")),
)  # fmt: skip


def sibling_id(random: bytes, *, is_deletion: bool) -> bytes:
    """Make a sibling's ID from `ID_BYTES` random bytes."""
    return _DELETION + random[len(_DELETION) :] if is_deletion else random


def is_deletion(sibling: bytes, value: bytes | None) -> bool:
    """Return whether this key and value are a sibling that represents a conflicting delete."""
    has_mark = sibling[-2 * ID_BYTES :].startswith(_DELETION.hex().encode())
    return not value and has_mark and original_of(sibling) is not None


def is_covered(key: bytes, prefixes: tuple[bytes, ...]) -> bool:
    """Return whether a key is eligible for hinted handoff under these prefixes."""
    return key.startswith(prefixes) and sibling_prefix(key) is not None


def sibling_prefix(key: bytes) -> bytes | None:
    """Return the common prefix of a key's siblings, or None if the key cannot have siblings.

    The prefix has the form `{cart/7}/copy/`, or `{7}cart/copy/` if the key has its own hash tag.
    Siblings therefore share the key's shard and permissions.

    A key without a sibling prefix does not accept hinted writes. This applies to a key that is too
    long. It also applies to a key that contains `}` but does not consist of a hash tag plus other
    text, because its prefix could collide with another key's.
    """
    if len(key) > HINTED_KEY_BYTES_MAX:
        return None
    if b"}" not in key:
        return b"{" + key + b"}" + SIBLING
    start = key.find(b"{")
    end = key.find(b"}", start + 1)
    has_tag = 0 <= start < end - 1 and not (start == 0 and end == len(key) - 1)
    return key + SIBLING if has_tag else None


def original_of(key: bytes) -> bytes | None:
    """Return the key that this key is a sibling of, or None if it is not a sibling."""
    found = _SIBLING_KEY.fullmatch(key)
    if found is None:
        return None
    head = found[1]
    return next(
        (one for one in (head[1:-1], head) if one and sibling_prefix(one) == head + SIBLING), None
    )

"""Messages about hinted writes, which any node accepts from clients (`shardkv/hinted_handoff/`).

=============  ============================================================================
method         request and response
=============  ============================================================================
`keep`         [format, act, key, value or nil, timeout in ms];
               [format, end, version, value or nil, node, why]
`keep.2`       as `keep`, followed by [version, horizon], [writer, counter];
               as `keep`, followed by [version, horizon], last change or nil
`keep.about`   `Nothing`; `HintQueueStatus`, encoded as in `admin.py`
=============  ============================================================================

Version 0.3.0 lacks `keep.2`, and earlier versions lack all three.
"""

import re
from enum import IntEnum
from typing import Final, NamedTuple

from shardkv.errors import BadCommand, ShardKVError
from shardkv.limits import KEY_BYTES_MAX, KIB, MIB, VALUE_BYTES_MAX
from shardkv.protocol.commands import NO_BASE, NO_STAMP, Base, Stamp
from shardkv.protocol.fields import key_of, name, optional, raw, whole
from shardkv.protocol.hinted_codec import read_base, read_stamp
from shardkv.protocol.kv import FORMAT, message, pack
from shardkv.types import Version

KEEP: Final = "keep"
KEEP_2: Final = "keep.2"
ABOUT: Final = "keep.about"
"""The methods."""
HINTED_KEYS_MAX: Final = 100_000
HINTED_BYTES_MAX: Final = 64 * MIB
"""How much one node keeps."""
WAIT_MS_MAX: Final = 3_600_000
COPY: Final = b"/copy/"
"""What stands in the key of a copy, between the key and the copy's id."""
ID_BYTES: Final = 8
_DELETION: Final = bytes.fromhex("de1e7ed0")
"""The ID of a sibling that stands for a delete begins with these bytes."""
HINTED_KEY_BYTES_MAX: Final = KEY_BYTES_MAX - len(b"{}") - len(COPY) - 2 * ID_BYTES
"""The key of a copy has to be a key."""
_A_COPY: Final = re.compile(rb"(.+)%b[0-9a-f]{%d}" % (COPY, 2 * ID_BYTES), re.DOTALL)
_WHY_CHARACTERS_MAX: Final = 300


class HintedOp(IntEnum):
    """What is asked for one key. The numbers travel."""

    PUT = 1
    DELETE = 2
    GET = 3
    PEEK = 4  # read the node's own replica, ignoring its hinted writes


class HintedStatus(IntEnum):
    """How it ended. The numbers travel."""

    DONE = 1  # by the key's group; or a read was answered
    KEPT = 2  # the node keeps it, or answers from what it keeps
    NOT_HERE = 3  # this node keeps nothing of this key: ask its group
    REFUSED = 4  # not done
    UNKNOWN = 5  # perhaps done
    SUPERSEDED = 6  # `keep.2` only: the client has a later write than this one, or than this value
    FORKED = 7  # `keep.2` only: as KEPT, and the write's stamp is now `Stamp.forked()`


class Question(NamedTuple):
    """A write or a read of one key."""

    act: HintedOp
    key: bytes
    value: bytes | None
    wait_ms: int
    own: Base = NO_BASE
    """The state in which the client's own last write left the key."""
    stamp: Stamp = NO_STAMP
    """The stamp of this write; for a read, that of the client's last write."""


class HintedReply(NamedTuple):
    """What came of it."""

    end: HintedStatus
    version: Version = Version(0)
    value: bytes | None = None
    node: str = ""
    why: str = ""
    base: Base = NO_BASE
    """The state that was read or written; for a hinted write, the state that it is based on."""
    changed_at: int | None = None
    """For a read, the version of the key's last put or delete, if the node knows it."""


class HintedWriteResult(NamedTuple):
    """What came of a write that needs no majority."""

    version: Version
    """That its key has since; 0 if it was deleted, or the write is kept."""
    kept_by: str = ""
    """The node that keeps it; "": the key's group has done it."""


class Conflict(ShardKVError):
    """The key is no longer in the write's base state."""

    def __init__(self, current: Base) -> None:
        super().__init__(f"the key has changed; its version is {current.version}")
        self.current = current


class HintQueueStatus(NamedTuple):
    """What a node keeps, and of which keys it would."""

    node: str
    prefixes: tuple[str, ...] = ()
    """That of every key is ""."""
    keys: int = 0
    size: int = 0
    age_ms: int = 0
    """For how long it has kept the oldest."""
    damaged: int = 0
    """Rows of it that cannot be read."""

    def covers(self, key: bytes) -> bool:
        """Whether the node keeps writes to this key."""
        return is_covered(key, tuple(prefix.encode() for prefix in self.prefixes))

    @property
    def sentences(self) -> tuple[str, ...]:
        """What an operator has to know of it; nothing if it keeps nothing."""
        keys = f"{self.keys:,} key" + "s" * (self.keys != 1)
        kept = (
            f"{self.node} holds undelivered hinted writes to {keys}, stored on no other disk; "
            f"the oldest is {self.age_ms // 1000:,} s old"
        )
        lost = f"{self.node} cannot read {self.damaged:,} hinted writes; its log lists the keys"
        return (kept,) * bool(self.keys) + (lost,) * bool(self.damaged)


def encode_question(question: Question, method: str = KEEP) -> bytes:
    return pack((FORMAT, *(question if method == KEEP_2 else question[:4])))


def _fits(question: Question) -> None:
    if (question.value is None) is (question.act is HintedOp.PUT):
        raise BadCommand("a put must have a value, and no other request may have one")


_QUESTION: Final = (
    lambda act: HintedOp(whole("act", 1, max(HintedOp))(act)), key_of,
    optional(raw("value", VALUE_BYTES_MAX)), whole("ms", 1, WAIT_MS_MAX),
)  # fmt: skip
_QUESTION_BYTES_MAX: Final = KEY_BYTES_MAX + VALUE_BYTES_MAX + KIB
_READ_QUESTION: Final = {
    method: message(Question, *_QUESTION, *more, bytes_max=_QUESTION_BYTES_MAX, rule=_fits)
    for method, more in ((KEEP, ()), (KEEP_2, (read_base, read_stamp)))
}


def decode_question(body: bytes, method: str = KEEP) -> Question:
    """Raises BadFrame."""
    return _READ_QUESTION[method](body)


def encode_hinted_reply(told: HintedReply, method: str = KEEP) -> bytes:
    told = told._replace(why=told.why[:_WHY_CHARACTERS_MAX])
    return pack((FORMAT, *(told if method == KEEP_2 else told[:5])))


_REPLY_FIELDS: Final = (
    lambda end: HintedStatus(whole("end", 1, max(HintedStatus))(end)),
    lambda at: Version(whole("version")(at)),
    optional(raw("value", VALUE_BYTES_MAX)), name("node"), name("why"),
)  # fmt: skip
_REPLY_READERS: Final = {
    KEEP: message(HintedReply, *_REPLY_FIELDS),
    KEEP_2: message(HintedReply, *_REPLY_FIELDS, read_base, optional(whole("last change"))),
}


def decode_hinted_reply(body: bytes, method: str = KEEP) -> HintedReply:
    """Raises BadFrame."""
    return _REPLY_READERS[method](body)


def sibling_id(random: bytes, *, is_deletion: bool) -> bytes:
    """Make a sibling's ID from `ID_BYTES` random bytes."""
    return _DELETION + random[len(_DELETION) :] if is_deletion else random


def is_deletion(sibling: bytes, value: bytes | None) -> bool:
    """Whether this key and value are a sibling that stands for a conflicting delete."""
    has_mark = sibling[-2 * ID_BYTES :].startswith(_DELETION.hex().encode())
    return not value and has_mark and original_of(sibling) is not None


def is_covered(key: bytes, prefixes: tuple[bytes, ...]) -> bool:
    """Whether writes to a key are kept where these prefixes are named."""
    return key.startswith(prefixes) and sibling_prefix(key) is not None


def sibling_prefix(key: bytes) -> bytes | None:
    """What the keys of a key's copies begin with: `{cart/7}/copy/`, or `{7}cart/copy/` if it has a
    tag of its own. So they share its shard, and the rights to it.

    None: it can have no copies, so no write to it is kept. It is too long; or it has a `}` and is
    not a tag with something beside it, and its place might be another key's.
    """
    if len(key) > HINTED_KEY_BYTES_MAX:
        return None
    if b"}" not in key:
        return b"{" + key + b"}" + COPY
    start = key.find(b"{")
    end = key.find(b"}", start + 1)
    has_tag = 0 <= start < end - 1 and not (start == 0 and end == len(key) - 1)
    return key + COPY if has_tag else None


def original_of(key: bytes) -> bytes | None:
    """The key that this one is a copy of; None: it is no copy."""
    found = _A_COPY.fullmatch(key)
    if found is None:
        return None
    head = found[1]
    return next(
        (one for one in (head[1:-1], head) if one and sibling_prefix(one) == head + COPY), None
    )

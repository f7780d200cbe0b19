"""The format of segments, which hold the tree nodes of a large Redis collection.

    jobs                    the head: the collection's type, its home and the roots of its trees
    {jobs}/list/ID          the *home*, whose value is the key that holds the head
    {jobs}/list/ID/NUMBER   a segment

The keys say `list` for every type, because permissions and version 0.3.0 recognize that form. ID
and NUMBER are random, so that concurrent writers never choose the same key. The last six digits of
a new ID are a checksum (`new_home`), which readers ignore.

**Crash safety.** A stored head always has all of its segments. This holds because a segment is
written no later than the commit that makes the head refer to it, and is deleted no earlier than the
commit that drops the reference. Any leftover segment belongs to no collection, and the gateway
deletes it (`shardkv/redis/segment_gc.py`).

**Segments need no version checks.** They are immutable, and their keys are never reused. The head's
version therefore stands for the whole collection, and a reader that has read the head may read its
segments at any later time. If a segment is missing, the collection has changed.
"""

import re
from random import Random
from typing import Final
from zlib import crc32

import msgpack

from shardkv.common.limits import KEY_BYTES_MAX

MARK: Final = b"\xc1redis1"
"""Prefix of non-string values. Neither UTF-8 text nor MessagePack data starts with 0xc1."""
TREE_HEAD: Final = MARK + b"\x96\xa4TREE"
"""Prefix of a head, `["TREE", type, home, owner, roots, metadata]`."""
LEGACY_HEAD: Final = MARK + b"\x94\xa5LHOME"
"""Prefix of the head of a list that version 0.3.0 segmented."""
NODE: Final = MARK + b"\x92\xa4NODE"
"""Prefix of a segment. The fields of its tree node follow."""
INFIX: Final = b"/list/"
NAME_BYTES_MAX: Final = KEY_BYTES_MAX - len(b"{}%b/" % INFIX) - 16 - 19
"""A segment's key contains at most this much of the name. The home's value has the whole name."""
DECODE_ERRORS: Final = (ValueError, TypeError, LookupError, OverflowError, msgpack.UnpackException)
"""What decoding raises for bytes that another program wrote."""
_NAME: Final = re.compile(rb"(\{.*\}%b[0-9a-f]{16})(?:/([0-9]{1,19}))?" % INFIX, re.DOTALL)
_SEGMENT: Final = re.compile(
    rb"%b|%b(?:[\x91-\x9f]|\xdc..|\xdd....)\xa5RPUSH" % (NODE, MARK), re.DOTALL
)
"""The start of a tree node, or of a list segment of version 0.3.0."""
_EFFECT: Final = re.compile(rb"(?:[\x91-\x9f]|\xdc..|\xdd....)[\xa1-\xbf][A-Z]", re.DOTALL)
"""The start of a MessagePack array whose first item is a verb. Ordinary text never matches."""


def starts_like_an_effect(data: bytes) -> bool:
    """Return whether data starts as the changes do that a gateway appends to a collection."""
    return _EFFECT.match(data) is not None


def is_segment_value(value: bytes) -> bool:
    """Return whether a value starts like a segment."""
    return _SEGMENT.match(value) is not None


def is_head_of(value: bytes | None, home: bytes) -> bool:
    """Return whether a value is a head that refers to this home."""
    return value is not None and value.startswith((TREE_HEAD, LEGACY_HEAD)) and home in value


def is_misplaced_head(name: bytes, value: bytes) -> bool:
    """Return whether a value is a head whose home does not have this key's name."""
    if not value.startswith(TREE_HEAD):
        return False
    fields = msgpack.Unpacker(max_buffer_size=2 * KEY_BYTES_MAX)
    fields.feed(value[len(TREE_HEAD) : 2 * KEY_BYTES_MAX])
    _, home = next(fields), next(fields)
    return bool(home[:-16] != homes_prefix(name))


def is_segment_key(name: bytes) -> bool:
    """Return whether this is the key of a segment or a home."""
    return name[:1] == b"{" and _NAME.fullmatch(name) is not None


def is_immutable(name: bytes) -> bool:
    """Return whether this is the key of a segment, which unlike a home is written only once."""
    return (parsed := parse_segment_key(name)) is not None and parsed[1] is not None


def parse_segment_key(name: bytes) -> tuple[bytes, int | None] | None:
    """Parse a key into its home and its segment number.

    The number is None for a home itself. The result is None for any other key.
    """
    found = _NAME.fullmatch(name) if name[:1] == b"{" else None
    return found and (found[1], None if found[2] is None else int(found[2]))


def homes_prefix(name: bytes) -> bytes:
    """Return the key prefix of the homes of all collections that were segmented at this key."""
    return b"{%b}%b" % (name[:NAME_BYTES_MAX], INFIX)


def key_of_home(home: bytes) -> bytes:
    """Return the key at which a home's collection was segmented, cut to `NAME_BYTES_MAX`."""
    return home[1 : home.rindex(b"}" + INFIX)]


def new_home(name: bytes, rng: Random) -> bytes:
    """Return a random home for the collection at this key, which `is_home_of` recognizes."""
    return _with_checksum(homes_prefix(name) + b"%010x" % rng.getrandbits(40))


def is_home_of(home: bytes, name: bytes) -> bool:
    """Return whether `new_home` made this home for this key.

    A home's value is only a key, so its content cannot tell it from another program's row.
    """
    return home[:-16] == homes_prefix(name) and home == _with_checksum(home[:-6])


def _with_checksum(start: bytes) -> bytes:
    return start + b"%06x" % (crc32(start) & 0xFFFFFF)


def segment_key(home: bytes, number: int) -> bytes:
    return b"%b/%d" % (home, number)

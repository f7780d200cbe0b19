"""The forms of the keys that features store among users' keys.

**Invariant: a bulk operation selects only keys that users named.** Listings, counts, watches, range
deletes, exports and imports all consult `FORMS`, and none has a rule of its own. A feature that
stores a new kind of row must add its form here. `tests/shardkv/test_internal_keys.py` then requires
an example of it, and runs every bulk operation on that example.

A name is proof only under a reserved prefix. Any client may write a key that merely has the form of
a segment or a claim, and that key is as visible, exportable and deletable as any other. Each form
therefore has a `classify` function, which also considers the row's value and TTL.

Replicas use this table when they apply a range delete, so a row must never change once it has been
released. A new form needs a new feature level, below which replicas ignore it.
"""

import re
from collections.abc import Callable, Iterable
from enum import Enum, auto
from typing import Final, NamedTuple

from shardkv.common.limits import KEY_BYTES_MAX
from shardkv.protocol import redis_segments
from shardkv.protocol.files import HIDDEN
from shardkv.protocol.hinted_handoff import ID_BYTES, SIBLING, original_of
from shardkv.protocol.redis_segments import INFIX

CLAIM: Final = b"/lock/"
"""The separator between the lock name and the contender in a claim's key."""
PUBSUB_PREFIX: Final = b"\0\xffpub{"
"""The prefix of the Redis gateway's pub/sub messages and subscriber registrations."""
SWEEPER_KEY: Final = b"\0\xffsweeper"
"""The gateway that creates this key sweeps orphaned segments. It expires when the next is due."""


class RowKind(Enum):
    """What a row turns out to be."""

    USER = auto()
    INTERNAL = auto()
    UNDECIDED = auto()
    """The value or TTL is needed but unknown. For a home, other rows may be needed too."""


class KeyFormat(NamedTuple):
    """One form of key.

    Attributes:
        name: What such rows are called.
        level: The feature level from which replicas apply this row of the table.
        pattern: Matches the whole key.
        namespace: Matches a prefix that asks for these rows explicitly, as their own feature does.
            Listings, counts and watches of such a prefix include them. Range deletes never do.
        classify: Classifies a row by its key, its value and whether it has a TTL. The last two are
            None if they are unknown.
        original: For user data that is stored on behalf of another key, returns that key.
    """

    name: str
    level: int
    pattern: re.Pattern[bytes]
    namespace: re.Pattern[bytes]
    classify: Callable[[bytes, bytes | None, bool | None], RowKind]
    original: Callable[[bytes], bytes | None] | None = None

    def is_named_by(self, prefix: bytes) -> bool:
        """Return whether a listing of this prefix asks for rows of this form."""
        return self.namespace.fullmatch(prefix) is not None


def _always_internal(key: bytes, value: bytes | None, has_ttl: bool | None) -> RowKind:
    return RowKind.INTERNAL


def _never_internal(key: bytes, value: bytes | None, has_ttl: bool | None) -> RowKind:
    return RowKind.USER


def _classify_claim(key: bytes, value: bytes | None, has_ttl: bool | None) -> RowKind:
    if has_ttl is None:
        return RowKind.UNDECIDED
    return RowKind.INTERNAL if has_ttl else RowKind.USER


def _classify_segment(key: bytes, value: bytes | None, has_ttl: bool | None) -> RowKind:
    if value is None:
        return RowKind.UNDECIDED
    return RowKind.INTERNAL if redis_segments.is_segment_value(value) else RowKind.USER


def _classify_home(key: bytes, value: bytes | None, has_ttl: bool | None) -> RowKind:
    """The checksum proves nothing after a rename, and homes of older versions have none.

    The proof is then a head or a segment, which may be in another shard (see `UserLists`).
    """
    if value is None:
        return RowKind.UNDECIDED
    if len(value) > KEY_BYTES_MAX:
        return RowKind.USER
    name = value or redis_segments.key_of_home(key)  # An import writes the value last.
    return RowKind.INTERNAL if redis_segments.is_home_of(key, name) else RowKind.UNDECIDED


def _regex(pattern: bytes) -> re.Pattern[bytes]:
    return re.compile(pattern, re.DOTALL)


def _under(prefix: bytes) -> re.Pattern[bytes]:
    return _regex(re.escape(prefix) + b".*")


_CLAIMS: Final = rb"[^{]*\{[^}]+\}.*" + CLAIM
_HOMES: Final = rb"\{.*\}" + INFIX
_SIBLINGS: Final = rb"[^{]*\{.+" + SIBLING
_IN_HOMES: Final = _regex(_HOMES + rb"[0-9a-f]{0,16}(?:/[0-9]*)?")

FILE_ROW: Final = KeyFormat(
    "file chunks and records", 7, _under(HIDDEN), _under(HIDDEN), _always_internal
)
"""This includes the rows of indexes. They can be gigabytes, so scans seek past `HIDDEN`."""
PUBSUB_ROW: Final = KeyFormat(
    "pub/sub messages and registrations", 7,
    _under(PUBSUB_PREFIX), _under(PUBSUB_PREFIX), _always_internal,
)  # fmt: skip
SWEEPER: Final = KeyFormat(
    "the sweeper's key", 7, _regex(SWEEPER_KEY), _regex(SWEEPER_KEY), _always_internal
)
LOCK_CLAIM: Final = KeyFormat(
    "lock claims", 7,
    _regex(_CLAIMS + b"[0-9a-f]{32}"), _regex(_CLAIMS + b"[0-9a-f]*"), _classify_claim,
)  # fmt: skip
SEGMENT: Final = KeyFormat(
    "segments", 7, _regex(_HOMES + b"[0-9a-f]{16}/[0-9]{1,19}"), _IN_HOMES, _classify_segment
)
HOME: Final = KeyFormat("homes", 7, _regex(_HOMES + b"[0-9a-f]{16}"), _IN_HOMES, _classify_home)
SIBLING_ROW: Final = KeyFormat(
    "siblings", 7, _regex(_SIBLINGS + b"[0-9a-f]{%d}" % (2 * ID_BYTES)),
    _regex(_SIBLINGS + b"[0-9a-f]*"), _never_internal, original_of,
)  # fmt: skip
"""A sibling is a value that a user wrote, so it is listed and exported. See `is_deleted_with`."""

FORMS: Final = (FILE_ROW, PUBSUB_ROW, SWEEPER, LOCK_CLAIM, SEGMENT, HOME, SIBLING_ROW)
"""Every form. A key has the first one that matches it."""

RESERVED: Final = (HIDDEN, PUBSUB_PREFIX, SWEEPER_KEY)
"""The prefixes under which a key is internal by its name alone."""
_OPEN_BRACE: Final = ord("{")
_INFIXES: Final = (CLAIM, INFIX, SIBLING)
_HAS_INFIX: Final = _regex(b"|".join(_INFIXES)).search


def are_ordinary(keys: Iterable[bytes]) -> bool:
    """Return True only if no key has a form. This is much cheaper than `form_of` for each key."""
    text = b"".join(keys)
    infixes = (*RESERVED, *_INFIXES) if _OPEN_BRACE in text else RESERVED
    return not any(infix in text for infix in infixes)


def form_of(key: bytes) -> KeyFormat | None:
    """Return a key's form, or None for an ordinary key."""
    if (_OPEN_BRACE in key and _HAS_INFIX(key)) or key.startswith(RESERVED):
        for form in FORMS:
            if form.pattern.fullmatch(key):
                return form
    return None


def verdict_on(
    key: bytes, value: bytes | None, has_ttl: bool | None = None, *, prefix: bytes = b""
) -> RowKind:
    """Classify a row. Rows whose namespace `prefix` names are reported as a user's."""
    form = form_of(key)
    if form is None or form.is_named_by(prefix):
        return RowKind.USER
    return form.classify(key, value, has_ttl)


def names_a_namespace(prefix: bytes) -> bool:
    """Return whether a listing of this prefix includes rows that others omit."""
    return any(form.is_named_by(prefix) for form in FORMS)


def is_specific(prefix: bytes) -> bool:
    """Return whether a range delete with this prefix takes every sibling in its range.

    The siblings of `cart/7` start with `{`, so ranges such as "from `zone` on" contain them by
    accident. The prefix `{cart/`, in contrast, is the way to delete them.
    """
    return prefix not in (b"", b"{")


def is_deleted_with(key: bytes, prefix: bytes, is_selected: Callable[[bytes], bool]) -> bool:
    """Return whether a range delete takes a user's key that is in its range.

    Args:
        prefix: The longest prefix of all keys in the range.
        is_selected: Returns whether another key is in the range.
    """
    form = form_of(key)
    if form is None or form.original is None or is_specific(prefix):
        return True
    original = form.original(key)
    return original is None or is_selected(original)

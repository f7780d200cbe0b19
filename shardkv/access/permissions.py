"""Permissions on keys. This module is on the hot path and performs no I/O.

A permission covers the keys that start with its prefix. Some keys are stored on behalf of another
name, such as a lock or a list, and are authorized as that name:

===========================  ======================================================================
Key                          Covered by a prefix of
===========================  ======================================================================
`{web/7}name`                the key itself, or `web/7name`, which is the key without its braces
`{web/jobs}/lock/...`        the key itself, or `web/jobs`; likewise for `/list/` and `/copy/`.
                             So `web/` does not cover the lock, list or siblings named `web`
`{{web/7}queue}/list/...`    the same, or `{web/7}queue`, since a list name may have a hash tag
`00 ff pub{web/news}...`     `web/news`, the Redis gateway channel that this message belongs to
a row of an index            the whole indexed prefix, since entries reveal its keys and values
other `HIDDEN...`            only the permission for all keys, since it is part of a file
===========================  ======================================================================

A permission on an exact key covers that key, and the lock, list and siblings that have its name.
"""

import re
from collections.abc import Callable
from typing import Final, NamedTuple

from shardkv.protocol.files import HIDDEN
from shardkv.protocol.hinted_handoff import SIBLING, sibling_prefix
from shardkv.protocol.indexes import CATALOG, prefix_of, row_head, start_of
from shardkv.protocol.internal_keys import CLAIM, PUBSUB_PREFIX
from shardkv.protocol.redis_segments import INFIX

ALL: Final = b""
"""The prefix that matches every key."""
_SPECIAL_PREFIXES: Final = (HIDDEN, PUBSUB_PREFIX)
_DERIVED_KEY_SUFFIXES: Final = (CLAIM, INFIX, SIBLING)
"""The suffixes that follow the hash tag in keys stored on behalf of the name in that tag."""
_TAGS_MAX: Final = 2
"""Maximum nesting of hash tags. Data stored on behalf of the key `{a}` is under `{{a}}`."""
_BRACE: Final = re.compile(rb"[{}]")
_STAMP_DIGITS: Final = b"0123456789abcdef"
"""The digits of the stamp that follows the channel name in the key of a message."""


class KeyPermissions(NamedTuple):
    """The key prefixes and the exact keys that a user may read and write."""

    name: str
    reads: tuple[bytes, ...]
    """The readable prefixes. They include `writes`, since versions and conditions reveal a key."""
    writes: tuple[bytes, ...]
    read_keys: tuple[bytes, ...] = ()
    write_keys: tuple[bytes, ...] = ()

    def may_read(self, key: bytes) -> bool:
        if key in self.read_keys:
            return True
        return _covers(self.reads, key, whole=True) or _is_channel_prefix(self.reads, key)

    def may_write(self, key: bytes) -> bool:
        return _covers(self.writes, key, whole=True) or key in self.write_keys

    def may_list(self, prefix: bytes) -> bool:
        """Return whether all keys with this prefix may be read.

        Lists are never filtered: they are either allowed or denied as a whole.
        """
        if (start := start_of(prefix)) is not None:  # The rows of all indexes below `start`.
            return self.may_list(row_head(CATALOG, start))
        if _partly_overlaps(prefix, _SPECIAL_PREFIXES):
            return ALL in self.reads
        return _covers(self.reads, prefix, whole=False) or _is_channel_prefix(self.reads, prefix)

    def may_delete_prefix(self, prefix: bytes) -> bool:
        """Return whether all keys with this prefix may be written."""
        if _partly_overlaps(prefix, _SPECIAL_PREFIXES):
            return ALL in self.writes
        return _covers(self.writes, prefix, whole=False)

    def may_write_hinted(self, key: bytes) -> bool:
        """Return whether a key and its siblings may be written, as a hinted write requires."""
        return self.may_write(key) and self.may_write(sibling_prefix(key) or key)


class RequiredPermission(NamedTuple):
    """A type of permission on a key or prefix, with the verb that describes it in errors."""

    is_granted: Callable[[KeyPermissions, bytes], bool]
    verb: str


READ: Final = RequiredPermission(KeyPermissions.may_read, "read")
WRITE: Final = RequiredPermission(KeyPermissions.may_write, "write")
HINTED_WRITE: Final = RequiredPermission(KeyPermissions.may_write_hinted, "write")
LIST: Final = RequiredPermission(KeyPermissions.may_list, "list keys with prefix")
DELETE_PREFIX: Final = RequiredPermission(
    KeyPermissions.may_delete_prefix, "delete keys with prefix"
)


def derived_prefixes(keys: tuple[bytes, ...]) -> tuple[bytes, ...]:
    """Return the prefixes of the keys that are stored on behalf of these exact keys."""
    return tuple(b"{%b}%b" % (key, suffix) for key in keys for suffix in _DERIVED_KEY_SUFFIXES)


def unrestricted_prefixes(prefixes: tuple[bytes, ...]) -> tuple[bytes, ...]:
    """Return the prefixes that cover every key starting with them, for a fast-path check."""
    return tuple(
        prefix
        for prefix in prefixes
        if prefix == ALL
        or not (prefix.startswith(_SPECIAL_PREFIXES) or _partly_overlaps(prefix, _SPECIAL_PREFIXES))
    )


def _covers(prefixes: tuple[bytes, ...], key: bytes, *, whole: bool) -> bool:
    """Return whether `prefixes` cover a key.

    Args:
        whole: If false, `key` is a prefix, and all keys that start with it must be covered.
    """
    if key.startswith(HIDDEN):
        indexed = prefix_of(key)
        if indexed is None or _partly_overlaps(indexed, _SPECIAL_PREFIXES):
            return ALL in prefixes
        return _covers(prefixes, indexed, whole=False)
    if key.startswith(PUBSUB_PREFIX):
        text = _channel_and_stamp(key)
        name = text[: text.rfind(b"}")] if b"}" in text else text
        return _covers_name(prefixes, name, whole=whole)
    if _covers_name(prefixes, key, whole=whole):
        return True
    owner = _list_name(key)
    return owner is not None and _covers_name(prefixes, owner, whole=True)


def _channel_and_stamp(key: bytes) -> bytes:
    # The key format is defined in `shardkv/redis/data/pubsub_messages.py`.
    return key[len(PUBSUB_PREFIX) :].removeprefix(b"\0")


def _is_channel_prefix(prefixes: tuple[bytes, ...], key: bytes) -> bool:
    """Return whether `key` is a prefix of the messages of covered channels, such as `{t1}:`.

    The text after its last brace is not a stamp, so no message of the channel `{t1` has this
    prefix. This does not grant write permission, because subscribers of `{t1` would receive such a
    write.
    """
    if not key.startswith(PUBSUB_PREFIX):
        return False
    text = _channel_and_stamp(key)
    is_stamp = not text.rpartition(b"}")[2].strip(_STAMP_DIGITS)
    return not is_stamp and _covers_name(prefixes, text, whole=False)


def _list_name(key: bytes) -> bytes | None:
    """Return the list name in `{name}/list/...`, which may contain balanced braces.

    The text after `/list/` is ignored, so all keys that start with `key` have the same name.
    """
    if not key.startswith(b"{"):
        return None
    depth = 0
    for brace in _BRACE.finditer(key):
        depth += 1 if brace[0] == b"{" else -1
        if not depth:
            return key[1 : brace.start()] if key.startswith(INFIX, brace.end()) else None
    return None


def _covers_name(prefixes: tuple[bytes, ...], key: bytes, *, whole: bool) -> bool:
    """Return whether `prefixes` cover a name, with or without its leading hash tag's braces."""
    for _ in range(_TAGS_MAX):
        if key.startswith(prefixes):
            return True
        # An unclosed tag keeps its brace, because keys with this prefix may have no tag at all.
        tag, end, rest = key[1:].partition(b"}")
        if not end or not key.startswith(b"{"):
            return False
        is_derived = rest.startswith(_DERIVED_KEY_SUFFIXES) or (
            not whole and _partly_overlaps(rest, _DERIVED_KEY_SUFFIXES)
        )
        key = tag if is_derived else tag + rest
    return key.startswith(prefixes)


def _partly_overlaps(prefix: bytes, others: tuple[bytes, ...]) -> bool:
    """Return whether some, but not all, keys with this prefix start with one of `others`."""
    return any(other != prefix and other.startswith(prefix) for other in others)

"""Which keys somebody may read and write (pure, and on the way of each operation).

A right covers the keys that begin with its prefix. Some keys are kept for another name, and are
judged as that name:

===========================  ======================================================================
key                          covered by a prefix of
===========================  ======================================================================
`{web/7}name`                itself, or `web/7name`: the key without its braces
`{web/jobs}/lock/...`        itself, or `web/jobs`. The same for `/list/` and `/copy/`. So `web/`
                             does not cover what is kept for the lock, the list or the key `web`
`{{web/7}queue}/list/...`    the same, or `{web/7}queue`: the name of a list may have a tag itself
`00 ff pub{web/news}...`     `web/news`: it is a message in this channel of the Redis gateway
`HIDDEN...`                  nothing but the right to all keys: it is a piece of somebody's file
===========================  ======================================================================
"""

import re
from collections.abc import Callable
from typing import Final, NamedTuple

from shardkv.protocol.files import HIDDEN
from shardkv.protocol.hinted_handoff import sibling_prefix

ALL: Final = b""
"""The prefix of every key."""
CHANNELS: Final = b"\0\xffpub{"
"""What stands before the channel in the key of a message."""
_APART: Final = (HIDDEN, CHANNELS)
_LIST: Final = b"/list/"
_KEPT_FOR: Final = (b"/lock/", _LIST, b"/copy/")
"""What follows the tag in keys that are kept for the name in it."""
_TAGS_MAX: Final = 2
"""What is kept for the key `{a}` lies at `{{a}}`."""
_BRACE: Final = re.compile(rb"[{}]")
_STAMP_DIGITS: Final = b"0123456789abcdef"
"""What follows the channel in the key of a message."""


class KeyPermissions(NamedTuple):
    """Prefixes of the keys that a user may touch."""

    name: str
    reads: tuple[bytes, ...]
    """Those of `writes`, too: versions and conditions tell of a key anyway."""
    writes: tuple[bytes, ...]

    def may_read(self, key: bytes) -> bool:
        return _covers(self.reads, key, whole=True) or _begins_channels(self.reads, key)

    def may_write(self, key: bytes) -> bool:
        return _covers(self.writes, key, whole=True)

    def may_list(self, prefix: bytes) -> bool:
        """Whether all keys with this prefix may be read. Nothing is filtered out of a list: it is
        given as a whole, or refused."""
        if _may_become(prefix, _APART):
            return ALL in self.reads
        return _covers(self.reads, prefix, whole=False) or _begins_channels(self.reads, prefix)

    def may_keep(self, key: bytes) -> bool:
        """Whether a key may be written, and its copies: a kept write may become one."""
        return self.may_write(key) and self.may_write(sibling_prefix(key) or key)


class RequiredPermission(NamedTuple):
    """A right to a key, or to a prefix."""

    may: Callable[[KeyPermissions, bytes], bool]
    what: str


READ: Final = RequiredPermission(KeyPermissions.may_read, "read")
WRITE: Final = RequiredPermission(KeyPermissions.may_write, "write")
KEEP: Final = RequiredPermission(KeyPermissions.may_keep, "write")
LIST: Final = RequiredPermission(KeyPermissions.may_list, "list keys with prefix")


def unrestricted_prefixes(prefixes: tuple[bytes, ...]) -> tuple[bytes, ...]:
    """Those that cover every key which begins with them: for most keys one look is enough."""
    return tuple(
        prefix
        for prefix in prefixes
        if prefix == ALL or not (prefix.startswith(_APART) or _may_become(prefix, _APART))
    )


def _covers(prefixes: tuple[bytes, ...], key: bytes, *, whole: bool) -> bool:
    """Args:
    whole: Else it is the beginning of keys, and all of them are meant.
    """
    if key.startswith(HIDDEN):
        return ALL in prefixes
    if key.startswith(CHANNELS):
        text = _channel_and_stamp(key)
        name = text[: text.rfind(b"}")] if b"}" in text else text
        return _covers_name(prefixes, name, whole=whole)
    if _covers_name(prefixes, key, whole=whole):
        return True
    owner = _list_of(key)
    return owner is not None and _covers_name(prefixes, owner, whole=True)


def _channel_and_stamp(key: bytes) -> bytes:
    return key[len(CHANNELS) :].removeprefix(
        b"\0"
    )  # as `shardkv/redis/data/pubsub_messages.py` has it


def _begins_channels(prefixes: tuple[bytes, ...], key: bytes) -> bool:
    """Whether this is the beginning of the messages of covered channels, such as `{t1}:`. What
    follows its last brace is no stamp, so no message of the channel `{t1` begins so.

    It gives no right to write: subscribers of `{t1` would hear that."""
    if not key.startswith(CHANNELS):
        return False
    text = _channel_and_stamp(key)
    is_stamp = not text.rpartition(b"}")[2].strip(_STAMP_DIGITS)
    return not is_stamp and _covers_name(prefixes, text, whole=False)


def _list_of(key: bytes) -> bytes | None:
    """The name in `{name}/list/...`, where it may have pairs of braces. What follows `/list/` does
    not matter, so all keys that begin with this one have the same."""
    if not key.startswith(b"{"):
        return None
    depth = 0
    for brace in _BRACE.finditer(key):
        depth += 1 if brace[0] == b"{" else -1
        if not depth:
            return key[1 : brace.start()] if key.startswith(_LIST, brace.end()) else None
    return None


def _covers_name(prefixes: tuple[bytes, ...], key: bytes, *, whole: bool) -> bool:
    """As it is, or without the braces at its beginning."""
    for _ in range(_TAGS_MAX):
        if key.startswith(prefixes):
            return True
        # A tag that has no end yet keeps its brace: keys below it may have no tag at all.
        tag, end, rest = key[1:].partition(b"}")
        if not end or not key.startswith(b"{"):
            return False
        is_kept = rest.startswith(_KEPT_FOR) or (not whole and _may_become(rest, _KEPT_FOR))
        key = tag if is_kept else tag + rest
    return key.startswith(prefixes)


def _may_become(beginning: bytes, others: tuple[bytes, ...]) -> bool:
    """Whether some keys with this beginning have one of the others, and some do not."""
    return any(other != beginning and other.startswith(beginning) for other in others)

"""Result types of watches and locks."""

from typing import NamedTuple

from shardkv.common.types import KeyVersion


class Change(NamedTuple):
    """A watch event: the latest state of a key that changed.

    Attributes:
        key: The key.
        value: The new value, or None if the key was deleted or has expired.
        version: The new version, or 0 if the key no longer exists.
    """

    key: bytes
    value: bytes | None
    version: KeyVersion


class Holder(NamedTuple):
    """The current holder of a lock.

    Attributes:
        value: The value that the holder passed to `Store.lock`.
        token: The holder's fencing token.
    """

    value: bytes
    token: int

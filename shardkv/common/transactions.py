"""Transaction types: checks, the `Add` operation and the result.

The other writes are `Put`, `Append` and `Delete` from `shardkv/common/types.py`. See
`docs/transactions.md` for usage.
"""

from collections.abc import Mapping
from datetime import timedelta
from typing import NamedTuple

from shardkv.common.types import KEEP, BatchOperation, Keep


class Version(NamedTuple):
    """A transaction check that the key has the given version.

    Attributes:
        key: The key to check.
        version: The required version. Use 0 to require that the key does not exist, or None to
            require that it exists with any version.
    """

    key: bytes | str
    version: int | None = None


class Value(NamedTuple):
    """A transaction check that the key has the given value.

    Attributes:
        key: The key to check.
        value: The required value.
    """

    key: bytes | str
    value: bytes | str


class AtLeast(NamedTuple):
    """A transaction check that the key's value is an integer of at least `number`.

    Attributes:
        key: The key to check. A missing key counts as 0.
        number: The minimum value.
    """

    key: bytes | str
    number: int


class Range(NamedTuple):
    """A transaction check that a range holds exactly the given keys, at the given versions.

    A key that has the form of an internal row, such as a lock's claim, counts only if it is given.

    Attributes:
        prefix: The prefix of the keys in the range.
        versions: The version of every key in the range, as from `snapshot` or `list`. If None, the
            range must be empty.
        start: The lowest key in the range.
        end: The range has only keys below this one.
    """

    prefix: bytes | str = b""
    versions: Mapping[bytes, int] | Mapping[str, int] | None = None
    start: bytes | str | None = None
    end: bytes | str | None = None


class Add(NamedTuple):
    """A transaction write that adds to an integer stored as decimal text.

    Attributes:
        key: The key to change. A missing key counts as 0.
        number: The amount to add, which may be negative.
        if_version: Fail unless the key has this version. 0 means that it must not exist.
        ttl: The key's new TTL, in seconds or as a `timedelta`. By default the key keeps its TTL.
            None removes it.
    """

    key: bytes | str
    number: int = 1
    if_version: int | None = None
    ttl: float | timedelta | Keep | None = KEEP


TxnCheck = Version | Value | AtLeast | Range
TxnWrite = BatchOperation | Add


class TxnResult(NamedTuple):
    """The result of a transaction, with one element per write in the order of the writes."""

    versions: tuple[int, ...]
    """The new version of each written key, or 0 for a `Delete`."""
    numbers: tuple[int | None, ...]
    """The resulting sum for each `Add`, or None for any other write."""

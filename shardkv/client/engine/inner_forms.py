"""Keeps the stored forms of files and Redis collections from being used as values.

Such a form may refer to chunks or segments in other keys. A copy of it would share them with the
original, and be lost together with it.
"""

from typing import Final

from shardkv.common.types import Row
from shardkv.errors import InvalidArgument, IsAFile, IsARedisCollection
from shardkv.protocol.files import HEAD, is_head
from shardkv.protocol.redis_segments import MARK

INNER_FORMS: Final = (HEAD, MARK)
"""The prefixes of the values that only shardkv's own components may read and write."""


class InnerForm(bytes):
    """A value that may have such a prefix, because its writer keeps the other rows consistent."""


def allow_collection(value: bytes) -> bytes:
    """Return a value that may be written even if it is a row of a Redis collection."""
    return InnerForm(value) if value.startswith(MARK) else value


def check_writable(given: object, value: bytes) -> None:
    """Raise `InvalidArgument` if a caller has given an inner form. `value` is its encoding."""
    if value.startswith(INNER_FORMS) and not isinstance(given, InnerForm):
        what, tool = (
            ("file", "kv.files") if value.startswith(HEAD) else ("Redis collection", "COPY")
        )
        raise InvalidArgument(
            f"this value is the internal form of a {what} and cannot be written directly; copy "
            f"the {what} with {tool}"
        )


def check_readable(key: bytes | str, value: bytes | None) -> None:
    """Raise `IsAFile` or `IsARedisCollection` if a stored value is an inner form."""
    if value is not None and value.startswith(INNER_FORMS):
        name = key.encode() if isinstance(key, str) else bytes(key)
        raise IsAFile(name) if value.startswith(HEAD) else IsARedisCollection(name)


def value_row(key: bytes | str, row: Row) -> Row:
    """Return a row that `check_readable` accepts."""
    if (value := row[0]) is not None and value.startswith(INNER_FORMS):  # This saves a call.
        check_readable(key, value)
    return row


def reject_file_head(key: bytes, row: Row) -> Row:
    """Return a row unless it holds a file. A Redis collection is accepted."""
    if is_head(row.value):
        raise IsAFile(key)
    return row

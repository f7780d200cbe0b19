"""Exceptions that a view raises when its codec fails. The codec's exception is their cause."""

from typing import Final

from shardkv.errors import InvalidArgument, ShardKVError
from shardkv.util.text import one_line, quoted

REASON_CHARACTERS_MAX: Final = 200


class EncodeError(InvalidArgument):
    """The view's codec cannot encode a value, or the result exceeds 1 MiB. It was not written.

    Attributes:
        key: The key of the value, including the view's prefix.
    """

    def __init__(self, key: bytes, cause: Exception) -> None:
        super().__init__(
            f"cannot encode the value for key {quoted(key)} ({_reason(cause)}); convert the value "
            "or use another codec"
        )
        self.key = key


class DecodeError(ShardKVError):
    """The view's codec cannot decode a stored value. The value is unchanged.

    Attributes:
        key: The key of the value, including the view's prefix.
    """

    def __init__(self, key: bytes, cause: Exception) -> None:
        super().__init__(
            f"cannot decode the value of key {quoted(key)} ({_reason(cause)}); use the codec that "
            "wrote it, or overwrite or delete the key"
        )
        self.key = key


def _reason(cause: Exception) -> str:
    return one_line(f"{type(cause).__name__}: {cause}", REASON_CHARACTERS_MAX)

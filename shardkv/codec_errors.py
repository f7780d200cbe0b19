"""Exceptions that a view raises when its codec fails. The codec's exception is their cause."""

from typing import Final

from shardkv.errors import InvalidArgument, ShardKVError
from shardkv.util.text import one_line, quoted

REASON_CHARACTERS_MAX: Final = 200


class Changed(ValueError):
    """A value would not be read back as it is. The message omits values, which may be secret.

    Attributes:
        path: The names and positions that lead to the difference.
    """

    def __init__(self, reason: str) -> None:
        self.reason = reason
        self.path: list[object] = []

    def __str__(self) -> str:
        where = quoted(".".join(map(str, self.path))) if self.path else "it"
        return f"{where} {self.reason}"


class EncodeError(InvalidArgument):
    """A value cannot be encoded, would not read back equal, or exceeds 1 MiB. It was not written.

    Attributes:
        key: The key of the value, including the view's prefix.
    """

    def __init__(self, key: bytes, cause: Exception) -> None:
        super().__init__(f"cannot encode the value for key {quoted(key)}: {_reason(cause)}")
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
    name = "" if type(cause) is Changed else f"{type(cause).__name__}: "
    return one_line(f"{name}{cause}", REASON_CHARACTERS_MAX)

"""Field validators, and declarative decoders for messages that are not on the hot path.

    array(TransactionId, shard_id, session_id, uint("seq", 1))        decodes [3, 7, 5]

Invalid data raises `BadCommand`, which names the field. Puts, gets and transactions use
the hand-written decoders of `write_codec.py` instead.
"""

from collections.abc import Callable
from enum import IntEnum
from operator import call
from typing import Any, Final

from raft.types import GroupId
from shardctrler.types import ConfigNumber, ShardId
from shardkv.common.limits import INTEGER_MAX, SLOTS
from shardkv.common.types import SessionId, TransferId
from shardkv.errors import BadCommand
from shardkv.protocol.commands import TOKEN_BYTES, IdempotencyKey, check_key

GID_MAX: Final = 2**31 - 1
"""The highest valid group ID."""
_NAME_CHARACTERS_MAX: Final = 300


def integer(what: str, value: Any, lo: int = 0, hi: int = INTEGER_MAX) -> int:
    """Return `value` if it is an integer in `[lo, hi]`, inclusive. Booleans are rejected."""
    if type(value) is not int or not lo <= value <= hi:
        raise BadCommand(f"{what} must be an integer from {lo} to {hi}, got {value!r:.32}")
    return value


def octets(what: str, value: Any, length_max: int = INTEGER_MAX) -> bytes:
    if type(value) is not bytes:
        raise BadCommand(f"{what} must be bytes, got {type(value).__name__}")
    if len(value) > length_max:
        raise BadCommand(f"{what} is {len(value)} bytes; the limit is {length_max}")
    return value


def text(what: str, value: Any, length_max: int = _NAME_CHARACTERS_MAX) -> str:
    if type(value) is not str or len(value) > length_max:
        raise BadCommand(f"{what} must be a string of at most {length_max} characters")
    return value


def group_id(value: Any) -> GroupId:
    return GroupId(integer("gid", value, 0, GID_MAX))


def shard_id(value: Any) -> ShardId:
    return ShardId(integer("shard", value, 0, SLOTS - 1))


def transfer_id(value: Any) -> TransferId:
    return TransferId(integer("transfer ID", value, 1))


def config_number(value: Any) -> ConfigNumber:
    return ConfigNumber(integer("config number", value, 1))


def session_id(value: Any) -> SessionId:
    return SessionId(integer("session", value, 1))


def decode_key(value: object) -> bytes:
    """Return `value` if it is a valid user key. May also raise `KeyEmpty` or `KeyTooLong`."""
    key = octets("key", value)
    check_key(key)
    return key


def decode_idempotency_key(value: object) -> IdempotencyKey:
    if type(value) is not list or len(value) != 1 or type(value[0]) is not bytes:
        raise BadCommand("an idempotency key must be an array that contains one digest")
    if len(value[0]) != TOKEN_BYTES:
        raise BadCommand(
            f"an idempotency key digest must be {TOKEN_BYTES} bytes, got {len(value[0])}"
        )
    return IdempotencyKey(value[0])


def command_fields(fields: list[Any], what: str, count: int) -> list[Any]:
    """Return the `count` fields that follow a command's format and kind."""
    if len(fields) != 2 + count:
        raise BadCommand(f"{what} must have {count} fields, got {len(fields) - 2}")
    return fields[2:]


# Declarative decoders


def uint(what: str, lo: int = 0, hi: int = INTEGER_MAX) -> Callable[[Any], int]:
    return lambda value: integer(what, value, lo, hi)


def blob(what: str, length_max: int) -> Callable[[Any], bytes]:
    return lambda value: octets(what, value, length_max)


def string(what: str, length_max: int = _NAME_CHARACTERS_MAX) -> Callable[[Any], str]:
    return lambda value: text(what, value, length_max)


def flag(what: str) -> Callable[[Any], bool]:
    def read(value: Any) -> bool:
        if type(value) is not bool:
            raise BadCommand(f"{what} must be a boolean")
        return value

    return read


def member_of[E: IntEnum](kind: type[E], what: str) -> Callable[[Any], E]:
    """Return a decoder for the members of an enum."""
    members = {int(member): member for member in kind}

    def read(value: Any) -> E:
        if type(value) is not int or value not in members:
            raise BadCommand(f"unknown {what} {value!r:.32}")
        return members[value]

    return read


def optional[T](read: Callable[[Any], T]) -> Callable[[Any], T | None]:
    return lambda value: None if value is None else read(value)


def list_of[T](
    what: str, read: Callable[[Any], T], lo: int, hi: int
) -> Callable[[Any], tuple[T, ...]]:
    """Return a decoder for a list of `lo` to `hi` items."""

    def read_all(value: Any) -> tuple[T, ...]:
        if type(value) is not list or not lo <= len(value) <= hi:
            raise BadCommand(f"expected a list of {lo} to {hi} {what}")
        return tuple(map(read, value))

    return read_all


def as_tuple(*fields: Any) -> tuple[Any, ...]:
    return fields


def array[T](
    make: Callable[..., T], *readers: Callable[[Any], Any], rule: Callable[[T], None] | None = None
) -> Callable[[Any], T]:
    """Return a decoder for an array that has one field per reader, in order.

    Args:
        make: Builds the result from the decoded fields.
        rule: Raises `BadCommand` if individually valid fields are inconsistent with each other.
    """
    name = make.__name__ if isinstance(make, type) else "an item"

    def read(row: Any) -> T:
        if type(row) is not list or len(row) != len(readers):
            raise BadCommand(f"{name} must be an array of {len(readers)} fields")
        value = make(*map(call, readers, row, strict=False))
        if rule is not None:
            rule(value)
        return value

    return read

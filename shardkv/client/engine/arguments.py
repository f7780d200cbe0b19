"""What callers give, as operations are made of it. An `object` is checked, not believed."""

import asyncio
import math
from collections.abc import Iterable, Mapping
from typing import Any, Final, TypeVar

from shardkv.client.engine.operation import Pending
from shardkv.client.engine.read_session import ReadSession
from shardkv.errors import InvalidArgument, ShardKVError, TtlOutOfRange, Unavailable
from shardkv.limits import (
    INTEGER_MAX,
    KEY_BYTES_MAX,
    KEY_BYTES_MIN,
    TTL_SECONDS_MAX,
    TTL_SECONDS_MIN,
    VALUE_BYTES_MAX,
)
from shardkv.protocol.commands import (
    KEEP_MS,
    NAME_BYTES_MAX,
    BatchWrite,
    IdempotencyKey,
    Op,
    check_if_version,
    check_key,
    check_value,
)
from shardkv.protocol.files import HEAD, HIDDEN
from shardkv.types import KEEP, Version

Key = TypeVar("Key", bound=bytes | str)
T = TypeVar("T")

_STRINGS: Final = (str, bytes, bytearray, memoryview)


def write(
    future: "asyncio.Future[Any]",
    op: Op,
    key: object,
    value: object,
    if_version: object,
    once: object,
    marks: ReadSession | None,
) -> Pending:
    """A write that was not sent yet. Raises InvalidArgument."""
    expected = None if if_version is None else version(if_version)
    key_bytes = octets(key, "key")
    value_bytes = value if type(value) is bytes else octets(value, "value")
    if not KEY_BYTES_MIN <= len(key_bytes) <= KEY_BYTES_MAX or len(value_bytes) > VALUE_BYTES_MAX:
        check_key(key_bytes)
        check_value(value_bytes)
    if value_bytes.startswith(HEAD):
        raise file_head_error()
    request = None if once is None else idempotency_digest(once)
    name = None if request is None else request.for_key(key_bytes)
    pending = Pending(future, key_bytes, op, value_bytes, expected, name)
    pending.marks = marks
    return pending


def write_with_ttl(
    op: Op, key: object, value: object, ttl: object, if_version: object, once: object
) -> tuple[BatchWrite, IdempotencyKey | None]:
    """Return a write with a TTL, and its idempotency key. Raises InvalidArgument."""
    name, content = octets(key, "key"), octets(value, "value")
    if content.startswith(HEAD) and not name.startswith(HIDDEN):  # a file may hold anything
        raise file_head_error()
    one = BatchWrite(op, name, content, version(if_version), ttl_ms(ttl))
    request = idempotency_digest(once)
    return one, None if request is None else request.for_key(name)


def file_head_error() -> ShardKVError:
    """The error for a value that was taken from the key of a file. A second key with it would be a
    second name for the same chunks, and they end with the first one."""
    return InvalidArgument(
        "this value is the internal header of a file and cannot be written directly; copy the "
        "file with kv.files"
    )


def seconds_of(timeout: object, what: str = "timeout") -> float:
    """A timeout as a number. Whether it leaves any time is for the caller to judge
    (`invalid_timeout_error`).

    Args:
        what: The argument's name.
    """
    if isinstance(timeout, int | float):
        return timeout
    raise InvalidArgument(f"{what} must be a number of seconds, not {type(timeout).__name__}")


def invalid_timeout_error(seconds: float, what: str = "timeout") -> ShardKVError:
    """The error for a timeout that is not above 0, or is no number."""
    if math.isnan(seconds):
        return InvalidArgument(f"{what} must be a number of seconds, not NaN")
    return Unavailable(f"{what} of {seconds:g} s leaves no time for the request: nothing was sent")


def check_session(session: object, cluster: bytes) -> ReadSession | None:
    """The session to tell what was shown, checked before anything is sent.

    An object that is no session would only fail when the answer is there: a write that was done
    would be said not to be, and so would all that shared its frame. And the marks of another
    cluster mean nothing here: no replica would ever come to them.
    """
    if session is None:
        return None
    if isinstance(session, ReadSession):
        if session.cluster != cluster:
            raise InvalidArgument(
                "this session belongs to another cluster; create a new one with session()"
            )
        return session
    raise InvalidArgument(
        f"session must be a ReadSession, not {type(session).__name__}; create one with "
        "session() or session(token)"
    )


def key_of(key: object) -> bytes:
    """A key within its limits."""
    data = octets(key, "key")
    if not KEY_BYTES_MIN <= len(data) <= KEY_BYTES_MAX:
        check_key(data)
    return data


def collection_items(
    items: Iterable[T], what: str = "keys", example: str = "[key]"
) -> tuple[T, ...]:
    """Return the items of an argument that must be a collection.

    Args:
        what: The argument's name, for the error message.
        example: A valid argument, for the error message.

    Raises:
        InvalidArgument: It is not iterable, or it is a single string, which would be read as one
            item per character.
    """
    if isinstance(items, _STRINGS) or not _is_iterable(items):
        raise InvalidArgument(
            f"{what} must be a collection such as {example}, not a single {type(items).__name__}"
        )
    return tuple(items)


def mapping(given: Mapping[Key, T], what: str, example: str) -> dict[Key, T]:
    """Return a mapping, or an iterable of pairs, as a dict. The arguments are as in
    `collection_items`."""
    if hasattr(given, "keys"):
        return dict(given)
    items: Iterable[Any] = given  # not the keys of a mapping, which compiled code would check for
    pairs: list[Any] = [
        collection_items(pair, f"each item of {what}", "(key, value)")
        for pair in collection_items(items, what, example)
    ]
    if any(len(pair) != 2 for pair in pairs):
        raise InvalidArgument(f"{what} must be a mapping such as {example}, or a list of pairs")
    return dict(pairs)


def _is_iterable(given: object) -> bool:
    return isinstance(given, Iterable) or hasattr(given, "__getitem__")


def idempotency_key_of(idempotency_key: object, once: object) -> IdempotencyKey | None:
    """Validate a call's `idempotency_key`. `once`, its older name, must be None."""
    if once is not None:
        raise InvalidArgument(
            "idempotency_key and once are two names for one argument; pass only idempotency_key"
        )
    return idempotency_digest(idempotency_key, "idempotency_key")


def idempotency_digest(once: object, what: str = "once") -> IdempotencyKey | None:
    """The name of a request as it travels: a digest."""
    if once is None or isinstance(once, IdempotencyKey):
        return once
    name = octets(once, what)
    if not 1 <= len(name) <= NAME_BYTES_MAX:
        raise InvalidArgument(f"{what} must be 1 to {NAME_BYTES_MAX} bytes, not {len(name)}")
    return IdempotencyKey.named(name)


def octets(value: object, what: str) -> bytes:
    """Bytes as they are; text as UTF-8."""
    if type(value) is bytes:
        return value
    if isinstance(value, str):
        try:
            return value.encode()
        except UnicodeEncodeError:
            raise InvalidArgument(
                f"{what} cannot be encoded as UTF-8 because it is not valid Unicode"
            ) from None
    if isinstance(value, bytes | bytearray | memoryview):
        return bytes(value)
    raise InvalidArgument(f"{what} must be bytes or str, not {type(value).__name__}")


def version(given: object) -> Version | None:
    """`if_version`, as a version."""
    if given is None:
        return None
    if type(given) is int:
        check_if_version(given)
        return Version(given)
    raise InvalidArgument(
        f"if_version must be an integer from 0 to {INTEGER_MAX}, not {type(given).__name__}"
    )


def ttl_ms(seconds: object) -> int | None:
    """The ttl of a write as it travels. Raises InvalidArgument."""
    if seconds is None:
        return None
    return KEEP_MS if seconds is KEEP else new_ttl_ms(seconds)


def new_ttl_ms(seconds: object) -> int:
    """How long a key lives from now on. Raises InvalidArgument."""
    if type(seconds) not in (int, float):
        kind = type(seconds).__name__
        raise InvalidArgument(f"ttl must be a number of seconds, not {kind}")
    assert isinstance(seconds, int | float)
    if not TTL_SECONDS_MIN <= seconds <= TTL_SECONDS_MAX:  # nor NaN
        raise TtlOutOfRange(seconds)
    return round(seconds * 1000)

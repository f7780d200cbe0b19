"""What a client and a replica of the controller tell each other: the bodies of the `ctrl.*` calls.

The answer to every call is `[format, status, payload]`. If the status is not OK, it tells the
client whether the request may have been done, and perhaps where to ask next.
"""

from enum import IntEnum
from typing import Final, NamedTuple

import msgpack

from shardctrler.codec import BadConfig, fields, integer
from shardctrler.types import ConfigNumber

QUERY: Final = "ctrl.query"
"""Read a configuration, linearizably. `Query` -> a view."""
WATCH: Final = "ctrl.watch"
"""Wait until there is a newer view than the client's, or for a while. `Watch` -> a view."""
WATCH_CHANGES: Final = "ctrl.news"
"""As `WATCH`, but the answer is empty if there is nothing newer. A view names every node, and every
node asks all the time: together they would be sent the square of their number. Older servers do not
know this call, and are asked for `WATCH`."""
CHANGE: Final = "ctrl.change"
"""Carry out a command. A command as `commands.py` encodes it -> an `Answer`."""
ACCESS: Final = "ctrl.access"
"""Read the table of users, linearizably. The version that the client has -> an `Access`, or nothing
if that is the newest. (Each change of it also raises the directory's version, so `WATCH_CHANGES`
tells when to ask.) A server that does not know this call keeps no table."""

FORMAT: Final = 1
NEWEST: Final = -1
WAIT_SECONDS_MAX: Final = 30.0


class Query(NamedTuple):
    """Which configuration is asked for: a number, or `NEWEST`, as is one beyond the newest."""

    number: int


class Watch(NamedTuple):
    """What the client knows already, and how long it would wait for news."""

    number: ConfigNumber
    directory_version: int
    wait_ms: int


class Status(IntEnum):
    """What became of a request. The comments say what the payload is."""

    OK = 0  # what was asked for
    NOT_LEADER = 1  # the leader's address for clients, b"" if unknown. Nothing was done
    UNAVAILABLE = 2  # b"". Nothing was done; perhaps no replica can do it right now
    UNKNOWN = 3  # b"". The request was proposed, and may have been done or may yet be


class Reply(NamedTuple):
    status: Status
    payload: bytes = b""


def encode_query(query: Query) -> bytes:
    return _packed(FORMAT, query.number)


def decode_query(data: bytes) -> Query:
    """Raises: BadConfig."""
    return Query(integer(fields(data, 1)[0], NEWEST))


def encode_watch(watch: Watch) -> bytes:
    return _packed(FORMAT, *watch)


def decode_watch(data: bytes) -> Watch:
    """Raises: BadConfig."""
    number, version, wait_ms = fields(data, 3)
    wait_ms_max = int(WAIT_SECONDS_MAX * 1000)
    return Watch(ConfigNumber(integer(number)), integer(version), integer(wait_ms, 0, wait_ms_max))


def encode_known(version: int) -> bytes:
    return _packed(FORMAT, version)


def decode_known(data: bytes) -> int:
    """The version of the table that a client has. Raises: BadConfig."""
    return integer(fields(data, 1)[0])


def encode_reply(reply: Reply) -> bytes:
    return _packed(FORMAT, int(reply.status), reply.payload)


def decode_reply(data: bytes) -> Reply:
    """Raises: BadConfig."""
    status, payload = fields(data, 2)
    if not isinstance(payload, bytes):
        raise BadConfig("the reply payload must be bytes")
    return Reply(Status(integer(status, 0, max(Status))), payload)


def _packed(*values: object) -> bytes:
    packed = msgpack.packb(list(values))
    assert isinstance(packed, bytes)
    return packed

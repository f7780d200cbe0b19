"""The request and reply bodies of the controller's `ctrl.*` RPCs.

Every reply is `[format, status, payload]`. A status other than OK tells the client whether the
request may have been applied, and may name the replica to try next.
"""

from enum import IntEnum
from typing import Final, NamedTuple

from shardctrler.codec import pack_fields, parse_bytes, parse_int, unpack_fields
from shardctrler.types import ConfigNumber

QUERY: Final = "ctrl.query"
"""Linearizable read of a configuration. Takes its number and returns a view. `NEWEST`, or a
number beyond it, selects the newest.
"""
WATCH: Final = "ctrl.news"
"""Long poll for a view newer than the client's. Takes a `Watch` and returns a view, or an empty
payload if nothing changed.
"""
CHANGE: Final = "ctrl.change"
"""Apply a command. Takes a command encoded by `commands.py` and returns a `CommandResult`."""
ACCESS: Final = "ctrl.access"
"""Linearizable read of the user table. Takes the client's version and returns an `Access`, or an
empty payload if that version is current. Every change to the table also raises the directory
version, so `WATCH` signals when to call this.
"""

NEWEST: Final = -1
WAIT_SECONDS_MAX: Final = 30.0


class Watch(NamedTuple):
    """The versions that the client already has, and how long to wait for a newer view."""

    number: ConfigNumber
    directory_version: int
    wait_ms: int


class Status(IntEnum):
    """The outcome of a request. The comments describe the payload."""

    OK = 0  # the result
    NOT_LEADER = 1  # the leader's client address, or b"" if unknown; not applied
    UNAVAILABLE = 2  # b""; not applied, and other replicas may be unavailable too
    UNKNOWN = 3  # b""; proposed, and may have been applied or may be later


class Reply(NamedTuple):
    status: Status
    payload: bytes = b""


def decode_number(data: bytes, lowest: int) -> int:
    """Decode the request of `QUERY` or `ACCESS`, or raise `BadConfig`."""
    return parse_int(unpack_fields(data, 1)[0], lowest)


def encode_watch(watch: Watch) -> bytes:
    return pack_fields(watch)


def decode_watch(data: bytes) -> Watch:
    """Decode a watch request, or raise `BadConfig`."""
    number, version, wait_ms = unpack_fields(data, 3)
    wait_ms_max = int(WAIT_SECONDS_MAX * 1000)
    return Watch(
        ConfigNumber(parse_int(number)), parse_int(version), parse_int(wait_ms, 0, wait_ms_max)
    )


def encode_reply(reply: Reply) -> bytes:
    return pack_fields(reply)


def decode_reply(data: bytes) -> Reply:
    """Decode a reply, or raise `BadConfig`."""
    status, payload = unpack_fields(data, 2)
    return Reply(Status(parse_int(status, 0, max(Status))), parse_bytes(payload))

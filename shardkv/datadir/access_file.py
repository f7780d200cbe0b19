"""`DIR/access`: the node's persistent copy of the user table.

The file is empty in a new directory, and the node admits only other nodes until it has received the
table. A missing file stands for a table without users, unless the log records that the cluster has
had some (`LogStore.has_users`). In that case, the table was lost.
"""

import logging
import os
import time
import zlib
from pathlib import Path
from typing import Final

from shardctrler.codec import BadConfig, decode_access, encode_access
from shardctrler.types import NO_ACCESS, Access
from shardkv.access.table import OPEN, UserIndex, decode_table
from shardkv.datadir.atomic_file import replace_file
from shardkv.errors import InvalidArgument

log = logging.getLogger("shardkv.access")

FILE: Final = "access"
_CHECKSUM_BYTES: Final = 4


def decode_users(access: Access) -> UserIndex:
    """Decode a user table. Raise `InvalidArgument` if it is damaged or from a newer version."""
    return UserIndex(access.version, decode_table(access.table) if access.version else OPEN)


def read(directory: Path) -> Access | None:
    """Return the stored table, or None if none was received yet or the file is damaged."""
    file = directory / FILE
    try:
        written = file.read_bytes()
    except FileNotFoundError:
        return NO_ACCESS
    except OSError as error:
        log.error(
            "failed to read %s; rejecting clients until the user table is received from the "
            "controller: %s",
            file,
            error,
        )
        return None
    if not written:
        return None
    checksum, payload = written[:_CHECKSUM_BYTES], written[_CHECKSUM_BYTES:]
    try:
        if checksum != _checksum(payload):
            raise BadConfig("wrong checksum")
        access = decode_access(payload)
        decode_users(access)
    except (BadConfig, InvalidArgument) as error:
        log.error(
            "%s is damaged; rejecting clients until the user table is received from the "
            "controller: %s",
            file,
            error,
        )
        return None
    return access


def is_received(directory: Path, *, with_users: bool) -> bool:
    """Return whether a table is stored. If `with_users` is set, it must also have a user."""
    access = read(directory)
    return access is not None and (not with_users or decode_users(access).table.has_users)


def write(directory: Path, access: Access) -> None:
    """Persist the table, which takes two fsyncs.

    If that fails, for example on a full disk, the old file is truncated if possible, so that a
    restart cannot bring back a removed user.
    """
    file, payload = directory / FILE, encode_access(access)
    try:
        replace_file(file, _checksum(payload) + payload, mode=0o600)
    except OSError as error:
        log.error("failed to write %s: %s", file, error)
        try:
            os.truncate(file, 0)
        except OSError as truncate_error:
            log.error(
                "failed to truncate %s, so it still holds the outdated user table: %s",
                file,
                truncate_error,
            )


def age(directory: Path) -> float:
    """Return the seconds since the table was last written or confirmed with `confirm`."""
    try:
        return max(0.0, time.time() - (directory / FILE).stat().st_mtime)
    except OSError:
        return 0.0


def confirm(directory: Path) -> None:
    """Record that the controller has just confirmed the table."""
    try:
        os.utime(directory / FILE)
    except OSError as error:
        log.warning("failed to update the modification time of %s: %s", directory / FILE, error)


def _checksum(payload: bytes) -> bytes:
    return zlib.crc32(payload).to_bytes(_CHECKSUM_BYTES, "big")

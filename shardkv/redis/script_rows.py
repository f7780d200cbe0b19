"""The gateway's side of a script's read set: it reads the rows that the worker requests.

**Invariant.** Every row that the worker receives is in the read set, with the version at which it
was read. The rows are read at different times, so a script may see a state that never existed. No
outcome of such a run may reach the client. A result carries the version checks of the rows that the
run used, and a run that ended without a result is checked against `version_checks`.
"""

from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from typing import Final

from shardkv.common.limits import MIB
from shardkv.common.transactions import Version
from shardkv.errors import ShardKVError
from shardkv.protocol.redis_segments import is_segment_key
from shardkv.redis.data.replies import ErrorReply
from shardkv.redis.data.rows import LISTINGS, ReadRow, is_loaded
from shardkv.redis.row_reader import ROWS_BYTES_MAX
from shardkv.redis.script_frames import RowRequest

GUESSED_BYTES_MAX: Final = 16 * MIB
"""Guessed keys are no longer read once they have added this much to a run."""
GUESSED_AT_ONCE: Final = 128
ROW_BYTES: Final = 200
"""Estimated memory overhead of a row, which bounds the number of empty rows in a run."""

type Read = Callable[[Sequence[bytes], dict[bytes, ReadRow]], Awaitable[None]]
"""Reads store keys into a dictionary."""


class ScriptRows:
    """Adds the rows that one run of scripts requests to `seen`."""

    def __init__(self, seen: dict[bytes, ReadRow], read: Read) -> None:
        self._seen = seen
        self._read = read
        self._bytes = _size(seen.items())
        self._guessed_bytes = 0

    async def load(self, request: RowRequest) -> dict[bytes, ReadRow]:
        """Read and return the needed rows, and those of the guessed rows that can be read.

        Raises:
            ErrorReply: The run exceeds a limit.
            ShardKVError: A needed row could not be read.
        """
        found: dict[bytes, ReadRow] = {}
        await self._read(request.needed, found)
        self._bytes += _size(found.items())
        if self._bytes > ROWS_BYTES_MAX:
            raise ErrorReply(f"ERR transaction too large: it reads {self._bytes} bytes of values")
        self._seen.update(found)
        found.update(await self._read_guessed(request.guessed))
        self._seen.update(found)
        return found

    async def _read_guessed(self, guessed: Iterable[bytes]) -> dict[bytes, ReadRow]:
        names = [
            name
            for name in guessed
            if not name.startswith(LISTINGS) and not is_loaded(self._seen.get(name))
        ]
        found: dict[bytes, ReadRow] = {}
        # A guess may be a key that the user must not read. If the script really needs the key, it
        # requests it again and gets the error then.
        with suppress(ShardKVError, ErrorReply):
            for at in range(0, len(names), GUESSED_AT_ONCE):
                if self._guessed_bytes >= GUESSED_BYTES_MAX:
                    break
                some: dict[bytes, ReadRow] = {}
                await self._read(names[at : at + GUESSED_AT_ONCE], some)
                self._guessed_bytes += _size(some.items())
                found.update(some)
        return found


def version_checks(seen: Mapping[bytes, ReadRow]) -> list[Version]:
    """Return the version checks of all rows in a read set."""
    return [
        Version(name, row.version)
        for name, row in seen.items()
        if row.version is not None and not is_segment_key(name)
    ]


def _size(rows: Iterable[tuple[bytes, ReadRow]]) -> int:
    return sum([ROW_BYTES + len(name) + len(row.data or b"") for name, row in rows])

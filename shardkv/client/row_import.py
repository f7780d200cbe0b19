"""Writes the rows of an export, so that each large Redis collection appears atomically.

**Invariant: an imported head has all of its segments, and shares none with another collection.**
The exported collection may still exist, under any name, and its writers delete segments. The import
therefore stores the segments under a new home. It then follows the protocol of
`shardkv/redis/segment_staging.py`: it creates the home, writes the segments, and commits the head
only if the garbage collector has not touched the home in the meantime.

In an export of version 0.3.0, a head may precede its segments. It is then written first. If the
export has only the head or only the segments, the other part may be in the store or in another
file, so those rows keep their names.
"""

import asyncio
from contextlib import suppress
from typing import TYPE_CHECKING, Final

from shardkv.errors import Unavailable, VersionMismatch
from shardkv.interchange.native import prefixed
from shardkv.interchange.redis_segments import CollectionSurvey, Head, home_of_key, parse_head
from shardkv.types import Put
from shardkv.util.text import quoted

if TYPE_CHECKING:
    from shardkv.client.clerk import Clerk

ID_DIGITS: Final = 16


class _NewHome:
    """The home under which one collection is imported."""

    def __init__(self, key: bytes) -> None:
        self.key = key
        self.version: int | None = None
        self.creating = asyncio.Lock()
        self.writes: list[asyncio.Event] = []
        """The writes that are in flight. Each event is set when its write ends."""
        self.failure: BaseException | None = None


class RowImporter:
    """Writes the rows of one export. Calls may overlap, but must start in the order of the rows.

    Args:
        prefix: The prefix to add to every key.
        survey: The collections in the export. Other keys that look like segments are ordinary rows.
    """

    def __init__(self, store: "Clerk", prefix: bytes, survey: CollectionSurvey) -> None:
        self._store, self._prefix, self._survey = store, prefix, survey
        self._new_homes: dict[bytes, _NewHome] = {}

    async def put(self, key: bytes, value: bytes, ttl: float | None) -> None:
        """Write a row.

        Raises:
            Unavailable: The row is a head whose segments were deleted. The key is unchanged.
            ShardKVError: This write failed or, for a head, that of one of its segments.
        """
        if (home := home_of_key(key)) is not None and self._survey.is_complete(home):
            await self._put_segment(self._new_home(home), key[len(home) :], value)
        elif (head := parse_head(key, value)) is not None and self._survey.is_complete(head.home):
            await self._put_head(self._prefix + key, head, ttl)
        elif self._survey.lacks_head(key):
            with suppress(VersionMismatch):  # The home of a live collection must not be redirected.
                await self._store.put(prefixed(self._prefix, key), value, if_version=0)
        else:
            await self._store.put(prefixed(self._prefix, key), value, ttl=ttl)

    def _new_home(self, old: bytes) -> _NewHome:
        if old not in self._new_homes:
            new_id = b"%0*x" % (ID_DIGITS, self._store.rng.getrandbits(4 * ID_DIGITS))
            self._new_homes[old] = _NewHome(prefixed(self._prefix, old)[:-ID_DIGITS] + new_id)
        return self._new_homes[old]

    async def _put_segment(self, home: _NewHome, suffix: bytes, value: bytes) -> None:
        """Write a segment, or only create the home if `suffix` is empty."""
        home.writes.append(done := asyncio.Event())
        try:
            async with home.creating:
                if home.version is None:  # It names no key until the head is committed.
                    home.version = await self._store.put(home.key, b"")
            if suffix:
                await self._store.put(home.key + suffix, value)
        except BaseException as error:
            home.failure = error
            raise
        finally:
            home.writes.remove(done)
            done.set()

    async def _put_head(self, key: bytes, head: Head, ttl: float | None) -> None:
        # An export that ran during a rename has the segments again, followed by the other head.
        home = self._new_homes.pop(head.home, None) or self._new_home(head.home)
        while home.writes:
            await home.writes[0].wait()
        if home.failure is not None:
            raise home.failure
        writes = [Put(home.key, key, home.version), Put(key, head.encode(key, home.key), None, ttl)]
        async with home.creating:
            with suppress(VersionMismatch):
                home.version = (await self._store.txn((), writes)).versions[0]
                return
        raise Unavailable(
            f"garbage collection deleted segments of the Redis collection {quoted(key)} while they "
            "were being imported"
        )

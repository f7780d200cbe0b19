"""Leases: keys that live as long as the program that wrote them.

A lease is a list of keys and versions in the client; on servers there is nothing but keys with a
ttl. Four times in a ttl the library renews them all, a shard's together, and asks until it is
answered. If the program dies they end by themselves, one by one, within a second or two.

A key is *lost* if it is gone, or has another version than the one that this lease wrote: somebody
deleted it or wrote it, or no renewal came through for a whole ttl.
"""

import asyncio
import logging
import threading
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from types import TracebackType
from typing import TYPE_CHECKING, Final

from raft.host.background import cancel_and_wait, start_background_task
from shardctrler.types import ShardId
from shardkv.client.blocking import LoopCaller, blocking
from shardkv.client.engine.arguments import ttl_ms
from shardkv.errors import (
    Closed,
    Forked,
    IncompatibleCluster,
    InvalidArgument,
    NotAllowed,
    ShardKVError,
    VersionMismatch,
)
from shardkv.limits import PROLONG_KEYS_MAX
from shardkv.types import Version

if TYPE_CHECKING:
    from shardkv.client.clerk import Clerk

log = logging.getLogger("shardkv.leases")

LEASE_SECONDS_MIN: Final = 5.0
LEASE_SECONDS_MAX: Final = 24 * 3600.0
RENEWALS: Final = 4
"""In one ttl."""
LEAVE_SECONDS: Final = 15.0
"""How long the end of a block may take when nobody answers, however long the ttl is."""
LEAVING_MAX: Final = 256
"""Keys that are deleted at a time, however many there are: a clerk takes so many operations."""


def lease_seconds(ttl: object) -> float:
    """The ttl of a lock or a lease. Raises InvalidArgument."""
    seconds = (ttl_ms(ttl) or 0) / 1000
    if not LEASE_SECONDS_MIN <= seconds <= LEASE_SECONDS_MAX:
        raise InvalidArgument(
            f"ttl for a lock or lease must be {LEASE_SECONDS_MIN:g} to {LEASE_SECONDS_MAX:g} "
            f"seconds, not {seconds:g}"
        )
    return seconds


class HeldKeys:
    """Which keys a lease has, and which of them it has lost (pure)."""

    def __init__(self) -> None:
        self.versions: dict[bytes, Version] = {}
        self._writing: dict[bytes, int] = {}  # calls under way that change the key

    def begin(self, key: bytes) -> None:
        """The lease itself is about to write or delete the key."""
        self._writing[key] = self._writing.get(key, 0) + 1

    def end(self, key: bytes) -> None:
        self._writing[key] -= 1
        if not self._writing[key]:
            del self._writing[key]

    def wrote(self, key: bytes, version: Version) -> None:
        """Two calls may write one key at once: the higher version came later."""
        self.versions[key] = max(version, self.versions.get(key, version))

    def lost(self, asked: Mapping[bytes, Version], gone: Iterable[bytes]) -> list[bytes]:
        """Which keys are lost, of those that a renewal did not find as they were `asked` for. One
        that the lease itself has written since, or is writing, is not."""
        found = [
            key for key in gone if self.versions.get(key) == asked[key] and key not in self._writing
        ]
        for key in found:
            del self.versions[key]
        return found

    def renewals(
        self, shard_of: Callable[[bytes], ShardId]
    ) -> dict[tuple[ShardId, int], dict[bytes, Version]]:
        """What to renew together: by shard, and by how many keys one command may name."""
        found: dict[tuple[ShardId, int], dict[bytes, Version]] = {}
        counts: dict[ShardId, int] = {}
        for key, version in self.versions.items():
            shard = shard_of(key)
            count = counts[shard] = counts.get(shard, 0) + 1
            found.setdefault((shard, (count - 1) // PROLONG_KEYS_MAX), {})[key] = version
        return found


class Lease:
    """Keys that live as long as this process does. Made by `lease()`; use it in `async with`.

    Attributes:
        lost: Set when one of the keys was deleted, or written by another client, if the user may
            no longer renew it, or if another cluster has replaced this one.
    """

    def __init__(self, clerk: "Clerk", ttl: float) -> None:
        self.lost = asyncio.Event()
        self._clerk = clerk
        self._ttl = ttl
        self._held = HeldKeys()
        self._renewing: asyncio.Task[None] | None = None
        self._under_way: dict[tuple[ShardId, int], asyncio.Task[None]] = {}
        self._closed = False

    async def __aenter__(self) -> "Lease":
        if self._renewing is not None or self._closed:
            raise InvalidArgument("a lease can be entered only once; create a new one with lease()")
        self._renewing = start_background_task(
            self._renew(), "lease renewal failed; the keys of the lease will expire"
        )
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self.close()

    async def put(
        self, key: bytes | str, value: bytes | str, *, timeout: float | None = None
    ) -> Version:
        """Write a key that ends with the lease. Raises what `put` of the store raises."""
        self._check()
        name = key.encode() if isinstance(key, str) else bytes(key)
        self._held.begin(name)
        try:
            version = await self._clerk.put(key, value, ttl=self._ttl, timeout=timeout)
            self._held.wrote(name, version)
        finally:
            self._held.end(name)
        return version

    async def delete(self, key: bytes | str, *, timeout: float | None = None) -> None:
        """Delete a key before the lease ends. Raises what `delete` of the store raises."""
        self._check()
        name = key.encode() if isinstance(key, str) else bytes(key)
        self._held.begin(name)
        try:
            await self._clerk.delete(key, if_version=None, timeout=timeout)
            self._held.versions.pop(name, None)
        finally:
            self._held.end(name)

    def _check(self) -> None:
        if self._renewing is None or self._closed:
            raise Closed("a lease can be used only inside its `with` block")

    async def close(self) -> None:
        """Renew no more, and delete what is left of the keys. Those that cannot be deleted now end
        by themselves."""
        if self._closed:
            return
        self._closed = True
        await cancel_and_wait(self._renewing, *self._under_way.values())
        left = iter(list(self._held.versions.items()))
        silent: set[ShardId] = set()

        async def leave() -> None:
            for key, version in left:
                shard = self._clerk.shard_of(key)
                if shard not in silent and not await self._end(key, version):
                    silent.add(shard)  # its other keys would take as long, one after the other

        await asyncio.gather(*[leave() for _ in range(min(LEAVING_MAX, len(self._held.versions)))])

    async def _end(self, key: bytes, version: Version) -> bool:
        """Delete a key; returns whether somebody answered."""
        try:
            seconds = min(self._ttl, LEAVE_SECONDS)
            await self._clerk.delete(key, if_version=version, timeout=seconds)
        except VersionMismatch:
            pass  # it ended, or is somebody else's by now
        except ShardKVError as error:
            log.debug("failed to delete key %r, leaving it to expire: %s", key, error)
            return False
        return True

    async def _renew(self) -> None:
        while True:
            await asyncio.sleep(self._ttl / RENEWALS)
            for place, keys in self._held.renewals(self._clerk.shard_of).items():
                under_way = self._under_way.get(place)
                if under_way is None or under_way.done():  # one shard holds up no other
                    work = start_background_task(
                        self._prolong(keys),
                        "lease renewal failed; some keys of the lease may expire",
                    )
                    self._under_way[place] = work

    async def _prolong(self, keys: dict[bytes, Version]) -> None:
        try:
            gone = await self._clerk.prolong(keys, self._ttl)
        except (NotAllowed, IncompatibleCluster) as error:
            # Renewals continue, so the keys survive if the permission is restored in time.
            log.warning("%d keys of a lease cannot be renewed: %s", len(keys), error)
            self.lost.set()
            return
        except ShardKVError as error:
            log.debug("%d keys of a lease were not renewed: %s", len(keys), error)
            return
        if self._held.lost(keys, gone):
            self.lost.set()


class BlockingLease:
    """The same for programs without asyncio. Use it in a `with` statement.

    Attributes:
        lost: As a `Lease`'s, for threads.
    """

    def __init__(self, make: Callable[[], Lease], asking: Callable[[], LoopCaller]) -> None:
        self.lost = threading.Event()
        self._make = make
        self._asking = asking
        self._ask = asking()
        self._lease: Lease | None = None
        self._telling: asyncio.Task[None] | None = None

    def __enter__(self) -> "BlockingLease":
        if self._lease is not None:
            raise InvalidArgument("a lease can be entered only once; create a new one with lease()")
        self._ask = self._asking()  # another one, if this process was forked since
        self._ask(self._begin)
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        try:
            self._ask(self._end)
        except Forked:
            return  # its parent goes on keeping it
        except BaseException:
            with suppress(Closed):
                self._ask(self._end)  # a signal may have struck before the loop had begun
            raise

    put = blocking(Lease.put)
    delete = blocking(Lease.delete)

    @property
    def _own(self) -> Lease:
        if self._lease is None:
            raise Closed("a lease can be used only inside its `with` block")
        return self._lease

    async def _begin(self) -> None:
        self._lease = self._make()
        await self._lease.__aenter__()
        self._telling = start_background_task(
            self._tell(self._lease), "lease monitoring failed; lost keys will not be reported"
        )

    async def _tell(self, lease: Lease) -> None:
        while True:  # whoever clears it, and writes its key again, hears of the next time, too
            await lease.lost.wait()
            lease.lost.clear()
            self.lost.set()

    async def _end(self) -> None:
        if self._telling is not None:
            self._telling.cancel()
        await self._own.close()

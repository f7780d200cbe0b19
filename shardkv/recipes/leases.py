"""Leases: ephemeral keys that exist only while the program that wrote them is alive.

A lease is a client-side list of keys and versions. The servers see only keys with a TTL. The client
renews all keys four times per TTL, batched by shard, and retries until it gets a response. If the
program dies, the keys expire individually, within 1 or 2 seconds of each other.

A key is *lost* if it no longer exists or has a different version than the lease wrote. This happens
if another client deletes or overwrites it, or if no renewal succeeds for a whole TTL.

A client that gets no response cannot tell whether it is cut off, so that its keys expire, or the
group has no quorum, so that they survive. It therefore reports a loss before a key can expire, as
the holder of a lock does (`lock_queue.py`). Unlike that holder, it continues to renew the key.
"""

import asyncio
import logging
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from math import inf
from types import TracebackType
from typing import TYPE_CHECKING, Final

from labrpc.calls import CONTROL
from raft.host.background import cancel_and_wait, start_background_task
from shardctrler.types import ShardId
from shardkv.client.engine.arguments import encode_key, to_ttl_ms
from shardkv.client.engine.priority import prioritized
from shardkv.client.scope import Outside
from shardkv.client.txn.joined import refuse_in_transaction
from shardkv.common.limits import RENEW_KEYS_MAX
from shardkv.common.types import KeyVersion
from shardkv.errors import (
    Closed,
    IncompatibleCluster,
    InvalidArgument,
    PermissionDenied,
    ShardKVError,
    VersionMismatch,
)
from shardkv.recipes.lock_queue import LOST_FRACTION

if TYPE_CHECKING:
    from shardkv.client.stores import RecipeStore

log = logging.getLogger("shardkv.leases")

LEASE_SECONDS_MIN: Final = 5.0
LEASE_SECONDS_MAX: Final = 24 * 3600.0
RENEWALS: Final = 4
"""Minimum number of renewals per TTL, for a lease or a lock."""
CLOCK_CHECK_SECONDS: Final = 1.0
"""Interval at which a holder checks the clock, because timers stop in a suspended machine."""
RELEASE_SECONDS: Final = 15.0
"""Maximum time to wait for a delete on release if the cluster is unresponsive, whatever the TTL."""
CONCURRENT_DELETES_MAX: Final = 256
"""Maximum number of concurrent deletes, which leaves room for the client's other operations."""


def lease_seconds(ttl: object) -> float:
    """Validate the TTL of a lock or lease and return it in seconds, or raise `InvalidArgument`."""
    seconds = (to_ttl_ms(ttl) or 0) / 1000
    if not LEASE_SECONDS_MIN <= seconds <= LEASE_SECONDS_MAX:
        raise InvalidArgument(
            f"ttl for a lock or lease must be {LEASE_SECONDS_MIN:g} to {LEASE_SECONDS_MAX:g} "
            f"seconds, not {seconds:g}"
        )
    return seconds


class HeldKeys:
    """The keys of a lease and their versions. This class performs no I/O."""

    def __init__(self) -> None:
        self.versions: dict[bytes, KeyVersion] = {}
        self.confirmed: dict[bytes, float] = {}
        """When each key's last acknowledged write or renewal was sent."""
        self._writing: dict[bytes, int] = {}  # Number of writes in flight for each key.

    def begin_write(self, key: bytes) -> None:
        """Record that the lease is about to write or delete the key."""
        self._writing[key] = self._writing.get(key, 0) + 1

    def end_write(self, key: bytes) -> None:
        self._writing[key] -= 1
        if not self._writing[key]:
            del self._writing[key]

    def record_write(self, key: bytes, version: KeyVersion, sent: float) -> None:
        """Record a write, keeping the higher version if two writes ran concurrently."""
        if version > self.versions.get(key, 0):
            self.versions[key], self.confirmed[key] = version, sent

    def record_renewal(self, keys: Iterable[bytes], sent: float) -> None:
        """Record that a renewal has restarted the TTLs of these keys."""
        for key in self.confirmed.keys() & keys:
            self.confirmed[key] = max(sent, self.confirmed[key])

    def remove(self, key: bytes, version: KeyVersion) -> None:
        """Stop holding a key, unless the lease has written another version of it."""
        if self.versions.get(key) == version:
            del self.versions[key], self.confirmed[key]

    def remove_lost(
        self, renewed: Mapping[bytes, KeyVersion], gone: Iterable[bytes]
    ) -> list[bytes]:
        """Remove and return the lost keys among those that a renewal reported as `gone`.

        A key is not lost if the lease itself is writing it, or has written it since the renewal was
        sent with the versions in `renewed`.
        """
        found = [
            key
            for key in gone
            if self.versions.get(key) == renewed[key] and key not in self._writing
        ]
        for key in found:
            self.remove(key, renewed[key])
        return found

    def renewals(
        self, shard_of: Callable[[bytes], ShardId]
    ) -> dict[tuple[ShardId, int], dict[bytes, KeyVersion]]:
        """Group the keys by shard into renewal commands of at most `RENEW_KEYS_MAX` keys."""
        found: dict[tuple[ShardId, int], dict[bytes, KeyVersion]] = {}
        counts: dict[ShardId, int] = {}
        for key, version in self.versions.items():
            shard = shard_of(key)
            count = counts[shard] = counts.get(shard, 0) + 1
            found.setdefault((shard, (count - 1) // RENEW_KEYS_MAX), {})[key] = version
        return found


class Lease:
    """A set of ephemeral keys that exist only while this process is alive.

    Create it with `Store.lease` and use it in `async with`. The keys are renewed in the background
    and deleted at the end of the block.

    Attributes:
        lost: An `asyncio.Event` that is set if one of the keys was deleted or overwritten by
            another client, or may have expired because no renewal has succeeded for 90% of the TTL.
            It is also set if the user may no longer renew a key, or if the cluster was replaced.
    """

    def __init__(self, store: "RecipeStore", ttl: float) -> None:
        self.lost = asyncio.Event()
        self._report_loss: Callable[[], None] = self.lost.set  # The blocking lease has its own.
        self._store = store
        self._ttl = ttl
        self._held = HeldKeys()
        self._renewing: asyncio.Task[None] | None = None
        self._monitoring: asyncio.Task[None] | None = None
        self._renewals: dict[tuple[ShardId, int], asyncio.Task[None]] = {}
        self._closed = False

    async def __aenter__(self) -> "Lease":
        if self._renewing is not None or self._closed:
            raise InvalidArgument("a lease can be entered only once; create a new one with lease()")
        self._renewing = start_background_task(
            self._renew(), "lease renewal failed; the keys of the lease will expire"
        )
        self._monitoring = start_background_task(
            self._report_overdue(), "lease monitoring failed; expired keys may not be reported"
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
    ) -> KeyVersion:
        """Write a key that is bound to this lease, and return its new version.

        The errors are the same as for `Store.put`.
        """
        self._check_usable()
        name = encode_key(key)
        self._held.begin_write(name)
        try:
            sent = self._store._internals.clock()
            version = await self._store.put(key, value, ttl=self._ttl, timeout=timeout)
            self._held.record_write(name, version, sent)
        finally:
            self._held.end_write(name)
        left = min(timeout or self._ttl, self._ttl) - (self._store._internals.clock() - sent)
        if left > 0:  # Only a renewal tells the servers that the key is a lease.
            await self._renew_ttls({name: version}, left)
        return version

    async def delete(self, key: bytes | str, *, timeout: float | None = None) -> None:
        """Delete a key before the lease ends, if it still has the value that the lease wrote.

        The errors are the same as for `Store.delete`.
        """
        self._check_usable()
        name = encode_key(key)
        if (version := self._held.versions.get(name)) is None:
            return
        self._held.begin_write(name)
        try:
            with suppress(VersionMismatch):  # The key has expired or belongs to another client.
                await self._store.delete(name, if_version=version, timeout=timeout)
            self._held.remove(name, version)
        finally:
            self._held.end_write(name)

    def _check_usable(self) -> None:
        if self._renewing is None or self._closed:
            raise Closed("a lease can be used only inside its `with` block")
        refuse_in_transaction(self._store._internals, "a write through a lease")

    async def close(self) -> None:
        """Stop renewing and delete the remaining keys. Keys that cannot be deleted now expire."""
        if self._closed:
            return
        self._closed = True
        await cancel_and_wait(self._renewing, self._monitoring, *self._renewals.values())
        left = iter(list(self._held.versions.items()))
        unresponsive: set[ShardId] = set()

        async def delete_keys() -> None:
            for key, version in left:
                shard = self._store._internals.shard_of(key)
                if shard not in unresponsive and not await self._delete_key(key, version):
                    unresponsive.add(shard)  # Skip its other keys, which would each time out too.

        workers = min(CONCURRENT_DELETES_MAX, len(self._held.versions))
        await asyncio.gather(*[delete_keys() for _ in range(workers)])

    async def _delete_key(self, key: bytes, version: KeyVersion) -> bool:
        """Delete a key, and return whether the cluster responded."""
        try:
            seconds = min(self._ttl, RELEASE_SECONDS)
            with Outside(), prioritized(CONTROL):
                await self._store.delete(key, if_version=version, timeout=seconds)
        except VersionMismatch:
            pass  # The key has expired or was overwritten by another client.
        except ShardKVError as error:
            log.debug("failed to delete key %r, leaving it to expire: %s", key, error)
            return False
        return True

    async def _renew(self) -> None:
        while True:
            await asyncio.sleep(self._ttl / RENEWALS)
            for place, keys in self._held.renewals(self._store._internals.shard_of).items():
                renewal = self._renewals.get(place)
                if renewal is None or renewal.done():  # A slow shard does not delay the others.
                    work = start_background_task(
                        self._renew_ttls(keys, self._ttl),
                        "lease renewal failed; some keys of the lease may expire",
                    )
                    self._renewals[place] = work

    async def _report_overdue(self) -> None:
        """Set `lost` while a key may have expired, even if the program has cleared it since."""
        while True:
            oldest = min(self._held.confirmed.values(), default=inf)
            left = oldest + LOST_FRACTION * self._ttl - self._store._internals.clock()
            if left <= 0:
                self._report_loss()
            await asyncio.sleep(left if 0 < left < CLOCK_CHECK_SECONDS else CLOCK_CHECK_SECONDS)

    async def _renew_ttls(self, keys: dict[bytes, KeyVersion], timeout: float) -> None:
        sent = self._store._internals.clock()
        try:
            gone = await self._store._internals.renew_ttls(keys, timeout)
        except (PermissionDenied, IncompatibleCluster) as error:
            # Renewals continue, so the keys survive if the permission is restored in time.
            log.warning("%d keys of a lease cannot be renewed: %s", len(keys), error)
            self._report_loss()
            return
        except ShardKVError as error:
            log.debug("%d keys of a lease were not renewed: %s", len(keys), error)
            return
        self._held.record_renewal(keys.keys() - gone, sent)
        if self._held.remove_lost(keys, gone):
            self._report_loss()

"""An in-memory store for the model tests of client recipes."""

import asyncio
from collections.abc import AsyncIterator, Iterable, Mapping, Sequence
from random import Random
from types import SimpleNamespace
from typing import Any

from shardkv.client.txn.optimistic import RetryPolicy
from shardkv.common.transactions import TxnResult, Version
from shardkv.common.types import ABSENT, KeyVersion, Row
from shardkv.errors import CheckFailed, OutcomeUnknown, Unavailable, VersionMismatch
from shardkv.group.server.key_expiry import TtlElapsed
from shardkv.group.statemachine.rows import DATA_KEY_BYTES, encode_row
from shardkv.protocol.files import HIDDEN, RECORDS, chunk_key, decode_head
from shardkv.protocol.kv import TtlResult, TtlRow
from shardkv.protocol.lists import ListEntry

PREFIX = b"p" * DATA_KEY_BYTES


class ExpiringRow:
    """A row and its expiry time."""

    def __init__(self, row: Row, ttl: float | None, now: float) -> None:
        self.row, self.ttl = row, ttl
        self.due = None if ttl is None else now + ttl


class Keys:
    """The client methods that files use, and the replica methods that garbage collectors use.

    Args:
        failure_rate: The probability that a call fails. Most failed writes are applied anyway.
    """

    def __init__(self, rng: Random, failure_rate: float) -> None:
        self._internals = self
        self.rng = rng
        self.failure_rate = failure_rate
        self.ttls: dict[bytes, ExpiringRow] = {}
        self.version = 0
        self.config: Any = SimpleNamespace(owner=lambda shard: shard % 2)
        self.loop = asyncio.get_running_loop()

    def retry_policy(self, timeout: float | None) -> RetryPolicy:
        return RetryPolicy(self.loop.time, self.loop.time() + (timeout or 10), self.rng)

    def now(self, key: bytes) -> Row:
        ttl_row = self.ttls.get(key)
        if ttl_row is None:
            return ABSENT
        if ttl_row.due is not None and ttl_row.due <= self.loop.time():
            del self.ttls[key]
            return ABSENT
        return ttl_row.row

    async def on_its_way(self, writes: bool = False) -> bool:
        """Simulate the request's latency, and return whether its reply will be lost."""
        await asyncio.sleep(self.rng.choice((0.001, 0.01, 0.3)))
        if self.rng.random() >= self.failure_rate:
            return False
        if writes and self.rng.random() < 0.7:
            return True
        raise OutcomeUnknown("lost") if writes else Unavailable("nobody is there")

    async def answer(self, lost: bool) -> None:
        await asyncio.sleep(self.rng.choice((0.001, 0.01)))
        if lost:
            raise OutcomeUnknown("lost")

    def write(self, key: bytes, value: bytes, ttl: float | None = None) -> KeyVersion:
        self.version += 1
        self.ttls[key] = ExpiringRow(Row(value, KeyVersion(self.version)), ttl, self.loop.time())
        return KeyVersion(self.version)

    def expect(self, key: bytes, wanted: int | None) -> None:
        now = self.now(key).version
        if wanted is not None and now != wanted:
            raise VersionMismatch(now)

    async def put(
        self,
        key: bytes,
        value: bytes,
        *,
        ttl: float | None = None,
        if_version: int | None = None,
        timeout: float | None = None,
    ) -> KeyVersion:
        lost = await self.on_its_way(writes=True)
        self.expect(key, if_version)
        version = self.write(key, value, ttl)
        await self.answer(lost)
        return version

    async def delete(
        self, key: bytes, *, if_version: int | None = None, timeout: float | None = None
    ) -> None:
        lost = await self.on_its_way(writes=True)
        self.expect(key, if_version)
        self.ttls.pop(key, None)
        await self.answer(lost)

    async def txn(
        self, checks: Sequence[Version], writes: Sequence[Any], *, timeout: float | None
    ) -> TxnResult:
        lost = await self.on_its_way(writes=True)
        for number, (key, version) in enumerate(checks):
            now = self.now(key).version  # type: ignore[arg-type]
            if not now if version is None else now != version:
                raise CheckFailed(number, now)
        for put in writes:
            self.expect(put.key, put.if_version)
        self.expect_one_a_group([key for key, _ in checks], writes)
        done = TxnResult(tuple(self.write(put.key, put.value) for put in writes), (None,))
        await self.answer(lost)
        return done

    def expect_one_a_group(self, checked: Sequence[Any], writes: Iterable[Any]) -> None:
        """Otherwise a backup could contain the head, but chunks from before they became
        permanent."""
        for put in writes:
            head = decode_head(put.value)
            chunks = [chunk_key(head.id, number) for number in range(head.chunks)]
            groups = {key[-1] % 2 for key in checked if key in chunks}
            assert groups == {key[-1] % 2 for key in chunks}

    async def read_row(self, key: bytes, timeout: float | None) -> Row:
        await self.on_its_way()
        row = self.now(key)
        await self.answer(False)
        return row

    read_in_scope = read_row

    async def start_get(self, key: bytes) -> TtlRow:
        return TtlRow(*await self.read_row(key, None), None)

    async def read_stale_row(self, key: bytes, timeout: float | None) -> Row:
        """Read from a replica that may not have the row yet."""
        return ABSENT if self.rng.random() < 0.1 else await self.read_row(key, timeout)

    async def set_ttls(
        self, keys: Mapping[bytes, KeyVersion], ms: int | None, *, timeout: float | None = None
    ) -> Sequence[bytes]:
        lost = await self.on_its_way(writes=True)
        gone = []
        for key, version in keys.items():
            row = self.now(key)
            if not row.version or version not in (0, row.version):
                gone.append(key)
                continue
            ttl_row = self.ttls[key]
            ttl = ttl_row.ttl if ms is None else ms / 1000 or None
            self.ttls[key] = ExpiringRow(row, ttl, self.loop.time())
        await self.answer(lost)
        return gone

    async def shards_of(self, keys: Iterable[bytes], *, timeout: float | None) -> Sequence[int]:
        return [key[-1] % 4 for key in keys]

    async def list(self, prefix: bytes, **_: object) -> AsyncIterator[ListEntry]:
        for key in sorted(self.ttls):
            row = self.now(key)
            if row.version and key.startswith(prefix) and not key.startswith(HIDDEN):
                yield ListEntry(key, row.version, row.value)

    async def get_ttl(self, key: bytes) -> TtlResult:
        await self.on_its_way()
        row = self.now(key)
        due = self.ttls[key].due if row.version else None
        return TtlResult(row.version, None if due is None else int(1000 * (due - self.loop.time())))

    # The replica interface

    def elapsed_ttl(self, shard: int, key: bytes) -> TtlElapsed | None:
        ttl_row = self.ttls[key] if self.now(key).version and key[-1] % 2 == shard else None
        if ttl_row is None or ttl_row.ttl is None or ttl_row.due is None:
            return None
        begun = ttl_row.due - ttl_row.ttl
        return TtlElapsed(int(1000 * ttl_row.ttl), int(1000 * (self.loop.time() - begun)))

    def server(self) -> Any:
        """Return a group with two shards, for the records whose last digit is even and odd."""

        def spans(shards: Sequence[int], after: Sequence[bytes | None], _: bytes) -> list[Any]:
            return [(shards[0], after[0])]

        def span_rows(shard: int, after: bytes | None) -> Iterable[tuple[bytes, bytes]]:
            for key in sorted(self.ttls):
                row = self.now(key)
                is_here = key.startswith(RECORDS) and key[-1] % 2 == shard
                if is_here and row.value is not None and key > (after or b""):
                    yield PREFIX + key, encode_row(row.version, row.value)

        store = SimpleNamespace(reader=SimpleNamespace(range=span_rows))
        return SimpleNamespace(
            rsm=SimpleNamespace(is_leader=True, listen=lambda _: None),
            machine=SimpleNamespace(nshards=2, spans=spans, serves=lambda _: True),
            replica=SimpleNamespace(
                store=store, core=SimpleNamespace(term=self.rng.randrange(1_000))
            ),
            key_expirer=self,
        )

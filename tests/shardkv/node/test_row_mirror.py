"""Check that a row table follows a real state machine through every kind of write."""

import asyncio
from collections import Counter
from itertools import product
from random import Random

import pytest

from raft.ports import Reader, Rows
from shardkv import Add, Delete, Put
from shardkv.client.engine.row_reads import get_rows
from shardkv.common.limits import TRANSACTION_OPERATIONS_MAX
from shardkv.common.types import LOCKED
from shardkv.embedded.shared import row_loader
from shardkv.embedded.shared.row_mirror import RowMirror
from shardkv.embedded.shared.row_table import RECORD_BYTES_MAX, TableReader, TableWriter
from shardkv.embedded.single_node import GROUP, open_node
from shardkv.group.server.group import GroupServer
from shardkv.group.statemachine.rows import generation_prefix
from shardkv.store.async_store import AsyncStore
from tests.support.steady_loop import run_steadily

KEYS = [b"%c/%d" % (prefix, number) for prefix in b"ab" for number in range(4)]


async def read_in_frames(kv: AsyncStore) -> None:
    """Read the keys as a shared client's misses do. The node's own gets send no frame."""
    await get_rows(kv._internals.engine, KEYS, None)


class Checked:
    """A table that is compared with the state machine after each batch."""

    def __init__(self, server: GroupServer, size: int = 16 * 1024) -> None:
        memory = bytearray(size)
        table = self.writer = TableWriter(memory, 1)
        table.renew(0.0)
        self.reader = TableReader(lambda: 0.0, lambda: None)
        self.reader.use(memory)
        self.server = server
        self.seen: Counter[str] = Counter()
        self.wrong: list[str] = []
        self.loads = False
        """Whether the loader makes a whole pass after each batch."""
        server.rsm.row_observer = self.mirror = RowMirror(server, table)
        server.rsm.on_applied = self.on_applied  # Change events are sent from here.

    def on_applied(self, rows: Rows, index: int) -> None:
        self.compare(rows, index)
        if self.loads:
            asyncio.get_running_loop().call_soon(self.load, index)

    def load(self, index: int) -> None:
        self.mirror._loader._start_pass()
        while not self.mirror._loader._has_ended:
            self.mirror._loader._load_page()
        self.compare(self.server.replica.store.reader, index)

    def compare(self, rows: Reader, index: int) -> None:
        for key in KEYS:
            actual = self.server.machine.get(rows, self.server.routing(key), key)
            cached = self.reader.get(key)
            self.seen["locked"] += actual is LOCKED
            self.seen["hit"] += cached is not None
            if cached not in (None, actual):
                self.wrong.append(f"at {index}, {key} is {actual!r:.60}, not {cached!r:.60}")


async def write(kv: AsyncStore, kind: str, rng: Random) -> None:
    key, other = rng.sample(KEYS, 2)
    value = b"%d" % rng.randrange(1000)
    match kind:
        case "put":
            await kv.put(key, value, idempotency_key=rng.choice([None, rng.randbytes(8)]))
        case "append":
            await kv.append(key, b"0")
        case "delete":
            await kv.delete(key)
        case "put_many":
            await kv.put_many(dict.fromkeys(KEYS, value))
        case "transaction":
            await kv.txn([], [Add(key, 1), Delete(other)])
        case "large transaction":
            filler = [Put(f"c/{number}", "") for number in range(TRANSACTION_OPERATIONS_MAX)]
            await kv.txn([], [Put(key, value), Delete(other), *filler])
        case "prefix":
            await kv.delete_prefix(key[:2])
        case "expiry":
            await kv.put(key, value, ttl=0.01)
            while await kv.get(key) is not None:  # noqa: ASYNC110 - no event reports it
                await asyncio.sleep(0.005)


KINDS = (
    *("put", "append", "delete", "put_many"),
    *("transaction", "large transaction", "prefix", "expiry"),
)


@pytest.mark.parametrize("seed", range(2))
def test_the_table_has_only_rows_that_a_get_would_return(seed: int) -> None:
    rng = Random(seed)

    async def main() -> None:
        async with open_node(None, shards=2, timeout=60) as node:
            kv, table = node.store, Checked(node.assembly.groups[GROUP].server, 256 * 1024)
            table.loads = seed % 2 == 1
            for kind in ("put_many", *rng.sample(KINDS, len(KINDS)), *rng.choices(KINDS[:5], k=8)):
                for _ in range(20):  # A large transaction finishes in the background.
                    await read_in_frames(kv)
                    if None not in map(table.reader.get, KEYS):
                        break
                else:
                    pytest.fail("the table does not fill")
                await write(kv, kind, rng)
                assert not table.wrong, kind
            assert table.seen["locked"]
            assert table.seen["hit"]

    run_steadily(main())


SIZED_WRITES = {
    "put": lambda kv, key, value: kv.put(key, value),
    "put with a TTL": lambda kv, key, value: kv.put(key, value, ttl=1000),
    "append": lambda kv, key, value: kv.append(key, value),
    "put_many": lambda kv, key, value: kv.put_many({key: value, KEYS[-1]: value[:1]}),
    "transaction": lambda kv, key, value: kv.txn([], [Put(each, value) for each in KEYS[:4]]),
}


@pytest.mark.parametrize("kind", SIZED_WRITES)
def test_the_table_follows_a_value_across_the_size_limit_of_a_record(kind: str) -> None:
    async def main() -> None:
        async with open_node(None, shards=2, timeout=60) as node:
            server = node.assembly.groups[GROUP].server
            kv, table = node.store, Checked(server, 16 * RECORD_BYTES_MAX)
            fits, too_large = RECORD_BYTES_MAX - 100, RECORD_BYTES_MAX
            for before, after in product([0, fits, too_large], repeat=2):
                await kv.put(KEYS[0], b"b" * before)
                await read_in_frames(kv)
                assert (table.reader.get(KEYS[0]) is None) == (before == too_large)

                await SIZED_WRITES[kind](kv, KEYS[0], b"a" * after)
                await read_in_frames(kv)

                assert not table.wrong, f"from {before} to {after} bytes"

    run_steadily(main())


def test_a_put_updates_its_key_and_keeps_the_others() -> None:
    async def main() -> None:
        async with open_node(None, shards=1, timeout=60) as node:
            kv, table = node.store, Checked(node.assembly.groups[GROUP].server)
            await read_in_frames(kv)
            version = await kv.put(KEYS[0], "new", ttl=100, idempotency_key="once")
            assert table.reader.get(KEYS[0]) == (b"new", version)
            assert None not in map(table.reader.get, KEYS)
        assert not any(map(table.reader.get, KEYS)), "the replica has stopped"

    run_steadily(main())


def test_written_keys_need_no_miss() -> None:
    async def main() -> None:
        async with open_node(None, shards=2, timeout=60) as node:
            table = Checked(node.assembly.groups[GROUP].server)
            versions = await node.store.put_many(dict.fromkeys(KEYS, b"value"))
            assert {key: table.reader.get(key) for key in KEYS} == {
                key: (b"value", version) for key, version in versions.items()
            }
            await get_rows(node.store._internals.engine, 2 * KEYS, None)
            assert table.mirror._loader._pages == row_loader.PAGES_PER_MISS * len(KEYS), "unspent"
            assert table.mirror._loader._timer is None

    run_steadily(main())


@pytest.mark.parametrize(("size", "fits"), [(256 * 1024, True), (8 * 1024, False)])
def test_misses_load_older_rows_again_only_if_all_fit(size: int, fits: bool, monkeypatch) -> None:
    monkeypatch.setattr(row_loader, "PAGE_ROWS", 50)
    keys = [b"old/%d" % number for number in range(300)]

    async def main() -> None:
        async with open_node(None, shards=2, timeout=60) as node:
            await node.store.put_many(dict.fromkeys(keys, b"value"))
            table = Checked(node.assembly.groups[GROUP].server, size)

            async def rows_after(misses: int) -> int:
                await get_rows(node.store._internals.engine, keys[:misses], None)
                while table.mirror._loader._timer is not None:  # noqa: ASYNC110 - it has no event
                    await asyncio.sleep(0)
                return sum(table.reader.get(key) is not None for key in keys)

            assert await rows_after(row_loader.FREE_MISSES) == row_loader.FREE_MISSES
            assert await rows_after(2) > (299 if fits else 50)
            table.writer.clear()
            assert await rows_after(20) == (300 if fits else 20)

    run_steadily(main())


@pytest.mark.parametrize("row_key", [b"c", b"z" * 11 + b"t", generation_prefix(0, 1) + b"z"])
def test_an_unfamiliar_row_empties_the_table(row_key: bytes) -> None:
    async def main() -> None:
        async with open_node(None, shards=1, timeout=60) as node:
            table = Checked(server := node.assembly.groups[GROUP].server)
            await read_in_frames(node.store)
            rows = server.replica.store.overlay()
            rows.put(row_key, b"")
            table.mirror.on_batch(rows)
            assert not any(map(table.reader.get, KEYS))

    run_steadily(main())


def test_loading_gives_way_to_writes(monkeypatch) -> None:
    monkeypatch.setattr(row_loader, "WRITE_PAUSE_SECONDS", 3600)

    async def main() -> None:
        async with open_node(None, shards=2, timeout=60) as node:
            await node.store.put_many(dict.fromkeys(KEYS, b"value"))
            loader = Checked(node.assembly.groups[GROUP].server).mirror._loader
            loop, pauses = asyncio.get_running_loop(), []
            loader._pages = 1
            for is_writing in (True, False):
                if is_writing:
                    await node.store.put("key", "value")
                now = loop.time()
                loader._schedule()
                pauses.append(loader._timer.when() - now)
                loader.pause()

            assert pauses[0] > 1800 > pauses[1]

    run_steadily(main())

"""Tests that exports find the keys with a TTL, so that an import never makes them permanent."""

import asyncio
from collections.abc import AsyncIterator

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from shardkv import aio
from shardkv.common.limits import PAGE_ROWS_MAX
from shardkv.group.server import listing
from shardkv.protocol.list_pages import LIST_ROWS_MAX
from shardkv.protocol.lists import ListEntry, PermanentRow
from shardkv.transfer.row_export import with_ttls
from simulator.cluster import SimCluster


def test_keys_with_a_ttl_are_identified() -> None:
    async def main() -> None:
        async with aio.open(":memory:") as kv:
            await kv.put_many({f"{number:04}": "v" for number in range(1200)})
            for number in range(7, 1200, 100):
                await kv.expire(f"{number:04}", 60)
            rows = [row async for row in with_ttls(kv, kv._internals.list_for_export(b""))]
            found = [row.key for row, ttl in rows if ttl is not None]
            assert found == [b"%04d" % number for number in range(7, 1200, 100)]
            assert len(rows) == 1200

    asyncio.run(main())


@pytest.mark.long
@pytest.mark.parametrize(("ttl", "rows"), [(None, LIST_ROWS_MAX), (60, PAGE_ROWS_MAX)])
def test_a_page_is_smaller_only_if_its_rows_need_lookups(ttl, rows, monkeypatch) -> None:
    scan_page, sizes = listing.scan_page, []

    def measured(server, request):
        page = scan_page(server, request)
        sizes.append(len(page.keys))
        return page

    async def main() -> None:
        async with aio.open(":memory:") as kv:
            await kv.put_many({f"{number:04}": "v" for number in range(2500)}, ttl=ttl)
            assert len([row async for row in kv._internals.list_for_export(b"")]) == 2500

    monkeypatch.setattr(listing, "scan_page", measured)
    asyncio.run(main())
    assert max(sizes) == rows


def test_a_key_that_changes_after_it_was_listed_is_not_exported_as_permanent() -> None:
    async def main() -> None:
        async with aio.open(":memory:") as kv:
            await kv.put("gone", "old", ttl=60)
            await kv.put("rewritten", "old", ttl=60)

            async def listed() -> AsyncIterator[ListEntry]:
                async for row in kv._internals.list_for_export(b""):
                    yield row
                await kv.delete("gone")
                await kv.put("rewritten", "new")

            rows = [(row.key, row.value, ttl) async for row, ttl in with_ttls(kv, listed())]
            assert rows == [(b"rewritten", b"new", None)]

    asyncio.run(main())


def test_the_listing_marks_permanent_keys() -> None:
    async def main() -> None:
        cluster = SimCluster(RngStreams("marks"), nodes=3, groups=2, nshards=4)
        await cluster.start()
        clerk, admin = cluster.client()
        await admin.join([cluster.joining(gid) for gid in cluster.gids])
        await clerk.put("plain", "v")
        await clerk.put_many(dict.fromkeys(["expiring", "overwritten", "persisted"], "v"), ttl=60)
        await clerk.put("overwritten", "v")
        await clerk.persist("persisted")
        permanent = [b"overwritten", b"persisted", b"plain"]

        rows = [row async for row in clerk._internals.list_for_export(b"")]
        marked = [row.key for row in rows if isinstance(row, PermanentRow)]
        assert marked == permanent
        exported = [each async for each in with_ttls(clerk, clerk._internals.list_for_export(b""))]
        assert [row for row, _ in exported] == rows
        assert [row.key for row, ttl in exported if ttl is None] == permanent

    run(main(), seed="marks")


def test_permanent_keys_are_exported_without_a_request_each(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def main() -> None:
        async with aio.open(":memory:") as kv:
            await kv.put_many({"a": "1", "b": "2"})
            monkeypatch.delattr(type(kv._internals), "get_ttl")
            assert (
                len([row async for row in with_ttls(kv, kv._internals.list_for_export(b""))]) == 2
            )

    asyncio.run(main())

"""Tests for reads, sessions and listings in the typed gRPC service, on an embedded store."""

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from pathlib import Path
from typing import Any, cast

import pytest

from labrpc.errors import Refused
from labrpc.grpc import kv_pb2 as kv
from shardkv import aio
from shardkv.grpc_api.service import TypedService

SECONDS = 5.0


def run_scenario(tmp_path: Path, scenario: Callable[[TypedService], Awaitable[None]]) -> None:
    async def main() -> None:
        async with aio.open(tmp_path / "store") as clerk:
            await scenario(TypedService(lambda: clerk, lambda: None))  # type: ignore[arg-type, return-value]

    asyncio.run(main())


def test_get_supports_every_consistency_level_and_sessions(tmp_path: Path) -> None:
    async def scenario(service: TypedService) -> None:
        put = await service.put(kv.PutRequest(key=b"k", value=b"v", session=""), SECONDS)
        assert put.version == 1
        assert put.session
        for consistency in (kv.LINEARIZABLE, kv.SPREAD, kv.STALE):
            request = kv.GetRequest(key=b"k", consistency=consistency, session=put.session)
            got = await service.get(request, SECONDS)
            assert (got.found, got.value, got.version) == (True, b"v", 1)
            assert got.session
        plain = await service.get(kv.GetRequest(key=b"k"), SECONDS)
        assert plain.session == "", "a request without a session gets no token"

    run_scenario(tmp_path, scenario)


def test_list_and_count_support_ranges_and_delimiters(tmp_path: Path) -> None:
    async def scenario(service: TypedService) -> None:
        for key in (b"a", b"b/1", b"b/2", b"c", b"d"):
            await service.put(kv.PutRequest(key=key, value=key), SECONDS)
        request = kv.ListRangeRequest(end=b"d", reverse=True, delimiter=b"/", limit=2)
        page = await service.list_range(request, SECONDS)
        assert [(row.key, row.is_prefix) for row in page.rows] == [(b"c", False), (b"b/", True)]
        request.page_token = page.next_page_token
        assert [row.key for row in (await service.list_range(request, SECONDS)).rows] == [b"a"]
        for asked, count in (
            (kv.CountRequest(), 5),
            (kv.CountRequest(prefix=b"b/"), 2),
            (kv.CountRequest(start=b"b/2", end=b"d"), 2),
            (kv.CountRequest(end=b""), 0),
        ):
            assert (await service.count(asked, SECONDS)).count == count

    run_scenario(tmp_path, scenario)


def test_lists_come_in_pages(tmp_path: Path) -> None:
    async def scenario(service: TypedService) -> None:
        keys = [b"key %d" % number for number in range(5)]
        for key in keys:
            await service.put(kv.PutRequest(key=key, value=key), SECONDS)

        first = await service.list(kv.ListRequest(prefix=b"key ", limit=3, values=True), SECONDS)
        assert [(row.key, row.value) for row in first.rows] == [(key, key) for key in keys[:3]]
        rest = await service.list(
            kv.ListRequest(prefix=b"key ", values=True, page_token=first.next_page_token), SECONDS
        )
        assert [row.key for row in rest.rows] == keys[3:]
        assert rest.next_page_token == ""
        after = await service.list(kv.ListRequest(after=b"key 3", limit=10**9), SECONDS)
        assert [row.key for row in after.rows] == keys[4:]
        assert not after.rows[0].HasField("value"), "only keys were requested"

    run_scenario(tmp_path, scenario)


def operation(key: bytes, **write: Any) -> kv.BatchOperation:
    return kv.BatchOperation(key=key, **write)


def test_batch_is_atomic_and_errors_name_the_operation(tmp_path: Path) -> None:
    async def scenario(service: TypedService) -> None:
        asked = [
            operation(b"{t}a", put=b"1", if_version=0),
            operation(b"{t}b", append=b"2"),
            operation(b"{t}a", append=b"3", if_version=1),
            operation(b"{t}c", delete=True),
            operation(b"{t}d", put=b""),
        ]
        done = await service.batch(kv.BatchRequest(operations=asked, session=""), SECONDS)
        assert list(done.versions) == [1, 1, 2, 0, 3]
        got = await service.get(
            kv.GetRequest(key=b"{t}a", session=done.session, consistency=kv.STALE), SECONDS
        )
        assert (got.value, got.version) == (b"13", 2)
        refused = [operation(b"{t}b", put=b"9"), operation(b"{t}a", put=b"9", if_version=1)]
        with pytest.raises(Refused, match="operation 1 of the batch: the key is at") as caught:
            await service.batch(kv.BatchRequest(operations=refused), SECONDS)
        assert caught.value.code == "FAILED_PRECONDITION"
        scattered = [operation(b"%d" % number, put=b"v") for number in range(64)]
        assert (
            len((await service.batch(kv.BatchRequest(operations=scattered), SECONDS)).versions)
            == 64
        )
        named = kv.BatchRequest(operations=scattered, request_id="a name")
        with pytest.raises(
            Refused, match=r"idempotency key must stay within one shard.*\{tag\}"
        ) as caught:
            await service.batch(named, SECONDS)
        assert caught.value.code == "FAILED_PRECONDITION"
        assert (await service.get(kv.GetRequest(key=b"{t}b"), SECONDS)).value == b"2"

    run_scenario(tmp_path, scenario)


def test_transaction_is_atomic_and_reports_failed_check(tmp_path: Path) -> None:
    async def scenario(service: TypedService) -> None:
        assert (await service.add(kv.AddRequest(key=b"stock", number=3), SECONDS)).number == 3
        assert (await service.add(kv.AddRequest(key=b"visits"), SECONDS)).number == 1
        order = kv.TransactRequest(
            checks=[
                kv.Check(key=b"stock", at_least=1),
                kv.Check(key=b"order", version=0),
                kv.Check(key=b"visits", there=True),
                kv.Check(key=b"visits", value=b"1"),
            ],
            writes=[operation(b"stock", add=-1), operation(b"order", put=b"Ada")],
            session="",
        )
        done = await service.transact(order, SECONDS)
        assert (list(done.numbers), len(done.versions)) == ([2, 0], 2)
        with pytest.raises(Refused, match="check 1 of the transaction failed") as caught:
            await service.transact(order, SECONDS)
        assert caught.value.code == "FAILED_PRECONDITION"

        keys = [b"order", b"none", b"stock"]
        rows = (await service.snapshot(kv.SnapshotRequest(keys=keys), SECONDS)).rows
        assert [(row.key, row.value) for row in rows] == [
            (b"order", b"Ada"), (b"none", b""), (b"stock", b"2")
        ]  # fmt: skip
        assert (rows[1].version, rows[1].HasField("value")) == (0, False)

        for wrong in (
            kv.TransactRequest(),
            kv.TransactRequest(checks=[kv.Check(key=b"a")]),
            kv.TransactRequest(writes=[operation(b"a")]),
        ):
            with pytest.raises(Refused) as caught:
                await service.transact(wrong, SECONDS)
            assert caught.value.code == "INVALID_ARGUMENT"
        with pytest.raises(Refused, match="operation 0 of the batch"):
            await service.batch(kv.BatchRequest(operations=[operation(b"a", add=1)]), SECONDS)

    run_scenario(tmp_path, scenario)


def test_watch_splits_large_existing_values_across_messages(tmp_path: Path) -> None:
    """By default, gRPC rejects messages larger than 4 MiB."""

    async def scenario(service: TypedService) -> None:
        keys = [b"%d" % number for number in range(5)]
        for key in keys:
            await service.put(kv.PutRequest(key=key, value=bytes(900_000)), SECONDS)

        sizes = []
        watching = cast(
            AsyncGenerator[kv.WatchReply], service.watch(kv.WatchRequest(existing=True))
        )
        async with aclosing(watching) as replies:
            async for reply in replies:
                if reply.ready:
                    break
                sizes.append(reply.ByteSize())
        assert len(sizes) == len(keys) and max(sizes) < 2**20

    run_scenario(tmp_path, scenario)


def test_watch_splits_backlog_for_slow_client_across_messages(
    tmp_path: Path,
) -> None:
    """The changes pile up while the client reads nothing."""

    async def scenario(service: TypedService) -> None:
        keys = [b"%d" % number for number in range(5)]
        watching = cast(AsyncGenerator[kv.WatchReply], service.watch(kv.WatchRequest()))
        async with aclosing(watching) as replies:
            assert (await anext(replies)).ready
            for key in keys:
                await service.put(kv.PutRequest(key=key, value=bytes(900_000)), SECONDS)

            changed: list[bytes] = []
            while len(changed) < len(keys):
                reply = await anext(replies)
                assert reply.ByteSize() < 2**20
                changed += [change.key for change in reply.changes]
        assert sorted(changed) == keys

    run_scenario(tmp_path, scenario)


def test_retry_with_idempotency_key_is_applied_once(tmp_path: Path) -> None:
    """A client in another language retries like this after DEADLINE_EXCEEDED."""

    async def scenario(service: TypedService) -> None:
        paid = kv.AppendRequest(key=b"log", value=b"paid ", request_id="order-4711")
        for _ in range(3):
            assert (await service.append(paid, SECONDS)).version == 1
        other = kv.AppendRequest(key=b"log", value=b"again ", request_id="order-4711")
        with pytest.raises(Refused, match="a different request") as caught:
            await service.append(other, SECONDS)
        assert caught.value.code == "FAILED_PRECONDITION"
        elsewhere = kv.AppendRequest(key=b"{log}2", value=b"paid ", request_id="order-4711")
        assert (await service.append(elsewhere, SECONDS)).version == 1
        created = kv.PutRequest(key=b"lock", value=b"mine", if_version=0, request_id="c")
        batch = kv.BatchRequest(operations=[operation(b"n", append=b"1")], request_id="b")
        for _ in range(2):
            assert (await service.put(created, SECONDS)).version == 1
            assert list((await service.batch(batch, SECONDS)).versions) == [1]
        gone = kv.DeleteRequest(key=b"lock", if_version=1, request_id="d")
        for _ in range(2):
            await service.delete(gone, SECONDS)
        with pytest.raises(Refused, match="version") as caught:
            await service.delete(kv.DeleteRequest(key=b"log", if_version=9), SECONDS)
        assert caught.value.code == "FAILED_PRECONDITION"
        assert (await service.get(kv.GetRequest(key=b"log"), SECONDS)).value == b"paid "

    run_scenario(tmp_path, scenario)


@pytest.mark.long
@pytest.mark.parametrize(
    ("request_", "why"),
    [
        (kv.GetRequest(key=b"k", consistency=7), "consistency 7"),  # type: ignore[arg-type]
        (kv.GetRequest(key=b"k", max_age_seconds=1.0), "only to stale reads"),
        (kv.GetRequest(key=b"k", consistency=kv.STALE, max_age_seconds=-1.0), "max_age must be"),
        (kv.GetRequest(key=b"k", consistency=kv.STALE, max_age_seconds=float("nan")), "max_age"),
        (kv.GetRequest(key=b"k", session="edited"), "truncated or modified"),
        (kv.PutRequest(key=b"k", value=b"v", session="edited"), "truncated or modified"),
        (kv.PutRequest(key=b"k", value=b"v", request_id=""), "request_id must be 1 to 255 bytes"),
        (kv.AppendRequest(key=b"k", value=b"v", request_id="é" * 128), "not 256"),
        (kv.BatchRequest(), "1 to 128 operations, not 0"),
        (kv.BatchRequest(operations=[operation(b"k", put=b"")] * 129), "not 129"),
        (kv.BatchRequest(operations=[operation(b"k", put=b"v" * 2**19)] * 2), "1048576 bytes"),
        (
            kv.BatchRequest(operations=[operation(b"k")]),
            "operation 0 of the batch: the operation must set",
        ),
        (kv.BatchRequest(operations=[operation(b"k", delete=False)]), "or delete=true"),
        (kv.BatchRequest(operations=[operation(b"", put=b"")]), "operation 0 .* 1 to 4096"),
        (kv.BatchRequest(operations=[operation(b"k", put=b"", if_version=2**63)]), "if_version"),
        (kv.ListRequest(limit=0), "positive integer"),
        (kv.ListRequest(page_token="edited"), "truncated or modified"),
        (kv.ListRequest(prefix=b"p" * 4097), "prefix must be at most"),
        (kv.ListRequest(after=b"p" * 4097), "after must be at most"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_invalid_request_returns_invalid_argument(tmp_path: Path, request_: Any, why: str) -> None:
    async def scenario(service: TypedService) -> None:
        name = type(request_).__name__.removesuffix("Request").lower()
        with pytest.raises(Refused, match=why) as caught:
            await getattr(service, name)(request_, SECONDS)
        assert caught.value.code == "INVALID_ARGUMENT"

    run_scenario(tmp_path, scenario)

"""Tests for `shardkv batch`: which writes are atomic and how per-shard results are reported."""

from collections.abc import Awaitable, Callable, Sequence
from contextlib import nullcontext
from random import Random
from typing import Any, TypeVar

import click
import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from shardkv.cli import transactions
from shardkv.cli.failures import Exit, Failure
from shardkv.cli.transactions import ShardBatch
from shardkv.client.clerk import Clerk
from shardkv.errors import (
    InvalidArgument,
    NotOneShard,
    OutcomeUnknown,
    ShardKVError,
    VersionMismatch,
)
from shardkv.limits import MIB
from shardkv.protocol.files import HEAD
from shardkv.types import Append, BatchOperation, Delete, KeyVersion, Put
from simulator.cluster import SimCluster
from tests.support.fake_store import FakeStore, Fate

T = TypeVar("T")


def carried_out(
    operations: Sequence[BatchOperation],
    *,
    before: Callable[[FakeStore, Clerk], Awaitable[object]] | None = None,
    atomic: bool = False,
) -> tuple[ShardBatch, ...]:
    async def main() -> tuple[ShardBatch, ...]:
        store = FakeStore()
        clerk = Clerk(store, store, rng=Random("batch"))  # type: ignore[arg-type]
        try:
            if before is not None:
                await before(store, clerk)
            return await transactions._send_batches(clerk, operations, atomic=atomic)
        finally:
            await clerk.close()

    return run(main())


def operations(*pairs: str, **options: Any) -> list[BatchOperation]:
    return transactions._operations(
        pairs, options.get("append", ()), options.get("delete", ()), options.get("if_version", {})
    )


def test_operations_are_ordered_puts_appends_deletes_with_conditions() -> None:
    found = operations(
        "a", "1", "b", "2", append=[("c", "3")], delete=["d"], if_version={"b": 4, "d": 0}
    )

    assert found == [Put(b"a", b"1"), Put(b"b", b"2", 4), Append(b"c", b"3"), Delete(b"d", 0)]


@pytest.mark.parametrize(
    ("pairs", "options", "expected"),
    [
        (("a", "1", "b"), {}, "the last key, 'b', has no value"),
        ((), {}, "nothing to do"),
        (
            ("a", "1"),
            {"if_version": {"b": 1}},
            "--if-version 'b' refers to a key that the batch does not write",
        ),
        (("a", "-", "b", "-"), {}, "only one value can be read from standard input"),
    ],
)
def test_invalid_batch_is_a_usage_error(
    pairs: tuple[str, ...], options: dict[str, Any], expected: str
) -> None:
    with pytest.raises(click.UsageError, match=expected):
        operations(*pairs, **options)


def test_keys_of_one_shard_are_one_batch() -> None:
    parts = carried_out(operations("{u}a", "1", "{u}b", "2", delete=["{u}c"]))

    (part,) = parts
    assert part.versions == (1, 2, 0)
    printed = transactions._as_text(parts)
    assert printed.splitlines()[0].endswith(": 3 operations, applied atomically")
    assert "not atomic" not in printed
    assert "put '{u}b'  version 2" in printed
    document = transactions._as_json(parts)
    assert (document["atomic"], document["done"]) == (True, True)
    assert document["shards"][0]["operations"][2] == {"op": "delete", "key": "{u}c", "version": 0}


def test_multi_shard_batch_runs_per_shard_and_reports_failures() -> None:
    async def before(store: FakeStore, clerk: Clerk) -> None:
        await clerk.put("{u}a", "old")

    asked = operations("{u}a", "1", "{u}b", "2", "k", "3", if_version={"{u}b": 7})

    parts = carried_out(asked, before=before)

    refused, done = parts
    assert isinstance(refused.error, VersionMismatch)
    assert done.versions == (1,)
    printed = transactions._as_text(parts).splitlines()
    assert printed[0].startswith(
        "not atomic as a whole: the keys span 2 shards (keys with the same"
    )
    assert printed[1].endswith("2 operations, not applied: '{u}b': the key is absent (version 0)")
    assert "  put '{u}a'" in printed, "a failed write is listed without a version"
    assert printed[-2].endswith("1 operation, applied atomically")
    document = transactions._as_json(parts)
    assert (document["atomic"], document["done"]) == (False, False)
    assert [shard["done"] for shard in document["shards"]] == [False, True]
    with pytest.raises(
        Failure, match=r"1 of 2 shards succeeded and were not rolled back, 1 failed: '\{u\}b'"
    ) as end:
        transactions._raise_if_failed(parts)
    assert (end.value.status, end.value.code) == (Exit.REFUSED, "VersionMismatch")


def test_atomic_multi_shard_batch_is_rejected_before_any_write() -> None:
    with pytest.raises(NotOneShard, match="operation 1 of the batch"):
        carried_out(operations("{u}a", "1", "k", "2"), atomic=True)


def test_unknown_outcome_takes_precedence_and_exits_3() -> None:
    async def before(store: FakeStore, clerk: Clerk) -> None:
        await clerk.put("{u}a", "")
        clerk._operations._timeout = 0.5
        store.fates.extend([Fate.REQUEST_LOST])

    parts = carried_out(operations("{u}a", "1", "{u}b", "2"), before=before)

    assert isinstance(parts[0].error, OutcomeUnknown)
    assert "2 operations, outcome unknown (all or nothing)" in transactions._as_text(parts)
    assert transactions._as_json(parts)["shards"][0]["done"] is None
    with pytest.raises(Failure) as end:
        transactions._raise_if_failed(parts)
    assert end.value.status == Exit.UNKNOWN

    some: list[ShardBatch] = []
    errors: list[ShardKVError] = [VersionMismatch(KeyVersion(1)), OutcomeUnknown("lost")]
    for error in errors:
        some.append(ShardBatch(1, (Put(b"k", b"v"),), error=error))
    with pytest.raises(Failure, match="0 of 2 shards succeeded") as end:
        transactions._raise_if_failed(some)
    assert (end.value.status, end.value.code) == (Exit.UNKNOWN, "OutcomeUnknown")


def puts(count: int, prefix: str = "{u}", size: int = 1) -> list[BatchOperation]:
    return [Put(f"{prefix}{at}".encode(), bytes(size)) for at in range(count)]


SPREAD = puts(130, "k")
LARGE = {
    "every shard fits": (SPREAD, None),
    "count in the only shard": (puts(129), None),
    "count in one shard": (SPREAD + puts(129), None),
    "bytes in one shard": (SPREAD + puts(3, size=MIB // 3), None),
    "failed condition": ([*SPREAD, *puts(128), Put(b"{u}", b"", 7)], VersionMismatch),
    "too many writes to one key": (SPREAD + puts(1) * 513, InvalidArgument),
    "value fills a batch": (SPREAD + puts(1, size=MIB), None),
    "value too long": (SPREAD + puts(1, size=MIB + 1), InvalidArgument),
    "reserved value": ([*SPREAD, Put(b"{u}", HEAD)], InvalidArgument),
}


@pytest.mark.smoke("too many writes to one key", "value too long")
@pytest.mark.slow
@pytest.mark.parametrize("name", LARGE)
def test_large_batch_is_applied_completely_or_not_at_all(name: str) -> None:
    asked, error = LARGE[name]

    async def main() -> None:
        kv, _ = await SimCluster(RngStreams("batch"), nodes=1, groups=2, replicas=1).bootstrap()
        with pytest.raises(InvalidArgument) if name != "reserved value" else nullcontext():
            await transactions._send_batches(kv, asked, atomic=True)
        assert await kv.count("") == 0

        parts = await transactions._send_batches(kv, asked, atomic=False)

        assert all(isinstance(part.error, error or type(None)) for part in parts)
        assert await kv.count("") == (0 if error else len(asked))
        assert transactions._as_json(parts)["atomic"] == (asked is not SPREAD)

    run(main())

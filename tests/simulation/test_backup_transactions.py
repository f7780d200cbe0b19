"""Tests that the fallback for old nodes backs up all or none of a cross-group transaction."""

import asyncio
from collections.abc import Callable

import pytest

from labrpc.sim.loop import run
from labrpc.transport import Address
from shardkv.cluster.backup import staggered
from shardkv.cluster.backup.staggered import TRANSACTION_PAUSE_SECONDS
from shardkv.limits import KIB, VALUE_BYTES_MAX
from shardkv.types import Put
from shardkv.util.backoff import RateLimit
from tests.support.memory_backups import MemorySink
from tests.support.seeds import some
from tests.support.simulated_backups import (
    FallbackBackupCreator,
    keys_in,
    make_cluster,
    take_backups,
)

FAULTS = ("delay", "kill", "pause")


@pytest.mark.release
@pytest.mark.parametrize("seed", some(range(6)))
def test_a_backup_has_all_of_a_transaction_or_none(seed: int) -> None:
    assert take_backups(seed) >= 4


@pytest.mark.release
@pytest.mark.parametrize("seed", range(6))
def test_backup_keeps_transactions_atomic_across_failovers(seed: int) -> None:
    assert take_backups(seed, faults=FAULTS) >= 1


@pytest.mark.slow
@pytest.mark.parametrize("is_fenced", [True, False])
def test_backup_and_large_transaction_do_not_wait_for_each_other(is_fenced: bool) -> None:
    """The backup starts after the first wave is prepared, and so defers the second."""

    async def main() -> None:
        cluster = make_cluster("large")
        await cluster.start()
        clerk, controller = cluster.client()
        await controller.join([cluster.joining(gid) for gid in cluster.gids[:2]])
        transport = cluster.network.transport(Address("operator"))
        taker = FallbackBackupCreator(transport, controller, RateLimit(10**9), lambda _: None)
        values = {b"a": bytes(600 * KIB), b"b": bytes(600 * KIB)}
        async with clerk.lock("job") as held:
            await held.put("warm", "up")
            await asyncio.sleep(3.0)
            servers = [each for gid in cluster.gids[:2] for each in cluster.servers(gid)]
            before = {each: each.machine.parts_prepared for each in servers}
            if is_fenced:
                values = {b"a": bytes(VALUE_BYTES_MAX)}
            writes = [Put(key, value) for key, value in values.items()]
            writing = asyncio.ensure_future(
                (held if is_fenced else clerk).txn([], writes, timeout=60)
            )
            while not any(each.machine.parts_prepared > before[each] for each in servers):  # noqa: ASYNC110
                await asyncio.sleep(0.0001)
            for each in servers:  # This is the effect of the backup's first request.
                each.proposal_filter.pause_transactions(TRANSACTION_PAUSE_SECONDS)

            memory = MemorySink()
            cut = await taker.read_cut(memory, settle_seconds=5.0)

            assert not values.keys() & keys_in(cut, memory).keys()
            await writing
            assert await clerk.get_many(values) == values

    run(main(), seed="large")


def skip_transaction_pause(patch: pytest.MonkeyPatch) -> None:
    """Capture the groups' states without pausing transactions first."""

    async def broken(*_: object) -> list[object]:
        return []

    patch.setattr(staggered, "pause_transactions", broken)


@pytest.mark.release
@pytest.mark.parametrize("shortcut", [skip_transaction_pause])
def test_checker_detects_partial_transaction_in_backup(
    shortcut: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    shortcut(monkeypatch)

    with pytest.raises(AssertionError, match="X7"):
        for seed in range(1, 7):  # Delays widen the gap between the groups' snapshots.
            take_backups(seed, backups=20, faults=("delay",))

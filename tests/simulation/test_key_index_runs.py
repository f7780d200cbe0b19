"""Key indexes in simulated clusters: invariant S13, and lock queues."""

from collections.abc import Callable

import pytest

from raft.host.host import CompactionConfig
from raft.ports import Reader
from shardkv.common.routing import SlotRouting
from shardkv.group.server import locks
from shardkv.group.server.group_machine import GroupStateMachine
from shardkv.group.server.key_index import index as key_index
from shardkv.group.server.key_index.pages import KeyPages
from shardkv.group.server.key_index.scan import KeyScan
from shardkv.protocol.locks import QueueStatus
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster
from simulator.knobs import Knobs
from simulator.scenario import RunFailed, ScenarioConfig, play
from tests.support.simulated_locks import run_scenario

CONFIG = ScenarioConfig(
    seconds=6.0,
    topology="T1",
    faults=("changes", "partition", "loss"),
    knobs=Knobs(compaction=CompactionConfig(log_entries_max=5, keep_entries=0)),
)


@pytest.mark.slow
def test_an_ordinary_run_compares_indexes_with_scans() -> None:
    outcome, _ = play(1, ScenarioConfig(seconds=4.0, topology="T1"))
    assert outcome.probes["key index compared with a scan"] > 10


def ignores_deletes(patch: pytest.MonkeyPatch) -> None:
    update = KeyPages.update
    patch.setattr(KeyPages, "update", lambda pages, key, _: update(pages, key, True))


def ignores_writes_during_a_scan(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(KeyScan, "update", lambda *_: None)


def ignores_migrations(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(key_index, "_SHARD_ROWS_START", b"")


def ignores_snapshots(patch: pytest.MonkeyPatch) -> None:
    original = GroupStateMachine.reload

    def reload(rsm: GroupStateMachine, rows: Reader) -> None:
        on_reset, rsm.on_reset = rsm.on_reset, None
        original(rsm, rows)
        rsm.on_reset = on_reset

    patch.setattr(GroupStateMachine, "reload", reload)


@pytest.mark.release
@pytest.mark.parametrize(
    "inject", [ignores_deletes, ignores_writes_during_a_scan, ignores_migrations, ignores_snapshots]
)
def test_a_stale_index_breaks_s13(
    monkeypatch: pytest.MonkeyPatch, inject: Callable[[pytest.MonkeyPatch], None]
) -> None:
    def breaks_s13(seed: int) -> bool:
        try:
            play(f"index/{seed}", CONFIG)
        except RunFailed as error:
            return error.invariant == "S13"  # A client may notice the bug first.
        return False

    inject(monkeypatch)
    assert any(map(breaks_s13, range(20)))


@pytest.mark.slow
def test_a_busy_queue_is_not_scanned_and_excludes_other_shards(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr("simulator.key_index_checker.RELEASE_PROBABILITY", 0.0)

    async def scenario(cluster: SimCluster, clerks: list[AsyncStore]) -> None:
        clerk, routing = clerks[0], SlotRouting(cluster.nshards)
        status = clerk._internals.queue_status
        first, second = (b"q/{a}/lock/" + digit * 32 for digit in (b"2", b"1"))
        others = [key for n in range(9) if routing(key := b"q/%d" % n) != routing(first)]
        for key in [*others, *others, first, second]:
            await clerk.put(key, "")
        for _ in range(4):
            assert await status(b"q/", second, 1) is QueueStatus.BEHIND
        monkeypatch.delattr(locks, "heads")
        assert await status(b"q/", first, 1) is QueueStatus.FIRST
        assert await status(b"q/", second, 1) is QueueStatus.BEHIND
        await clerk.delete(first)
        assert await status(b"q/", first, 1) is QueueStatus.ABSENT
        assert await status(b"q/", second, 1) is QueueStatus.FIRST

    run_scenario(scenario)

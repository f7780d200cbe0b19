"""Tests for a cluster that is rolled back to disk snapshots while its clients keep running."""

import asyncio

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from raft.disk.memory import MemoryDisk
from raft.disk.overlay import Overlay
from raft.host.sessions import SequenceCheck, SessionTable, digest
from shardkv.client.engine.deliveries import Delivery
from shardkv.common.limits import SESSION_WINDOW
from simulator.cluster import SimCluster
from simulator.scenario import RunFailed, ScenarioConfig, play

CALM = ScenarioConfig(seconds=1.0, faults=("rollback",))


def test_old_and_new_clients_stay_apart_after_a_rollback():
    outcome, _ = play(8, CALM)

    assert outcome.probes["commit SEQUENCE_STALE"], "no session number was assigned twice"
    assert outcome.acknowledged and not outcome.unknown


@pytest.mark.long
@pytest.mark.parametrize("seed", range(1, 9))
def test_rollback_among_other_faults(seed):
    play(seed, ScenarioConfig(seconds=4.0, also=("rollback",)))


def test_clients_that_number_from_one_get_each_others_results(monkeypatch):
    monkeypatch.setattr("shardkv.client.engine.operations.draw_first_seq", lambda rng: 1)

    with pytest.raises(RunFailed, match=r"C13|X\d"):
        for seed in range(1, 11):
            play(seed, CALM)


def test_operators_who_share_a_controller_session_both_succeed():
    async def main():
        cluster = SimCluster(RngStreams(1), nodes=3, groups=2)
        cluster.draws_first_seqs = True
        await cluster.bootstrap()

        async def restart(step):
            for node in cluster.nodes.values():
                node.crash()
            await asyncio.sleep(5)
            result = step()
            for node in cluster.nodes.values():
                await node.start()
            return result

        (_, old), (_, new) = cluster.client(), cluster.client()
        roll_back = await restart(cluster.snapshot)
        await old.set_auto_grow(False)
        await restart(roll_back)

        before = (await new.newest()).directory
        for client in (new, old, new, old):
            await client.set_auto_grow(False)
            assert (await client.newest()).directory != before
            await client.set_auto_grow(True)

    run(main())


def test_resumed_hinted_write_is_accepted_by_a_session_that_has_seen_no_command():
    async def main():
        table, rows = SessionTable(b"s"), Overlay(MemoryDisk())
        number, seq = table.open(rows), 2**20
        delivery = Delivery(asyncio.get_running_loop().create_future(), b"key", b"value", None)

        delivery.resume(number, seq, now=0.0)

        floor = delivery.session.floor
        assert table.check(rows, number, seq, floor, digest(b"put")) is SequenceCheck.FRESH
        assert floor == seq - SESSION_WINDOW + 1, "it must not acknowledge its neighbors"

    run(main())

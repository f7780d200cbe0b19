"""Tests that no key stays locked for long when a client dies after any step of a transaction."""

import asyncio

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from raft.types import GroupId
from shardctrler.types import CONTROLLER, ShardId
from shardkv.common.routing import SlotRouting
from shardkv.common.transactions import Add
from shardkv.common.types import Put
from shardkv.errors import OutcomeUnknown, Unavailable
from shardkv.group.server import abandoned_transactions
from simulator.cluster import SimCluster

ONE, TWO, THREE = GroupId(1), GroupId(2), GroupId(3)


def abandon_after(step: str, *, leaders_die: bool = False) -> tuple[bool, float]:
    """Cut off the client of a two-group transaction when `step` is first applied.

    Return whether the transaction committed, and how long its keys were unreadable.
    """

    async def main() -> tuple[bool, float]:
        cluster = SimCluster(RngStreams(f"settling {step}"), nodes=3, groups=2)
        await cluster.start()
        clerk, admin = cluster.client()
        dead, _ = cluster.client()
        (_, gone) = cluster.client_addresses
        await admin.join([cluster.joining(gid) for gid in cluster.gids])
        keys = [b"key %d" % number for number in range(20)]
        await clerk.batch([Put(key, "1") for key in keys])
        await asyncio.sleep(2.0)  # until its outcome record is discarded
        loop = asyncio.get_running_loop()
        stopped = loop.create_future()

        def cut(reached: str) -> None:
            if reached == step and not stopped.done():
                cluster.network.isolate(gone, cluster.nodes)
                stopped.set_result(loop.time())

        cluster.oracle.transactions.on_step = cut
        asking = asyncio.ensure_future(dead.txn([], [Add(key, 1) for key in keys], timeout=1.0))
        await stopped
        if leaders_die:
            for gid in (ONE, TWO):
                leader = cluster.leader(gid)
                if leader is not None:
                    leader.kill()
                    await leader.start()
        values = {await clerk.get(key, timeout=30.0) for key in keys}
        took = loop.time() - stopped.result()
        (outcome,) = await asyncio.gather(asking, return_exceptions=True)
        assert isinstance(outcome, OutcomeUnknown | Unavailable) or step == "finish", outcome
        await asyncio.sleep(10.0)
        for gid in cluster.gids:
            for machine in cluster.machines(gid):
                assert not list(machine.prepared_parts())
                assert not list(machine.commit_records())
        cluster.observer.finish()
        assert len(values) == 1, values
        return values == {b"2"}, took

    return run(main(), seed=step)


@pytest.mark.long
@pytest.mark.parametrize(("step", "done"), [("prepare", False), ("commit", True)])
def test_leaders_resolve_transaction_of_dead_client(step: str, done: bool) -> None:
    was_done, seconds = abandon_after(step)

    assert was_done is done
    assert 1.0 < seconds < 4.0


@pytest.mark.long
@pytest.mark.parametrize(("step", "done"), [("prepare", False), ("commit", True)])
def test_new_leaders_resolve_transaction_of_dead_client(step: str, done: bool) -> None:
    was_done, seconds = abandon_after(step, leaders_die=True)

    assert was_done is done
    assert seconds < 8.0


def test_leader_reports_keys_blocked_by_unavailable_coordinator() -> None:
    """The keys are unlocked again once the home shard (coordinator) is back."""

    async def main() -> None:
        cluster = SimCluster(RngStreams("a silent home"), nodes=6, groups=2, nshards=4)
        clerk, _ = await cluster.bootstrap()
        keys = [b"key %d" % number for number in range(20)]
        await clerk.batch([Put(key, "1") for key in keys])
        await asyncio.sleep(2.0)
        config = clerk._internals.config
        assert config is not None
        home = config.owner(ShardId(3))
        (other,) = [gid for gid in cluster.gids if gid != home]
        away = {member.node for member in cluster.voters(other)}
        down = [node for node in cluster.nodes.values() if node.name not in away]
        stopped: list[str] = []

        def stop(step: str) -> None:
            if step == "prepare" and not stopped:
                stopped.append(step)
                for node in down:
                    node.kill()

        cluster.oracle.transactions.on_step = stop
        with pytest.raises((OutcomeUnknown, Unavailable)):
            await clerk.txn([], [Add(key, 1) for key in keys], timeout=1.0)
        await asyncio.sleep(10.0)
        leader = cluster.leader(other)
        assert leader is not None
        assert leader.assembly is not None
        (said, *_) = leader.assembly.groups[other].resolver.problems()
        assert "cannot read or write 'key " in said
        assert "its coordinator, shard 3, is not responding" in said

        for node in down:
            await node.start()
        assert {await clerk.get(key, timeout=30.0) for key in keys} in ({b"1"}, {b"2"})
        await asyncio.sleep(10.0)
        assert leader.assembly.groups[other].resolver.problems() == ()
        cluster.observer.finish()

    run(main(), seed="a silent home")


@pytest.mark.long
def test_unavailable_coordinator_does_not_block_other_resolutions(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """Transactions whose coordinator is down must not starve the resolution of others.

    The leader has a single resolution slot here, so they would otherwise occupy it.
    """
    monkeypatch.setattr(abandoned_transactions, "CONCURRENCY_MAX", 1)

    async def main() -> None:
        first, second, third = (["n1", "n2", "n3"], ["n4", "n5", "n6"], ["n7", "n8", "n9"])
        placement = {CONTROLLER: first, ONE: first, TWO: second, THREE: third}
        cluster = SimCluster(RngStreams("places"), nodes=9, placement=placement, nshards=3)
        await cluster.start()
        clerk, admin = cluster.client()
        dead, _ = cluster.client()
        (_, gone) = cluster.client_addresses
        await admin.join([cluster.joining(gid) for gid in cluster.gids])
        routing = SlotRouting(3)
        keys = {routing(key): key for key in map(b"%d".__mod__, range(100))}
        others = {routing(key): key for key in map(b"%d".__mod__, range(100, 200))}
        for key in (*keys.values(), *others.values()):
            await clerk.put(key, "1")
        await clerk.txn([], [Add(key, 0) for key in others.values()])  # raises all to level 3
        await asyncio.sleep(10.0)
        config = clerk._internals.config
        assert config is not None
        homes = [ShardId(1), ShardId(2)]  # the prepared participants are in shard 0
        silent = next(shard for shard in homes if config.owner(shard) != ONE)
        (alive,) = [shard for shard in homes if shard != silent]
        to_stop = [cluster.nodes[name] for name in placement[config.owner(silent)]]
        steps: list[str] = []

        def stop(step: str) -> None:
            steps.append(step)
            if steps == ["prepare"]:
                for node in to_stop:
                    node.kill()
            elif steps == ["prepare", "prepare"]:
                cluster.network.isolate(gone, cluster.nodes)

        cluster.oracle.transactions.on_step = stop
        for client, home, known in ((clerk, silent, keys), (dead, alive, others)):
            with pytest.raises((OutcomeUnknown, Unavailable)):
                await client.txn([], [Add(known[ShardId(0)], 1), Add(known[home], 1)], timeout=1.0)

        assert await clerk.get(others[ShardId(0)], timeout=20.0) == b"1"

        for node in to_stop:
            await node.start()
        both = {await clerk.get(keys[shard], timeout=30.0) for shard in (ShardId(0), silent)}
        assert both in ({b"1"}, {b"2"})
        cluster.observer.finish()

    run(main(), seed="places")


@pytest.mark.long
def test_coordinator_forgets_finished_transaction_of_dead_client() -> None:
    """The client finished every participant, but died before reporting that to the home shard."""
    was_done, seconds = abandon_after("finish")

    assert was_done
    assert seconds < 4.0

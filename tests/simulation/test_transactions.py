"""Tests for atomic, exactly-once transactions under simulated faults and with older nodes."""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import Any

import pytest

from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import Unhandled, run
from raft.ports import Rows
from raft.types import GroupId
from shardkv.common.transactions import Add
from shardkv.common.types import Answer, Code, Put
from shardkv.errors import Unavailable
from shardkv.group.statemachine import transactions, two_phase_commit
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.protocol.commands import Commit, Participant
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster
from simulator.observer import InvariantBroken
from simulator.serializability import Step, find_anomaly
from tests.support.older_nodes import run_as_older
from tests.support.simulated_transactions import (
    ONE,
    transferred,
)


@pytest.mark.long
@pytest.mark.parametrize("seeds", [range(1), *[range(at, at + 8) for at in range(1, 65, 8)]])
def test_transfers_are_strictly_serializable_under_faults(seeds: Sequence[int]) -> None:
    """X1 to X3, X8: each transfer applies atomically, at most once, between call and reply."""
    seen: dict[str, int] = {}
    for seed in seeds:
        for what, times in transferred(seed).items():
            seen[what] = seen.get(what, 0) + times

    wanted = ("transaction over groups", "transaction CHECK_FAILED")
    assert [what for what in wanted if not seen.get(what)] == [], seen
    assert seen["done"] > 50 * len(seeds)


# Injected bugs that the checkers must detect


def half_of_it(patch: pytest.MonkeyPatch) -> None:
    """Drop the writes of the last shard."""
    transact = transactions.transact

    def broken(self: StoreMachine, parts: tuple[Participant, ...], rows: Rows) -> Answer:
        if len(parts) < 2:
            return transact(self, parts, rows)
        last = parts[-1]._replace(writes=())
        answer = transact(self, (*parts[:-1], last), rows)
        missing = sum(3 if hasattr(write, "number") else 1 for write in parts[-1].writes)
        return (
            answer._replace(details=answer.details + (1,) * missing) if not answer.code else answer
        )

    patch.setattr(transactions, "transact", broken)


def checks_are_taken_for_true(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(transactions, "failed_check", lambda machine, parts, rows: None)


def sessions_forget(patch: pytest.MonkeyPatch) -> None:
    """Apply retries again instead of deduplicating them."""
    commit = two_phase_commit.commit

    def broken(self: StoreMachine, home: Any, command: Commit, rows: Rows) -> Answer:
        answer = commit(self, home, command, rows)
        again = answer.code is Code.OK and command.seq % 10 == 0
        return transactions.transact(self, command.parts, rows) if again else answer

    patch.setattr(two_phase_commit, "commit", broken)


@pytest.mark.long
@pytest.mark.parametrize("shortcut", [half_of_it, checks_are_taken_for_true, sessions_forget])
def test_checker_detects_injected_transaction_bug(
    shortcut: Callable[[pytest.MonkeyPatch], None], monkeypatch: pytest.MonkeyPatch
) -> None:
    shortcut(monkeypatch)

    with pytest.raises((InvariantBroken, Unhandled), match="X1"):
        transferred(0)


A, B = b"a", b"b"


@pytest.mark.parametrize(
    ("steps", "lists", "says"),
    [
        pytest.param(
            [Step("1", 0, 1, (A, B)), Step("2", 0, 1, (A, B))], {A: ["1", "2"], B: ["1", "2"]}, "",
            id="one after the other",
        ),
        pytest.param(
            [Step("1", 0, 1, (A, B)), Step("2", 0, 1, (A, B))], {A: ["1", "2"], B: ["2", "1"]},
            "dependency cycle", id="each before the other",
        ),
        pytest.param(
            [Step("1", 0, 1, (A, B)), Step("2", 0, 1, (A, B))], {A: ["1", "2"], B: ["1"]},
            "2 committed but is missing", id="half of one",
        ),
        pytest.param([Step("1", 0, 1, (A,))], {A: ["1", "1"]}, "duplicate element",
            id="done twice"),
        pytest.param(
            [Step("1", 0, 1, (A,)), Step("2", 2, 3, (A,))], {A: ["2", "1"]}, "dependency cycle",
            id="what ended before the other began comes after it",
        ),
        pytest.param(
            [Step("1", 0, 1, (A, B)), Step("r", 0, 1, (), ((A, 1), (B, 0)))], {A: ["1"], B: ["1"]},
            "dependency cycle", id="a reader saw half of it",
        ),
        pytest.param([Step("1", 0, appended=(A,))], {A: []}, "", id="unknown, and not done"),
        pytest.param(
            [Step("1", 0, appended=(A, B))], {A: ["1"], B: []}, "missing",
            id="unknown, and half done",
        ),
    ],
)  # fmt: skip
def test_checker_detects_non_serializable_history(
    steps: Sequence[Step], lists: Mapping[bytes, Sequence[str]], says: str
) -> None:
    found = find_anomaly(steps, lists)

    assert says in found if says else found == ""


# Older nodes, and keys in several groups


def run_scenario[T](
    scenario: Callable[[SimCluster, AsyncStore], Awaitable[T]],
    *,
    groups: int = 1,
    before_join: Callable[[SimCluster], None] = lambda _: None,
) -> T:
    async def main() -> T:
        cluster = SimCluster(RngStreams("transactions"), nodes=3, groups=groups)
        await cluster.start()
        before_join(cluster)
        clerk, _ = await cluster.join_all()
        await clerk.put("warm", "")
        result = await scenario(cluster, clerk)
        cluster.observer.finish()
        return result

    return run(main(), seed="transactions")


@pytest.mark.parametrize("leads", [False, True], ids=["a follower", "the leader"])
def test_an_older_node_holds_transactions_back_until_its_upgrade(leads: bool) -> None:
    upgrades: dict[str, Callable[[], None]] = {}

    def downgrade(cluster: SimCluster) -> None:
        leader = cluster.leader(ONE)
        assert leader is not None
        old = leader if leads else next(n for n in cluster.nodes.values() if n is not leader)
        upgrades[old.name] = run_as_older(old, 1)

    async def scenario(cluster: SimCluster, clerk: AsyncStore) -> None:
        (upgrade,) = upgrades.values()
        loop = asyncio.get_running_loop()

        with pytest.raises(Unavailable, match="once every node is upgraded"):
            await clerk.add("visits", timeout=3.0)
        began = loop.time()
        await clerk.put("plain", "1")
        assert loop.time() - began < 0.1
        assert all(machine.level == 1 for machine in cluster.machines(ONE))

        waiting = asyncio.ensure_future(clerk.add("visits", timeout=10.0))
        await asyncio.sleep(2.0)
        assert not waiting.done()
        upgrade()
        began = loop.time()
        assert await waiting == 1
        assert loop.time() - began < 2.0  # The level rises, and the client backs off once more.

    run_scenario(scenario, before_join=downgrade)


def test_a_session_sees_its_transactions_on_any_replica() -> None:
    """This includes shards other than the home shard, because the reply has each shard's epoch."""

    async def scenario(cluster: SimCluster, clerk: AsyncStore) -> None:
        seen = clerk.session()
        keys = [b"key %d" % number for number in range(20)]
        for number in range(10):
            await clerk.batch([Put(key, b"%d" % number) for key in keys], session=seen)
            for key in keys:
                row = await clerk.get(key, consistency="stale", max_age=60.0, session=seen)
                assert row == b"%d" % number

    run_scenario(scenario)


@pytest.mark.long
def test_shards_leave_for_a_new_group_although_a_node_is_down() -> None:
    """The shards' rows need the new feature level, so the receiving group must reach it too.

    The source group has already confirmed that every node supports it.
    """

    async def scenario(cluster: SimCluster, clerk: AsyncStore) -> None:
        keys, three = [b"key %d" % number for number in range(40)], GroupId(3)
        _, admin = cluster.client()
        await admin.leave([three])
        await clerk.txn([], [Add(key) for key in keys])
        down = next(node for node in cluster.nodes.values() if node is not cluster.leader(three))
        down.crash()

        number = await admin.join([cluster.joining(three)])

        async with asyncio.timeout(10.0):
            while any(  # noqa: ASYNC110 - nothing announces it
                machine.config_number != number or machine.migrating
                for machine in cluster.machines(three)
            ):
                await asyncio.sleep(0.1)
        assert [await clerk.add(key) for key in keys] == [2] * len(keys)

    run_scenario(scenario, groups=3)

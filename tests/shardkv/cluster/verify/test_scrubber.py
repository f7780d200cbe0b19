"""Tests for the scrubber's schedule and for how long it reports a divergence.

The tests run for days of virtual time, with scripted comparison results.
"""

import asyncio
from collections.abc import Callable, Coroutine
from itertools import pairwise
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from labrpc.errors import Unreachable
from labrpc.sim.loop import run
from shardkv.cluster.verify.comparison import Comparison, DivergentReplica, Group, Verifier
from shardkv.cluster.verify.scrubber import RECHECK_SECONDS, ROUND_SECONDS, Scrubber

UUID = b"u" * 16
NODES = ("n1", "n2", "n3")
HELD = [2, 3, 5, 9]


class Days(Scrubber):
    """The scrubber of a node that leads the controller and one group."""

    def __init__(self, heal: bool = True) -> None:
        membership = SimpleNamespace(outgoing=(), learners=())
        self.replicas = {
            gid: SimpleNamespace(is_leader=True, core=SimpleNamespace(membership=membership))
            for gid in (0, 1)
        }
        host: Any = SimpleNamespace(replicas=self.replicas)
        self.held = HELD
        nothing: Any = None
        super().__init__(
            host, nothing, Random(1), addresses=dict, shards=lambda _: self.held, heal=heal
        )
        self.wrong: dict[int, dict[str, bytes]] = {}
        """Each node's digest for each divergent shard. Shard -1 stands for the controller."""
        self.looked: dict[tuple[int, tuple[int, ...]], list[float]] = {}

    async def _compare(self, gid: Any, replica: object, shards: tuple[int, ...]) -> Comparison:
        now = asyncio.get_running_loop().time()
        self.looked.setdefault((int(gid), shards), []).append(now)
        (shard,) = shards or (-1,)
        said = self.wrong.get(shard) or dict.fromkeys(NODES, b"a")
        held = {node: {shard: digest} for node, digest in said.items()}
        return Comparison(group=Group(gid, UUID, "n1", NODES), index=7, digests=held)


def run_scenario(
    scenario: Callable[[Days], Coroutine[Any, Any, None]], days: Days | None = None
) -> None:
    async def main() -> None:
        inspector = days or Days()
        inspector.start()
        await scenario(inspector)
        await inspector.close()
        looks = sum(map(len, inspector.looked.values()))
        await asyncio.sleep(2 * ROUND_SECONDS)
        assert sum(map(len, inspector.looked.values())) == looks, (
            "a closed scrubber must stop comparing"
        )

    run(main(), seed=1)


def test_each_shard_is_compared_once_a_day_and_never_all_at_once() -> None:
    async def scenario(inspector: Days) -> None:
        await asyncio.sleep(10 * ROUND_SECONDS)

        assert {*inspector.looked} == {(0, ()), *[(1, (shard,)) for shard in HELD]}
        for times in inspector.looked.values():
            assert 9 <= len(times) <= 11
            pauses = [after - before for before, after in pairwise(times)]
            assert all(abs(pause - ROUND_SECONDS) < 600 for pause in pauses)
        firsts = sorted(times[0] for (gid, _), times in inspector.looked.items() if gid)
        assert all(b - a > ROUND_SECONDS / 5 for a, b in pairwise(firsts))
        assert inspector.compared == sum(map(len, inspector.looked.values()))
        assert not inspector.warnings and not inspector.found

    run_scenario(scenario)


@pytest.mark.parametrize(
    ("shard", "named"), [(5, "group 1, shard 5:"), (-1, "the controller (group 0):")]
)
def test_divergence_is_rechecked_until_repaired(shard: int, named: str) -> None:
    async def scenario(inspector: Days) -> None:
        key = (1, (5,)) if shard == 5 else (0, ())
        inspector.wrong[shard] = {"n1": b"a", "n2": b"b", "n3": b"c"}
        await asyncio.sleep(1.2 * ROUND_SECONDS)
        assert len(inspector.warnings) == inspector.found == 1
        assert named in inspector.warnings[0] and "no majority shows which" in inspector.warnings[0]
        before = len(inspector.looked[key])
        await asyncio.sleep(20 * RECHECK_SECONDS)
        # Each recheck compares twice while the replicas differ.
        looks = (len(inspector.looked[key]) - before) / 2
        assert 15 <= looks <= 21
        assert len(inspector.warnings) == inspector.found == 1

        del inspector.wrong[shard]
        await asyncio.sleep(2 * RECHECK_SECONDS)
        assert not inspector.warnings
        assert inspector.found == 1

    run_scenario(scenario)


def test_divergence_is_cleared_on_losing_shard_or_leadership() -> None:
    """The shard's new leader will detect the divergence again."""

    async def scenario(inspector: Days) -> None:
        for shard in (3, 5):
            inspector.wrong[shard] = {"n1": b"a", "n2": b"a", "n3": b"b"}
        inspector.wrong[-1] = {"n1": b"a", "n2": b"b", "n3": b"c"}
        await asyncio.sleep(1.2 * ROUND_SECONDS)
        assert len(inspector.warnings) == 3
        assert sum("the replica on n3 differs" in text for text in inspector.warnings) == 2

        inspector.held = [2, 3, 9]
        await asyncio.sleep(2 * RECHECK_SECONDS)
        assert sorted("shard 3:" in text for text in inspector.warnings) == [False, True]
        inspector.replicas[1].is_leader = False
        await asyncio.sleep(2 * RECHECK_SECONDS)
        (left,) = inspector.warnings
        assert left.startswith("the controller")
        looks = {key: len(times) for key, times in inspector.looked.items() if key[0]}
        await asyncio.sleep(3 * ROUND_SECONDS)
        assert looks == {key: len(times) for key, times in inspector.looked.items() if key[0]}

        inspector.replicas[1].is_leader = True
        await asyncio.sleep(1.2 * ROUND_SECONDS)
        assert len(inspector.warnings) == 2

    run_scenario(scenario, Days(heal=False))


def test_divergent_replica_is_notified_with_retries(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    reported: list[tuple[int, DivergentReplica]] = []

    async def condemn(self: Verifier, found: Comparison, odd: DivergentReplica) -> None:
        reported.append((found.index, odd))
        if len(reported) == 1:
            raise Unreachable("no answer")

    monkeypatch.setattr(Verifier, "condemn", condemn)

    async def scenario(inspector: Days) -> None:
        inspector.wrong[9] = {"n1": b"a", "n2": b"b", "n3": b"a"}
        while len(reported) < 2:  # noqa: ASYNC110
            await asyncio.sleep(RECHECK_SECONDS / 2)
        assert reported == [(7, DivergentReplica("n2", (9,)))] * 2
        first, *_, last = inspector.looked[1, (9,)]
        assert last - first < 2 * RECHECK_SECONDS

    run_scenario(scenario)

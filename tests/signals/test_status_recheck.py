"""`status` reports a node that stays silent, but not one that misses a single deadline."""

from contextlib import closing

import pytest

from shardkv.diagnosis.survey import STATUS_SECONDS
from simulator.observer import Observer
from tests.signals.cluster import Cluster
from tests.signals.scenario import Scenario
from tests.signals.terminal import Loop, Terminal

pytestmark = pytest.mark.long


@pytest.mark.parametrize(
    ("stall_seconds", "expected_status"), [(1.2 * STATUS_SECONDS, 0), (10 * STATUS_SECONDS, 1)]
)
def test_only_a_lasting_stall_of_a_follower_is_an_error(
    monkeypatch, stall_seconds, expected_status
):
    async def form():
        cluster = Cluster(Scenario(faults=()), Observer(print))
        await cluster.form()
        return cluster

    with closing(Loop()) as loop:
        cluster = loop.wait(form())
        loop.sleep(5)  # Errors of a new group would cause a second check by themselves.
        leaders = [cluster.leader(gid) for gid in cluster.placement]
        follower = next(node for node in cluster.nodes.values() if node not in leaders)
        loop.call(follower.pause)
        loop.call_later(stall_seconds, follower.resume)
        outcome = Terminal(loop, cluster, monkeypatch).run("status")
        loop.cancel_all()

    assert outcome.status == expected_status, outcome.error
    assert (f"{follower.name} is not responding" in outcome.error) == bool(expected_status)

"""Seeded ports of the fuzzy test suite of hashicorp/raft (`fuzzy/*_test.go`).

The suite has four themes: partitions around the leader, a node that sends votes slowly, a node that
receives votes slowly, and membership changes. Like the originals, these tests finish by comparing
the logs and state machines of all nodes. They also check every invariant at every step. The
original suite ran for years without finding hashicorp/raft#695 to #697, so each theme here adds
clients, duplicated messages and crashes.
"""

import pytest

from raft.core.config import Mode
from raft.core.messages import AnyMessage, RequestVote, VoteReply
from raft.types import Role
from tests.support.chaos import Knobs, live
from tests.support.raft_scripts import LONG_LOGS, PLAIN, QUICK
from tests.support.scripted import E, Scripted

pytestmark = pytest.mark.long

SEEDS = range(5)
SLOW_SECONDS = 0.8
"""Most of an election timeout."""


@pytest.mark.parametrize("seed", SEEDS)
def test_hashicorp_fuzzy_leader_partitions(seed: int) -> None:
    """`TestRaft_FuzzyLeaderPartitions`: the leader is repeatedly in a partition of random size."""
    cluster = Scripted(5, seed=seed)
    for cycle in range(10):
        leader = cluster.led()
        side = cluster.rng.sample([n for n in cluster.numbers() if n != leader.id], 2)
        beside = [leader.id, *side[: cluster.rng.randrange(3)]]
        for one in beside:
            cluster.cut_off(one, [n for n in cluster.numbers() if n not in beside])
        cluster.propose(leader, b"on the leader's side, %d" % cycle)
        cluster.run(3 * E)
        for node in cluster.leading():
            cluster.propose(node, b"wherever one leads, %d/%d" % (cycle, node.id))
        cluster.run(E)
        cluster.reconnect()
        cluster.run(E)
    end(cluster)


@pytest.mark.parametrize("mode", [Mode.PRODUCTION, Mode.LAB], ids=["production", "lab"])
@pytest.mark.parametrize("what", [RequestVote, VoteReply], ids=["sends", "hears"])
@pytest.mark.parametrize("seed", SEEDS)
def test_hashicorp_fuzzy_slow_votes(seed: int, what: type, mode: Mode) -> None:
    """`TestRaft_FuzzySlowSendVote` and `...SlowRecvVote`: one node's vote requests or its votes are
    delayed, while the others elect a series of leaders."""
    cluster = Scripted(5, seed=seed, mode=mode)
    slow = cluster.rng.choice(cluster.numbers())

    def late(message: AnyMessage) -> float:
        mine = message.source == slow and isinstance(message, what)
        return cluster.rng.uniform(0.1, SLOW_SECONDS) if mine else 0.0

    cluster.delayed = late
    for cycle in range(6):
        leader = cluster.led()
        cluster.commits(b"cycle %d" % cycle)
        if leader.core is not None and leader.core.role is Role.LEADER:
            cluster.cut_off(leader.id)
        cluster.run(3 * E)
        cluster.reconnect()
    end(cluster)


@pytest.mark.parametrize("seed", SEEDS)
def test_hashicorp_fuzzy_add_and_remove_members(seed: int) -> None:
    """`TestRaft_FuzzyAddRemoveNodes`: members are added and removed while clients write and the
    network drops and duplicates messages. `live` finally compares the states of all members."""
    oracle = live(
        seed,
        Knobs(
            size=3,
            faults=("members", "loss", "duplication", "isolate", "slow disk"),
            config=QUICK if seed % 2 else PLAIN,
            compaction=LONG_LOGS,
            seconds=4.0,
            pause_seconds_max=0.2,
        ),
    )

    assert oracle.probes["changes of members"] > 0, "no member was added or removed"


def end(cluster: Scripted) -> None:
    """Heal all links, commit a new command, and check that all logs and states match."""
    cluster.delayed = lambda message: 0.0
    cluster.converge()
    logs = {
        tuple(entry.id for entry in node.image.entries)
        for node in cluster.nodes.values()
        if node.core is not None
    }
    assert len(logs) == 1, "logs differ at the end"

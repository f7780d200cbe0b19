"""Tests based on election bugs in other Raft implementations.

Each test's docstring cites the bug and describes it. `test_field_bugs_can_fail.py` verifies that
each test fails without the corresponding safeguard.
"""

import asyncio

import pytest

from labrpc.sim.loop import run
from raft.core.messages import AppendEntries, Heartbeat
from raft.disk.records import ReplicaRecord
from raft.types import NodeId, ReplicaId, Role, Term
from tests.support.builders import N1, N2, NOW, effects, leader
from tests.support.chaos import ChaosNode, ChaosWorld, Knobs
from tests.support.hosts import GID, UUID, ledger
from tests.support.raft_scripts import LONG_LOGS, QUICK, current_leader, others
from tests.support.scripted import E, Scripted

EIGHT = [
    (victim, sends, peers)
    for victim in ("leader", "follower")
    for sends in (True, False)
    for peers in ("all", "one")
]


def test_etcd_8243_low_term_node_does_not_block_election() -> None:
    """etcd#8243 (2017, PreVote): C was partitioned in term 1 while A and B advanced to term 5. C
    returned just as the leader B crashed. A ignored C's messages because of their low term, and A's
    pre-votes did not raise C's term. No pre-vote ever succeeded, so no leader was elected."""
    cluster = Scripted(3)
    cluster.led()
    cut_off = next(n for n in (1, 2, 3) if cluster.node(n) is not cluster.leading()[-1])
    cluster.cut_off(cut_off)
    while True:
        left = cluster.led()
        assert left.core is not None
        if left.core.term >= 5:
            break
        cluster.crash(left)
        cluster.run(0.01)
        cluster.start(left)
        cluster.run(2 * E)
    small = cluster.node(cut_off).core
    assert small is not None and small.term < 5 and left.core is not None

    cluster.reconnect()
    cluster.crash(left)

    assert cluster.led().id not in (left.id, cut_off), "only the third node has the log to win"
    cluster.commits(b"after")


def test_etcd_8501_node_with_high_term_and_short_log_rejoins() -> None:
    """etcd#8501 (2017): a restart of the replicas with PreVote left one with a higher term and a
    shorter log. It could not win a vote, and silently dropped its leader's messages because of
    their lower term. It never rejoined, and a second such replica made the group unavailable."""
    cluster = Scripted(3)
    first = cluster.commits(b"before")
    follower = next(n for n in cluster.nodes.values() if n not in cluster.leading())
    cluster.crash(follower)
    cluster.commits(b"while it is down")
    follower.image.hard_state = follower.image.hard_state._replace(
        term=Term(follower.image.hard_state.term + 5), vote=ReplicaId(0)
    )

    cluster.start(follower)

    assert first.core is not None
    cluster.commits(b"after")
    cluster.agree((1, 2, 3), seconds=20 * E)


def test_hashicorp_695_higher_term_heartbeat_cannot_race_with_append() -> None:
    """hashicorp/raft#695 (2026): heartbeats were handled on the transport's thread. A higher-term
    heartbeat could arrive between the leader's term check and its append. The leader then wrote and
    sent a client's entry in a term that another node led. Logs differed at the same (index, term),
    and committed entries were lost."""
    old = leader(1)
    term = old.term
    placed = old.propose(b"the client's")

    old.step(Heartbeat(N2, N1, Term(term + 1)), NOW + 11)
    done = effects(old, NOW + 11)

    assert placed is not None and old.log.id_at(placed.index).term == term
    assert not [m for m in (*done.early_messages, *done.messages) if isinstance(m, AppendEntries)]
    assert old.role is Role.FOLLOWER and old.propose(b"late") is None


@pytest.mark.parametrize("seed", range(4))
def test_hashicorp_695_partitions_that_heal_while_clients_write(seed: int) -> None:
    """hashicorp/raft#695, as Antithesis found it: when a partition heals, the old leader receives
    its successor's heartbeats while it serves clients. R3, R5, R6 and R17 are checked at every
    step."""
    cluster = Scripted(3, seed=seed)
    for cycle in range(12):
        cluster.led()
        old = cluster.leading()[-1]
        cluster.cut_off(old.id)
        cluster.until(lambda o=old: cluster.leading()[-1] is not o, 20 * E, "L1")  # type: ignore[misc]
        cluster.reconnect()
        for beat in range(25):  # both briefly act as leader, and both get requests
            for node in cluster.nodes.values():
                cluster.propose(node, b"%d/%d/%d" % (cycle, beat, node.id))
            cluster.run(0.004)
    cluster.converge()


def test_scylladb_10618_outgoing_voter_votes_for_itself() -> None:
    """scylladb#10618 (2022): A, the only voter, appended a joint membership that replaced it with
    B. The link failed and A stepped down before B had the entry. Only A could win, but it did not
    vote for itself because it was not a voter in the new membership. The group stayed leaderless
    even after the link was restored."""
    cluster = Scripted(1, spare=1)
    a = cluster.led()
    assert a.core is not None
    cluster.commits(b"before")
    core = a.core
    cluster.lost = lambda message: bool(core.membership.outgoing)  # the link fails then
    core.change_members(add=[(NodeId("n2"), "n2:1")], remove=[N1])
    cluster.turn(a)
    cluster.until(lambda: bool(core.membership.outgoing), 10, "no joint membership")
    cluster.until(lambda: not cluster.leading(), 10 * E, "A leads on without B")
    cluster.run(5 * E)

    cluster.lost = lambda message: False

    cluster.until(lambda: cluster.leading() == [cluster.node(2)], 60 * E, "L5: not B")
    cluster.commits(b"after")


def test_howard_2020_leader_is_stable_under_partial_connectivity() -> None:
    """Howard and Abraham 2020, and a six-hour outage at Cloudflare: 1, 2 and 3 are connected, 4
    reaches only 2, and 5 reaches only 3. Without PreVote and CheckQuorum, 4 and 5 hear from no
    leader, keep raising the term and depose every leader. Here the leader must be stable from 20 E
    on."""
    cluster = Scripted(5)
    cluster.led()
    cluster.only_links((1, 2), (1, 3), (2, 3), (2, 4), (3, 5))
    cluster.run(20 * E)
    stable = cluster.led()
    assert stable.core is not None
    term = stable.core.term

    for number in range(20):
        cluster.run(E)
        cluster.commits(b"%d" % number, seconds=2 * E)

    assert cluster.leading()[-1] is stable and stable.core.term == term


@pytest.mark.long
@pytest.mark.parametrize(("victim", "sends", "peers"), EIGHT)
def test_three_nodes_make_progress_under_asymmetric_partition(
    victim: str, sends: bool, peers: str
) -> None:
    """All cases for three nodes, based on TigerBeetle's scripts. The leader or a follower can only
    send, or only receive, on its links to both peers or to one (for a follower, the leader). In
    each case an up-to-date voter can exchange messages with a majority, so commands must commit. An
    isolated leader is replaced at most once, and an isolated follower causes no election."""
    cluster = Scripted(3)
    cluster.commits(b"before")
    cluster.run(5 * E)
    lead = cluster.leading()[-1]
    followers = [node for node in cluster.nodes.values() if node is not lead]
    one = lead if victim == "leader" else followers[0]
    others = [node for node in cluster.nodes.values() if node is not one]
    peer = followers[-1] if victim == "leader" else lead
    elections = cluster.elections
    for other in others if peers == "all" else [peer]:
        ends = (other.id, one.id) if sends else (one.id, other.id)
        cluster.cut_one_way(*ends)

    for number in range(10):
        cluster.commits(b"during %d" % number)
        cluster.run(2 * E)

    assert cluster.elections - elections <= (victim == "leader"), (
        "L9: the isolated node caused extra elections"
    )
    cluster.reconnect()
    cluster.commits(b"after")
    cluster.agree((1, 2, 3))


def test_rethinkdb_wiped_node_does_not_vote_and_rejoins_with_new_id() -> None:
    """RethinkDB 2.2.3 (2016): a node was removed and added again with an erased log, under its old
    identity. It voted as if it had promised nothing, which produced two leaders and lost
    acknowledged writes. Here n3 is part of the majority for a write that n2 missed, and then loses
    its disk. While n1 is down, n2 and n3 must not make progress without that write."""

    async def main() -> None:
        world = ChaosWorld(3, Knobs(size=3, faults=(), config=QUICK, compaction=LONG_LOGS))
        await world.grow()
        n1 = await current_leader(world)
        n2, n3 = others(world, n1)
        world.network.isolate(n2.address, [node.address for node in world.all])
        await world.submit(n1, b"acknowledged")

        n3.power_cut()
        n3.drive.wipe("log")
        n3.power_up()
        await asyncio.sleep(0.1)
        refused = [text for text in world.oracle.violations if "DataUnusable" in text]
        assert len(refused) == 1, "the promise file must reveal the data loss"
        world.oracle.violations.remove(refused[0])

        n3.power_cut()
        blank(n3)
        n3.power_up()
        await world.until(lambda: n3.up)
        world.network.heal()
        n1.power_cut()
        for _ in range(100):
            await asyncio.sleep(0.03)
            assert world.leading() is None, "R8: n2 and a blank n3 must not form a majority"
            assert not n3.has_replica, "R1: messages for the old replica must not create a new one"

        n1.power_up()
        await world.until(lambda: n1.up and world.leading() is n1)
        await world.submit(n1, b"of its own term")  # required before a membership change
        (lost,) = [m for m in n1.replica.core.membership.voters if m.node == n3.name]
        n1.replica.change_members(add=[(NodeId(n3.name), n3.address)], remove=[lost.id])
        added = n1.replica.core.membership.learners[-1]
        assert n3.host is not None and added.id > lost.id
        await n3.host.create_replica(ReplicaRecord(GID, UUID, added.id, incarnation=2))
        await n3.start_replica(GID)
        await world.until(lambda: agree(world))
        assert b"acknowledged" in ledger(n3.replica)
        world.oracle.check()

    run(main())


def blank(node: ChaosNode) -> None:
    """Give the node a new, empty disk."""
    for what in ("log", "data", "promise.0", "promise.1"):
        node.drive.wipe(what)
    node.made = False


def agree(world: ChaosWorld) -> bool:
    """Whether all three are voters, the change is complete, and their states match."""
    nodes = [node for node in world.all if node.has_replica]
    if len(nodes) < 3 or not all(node.replica.core.membership.voters for node in nodes):
        return False
    at = nodes[0].replica.core.membership
    voters = {member.node for member in at.voters}
    same = all(ledger(node.replica) == ledger(nodes[0].replica) for node in nodes)
    return same and not at.outgoing and voters == {"n1", "n2", "n3"}

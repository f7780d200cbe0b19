"""Tests based on membership change bugs in other Raft implementations.

Each test describes the bug and reproduces its scenario with simulated disks, elections and a
network. The cluster checks Raft's invariants at every step (`tests/support/raft_sim.py`).
"""

from collections.abc import Callable
from contextlib import suppress

import pytest

from raft.core.membership import is_change_in_progress
from raft.core.messages import AnyMessage, AppendEntries, AppendReply, TimeoutNow, VoteReply
from raft.core.raft import Raft
from raft.errors import MembershipBusy, MembershipRefused, NotLeader, TransferRefused
from raft.types import EntryKind, Membership, NodeId, ReplicaId, Role
from tests.support.builders import member
from tests.support.raft_sim import Node
from tests.support.scripted import E, Scripted


def core_of(node: Node) -> Raft:
    assert node.core is not None, f"replica {node.id} is down"
    return node.core


def change(
    cluster: Scripted, node: Node, *, add: tuple[int, ...] = (), remove: tuple[int, ...] = ()
) -> None:
    """Request a membership change. `add` must list the IDs that the leader assigns next."""
    core = core_of(node)
    assert [core.membership.next_id + at for at in range(len(add))] == list(add)
    core.change_members(
        add=[(NodeId(member(id).node), member(id).address) for id in add],
        remove=[ReplicaId(id) for id in remove],
    )
    cluster.turn(node)


def voters_of(membership: Membership) -> list[int]:
    return [int(voter.id) for voter in membership.voters]


def settled(cluster: Scripted, voters: list[int], seconds: float = 40 * E) -> None:
    """Run until the leader has committed this membership and no change is in progress."""

    def so() -> bool:
        lead = cluster.leading()
        if not lead:
            return False
        core = core_of(lead[-1])
        return (
            voters_of(core.membership) == voters
            and not is_change_in_progress(core.membership)
            and core.log.membership_index <= core.commit
        )

    cluster.until(so, seconds, f"L5: the members do not become {voters}")


def led_by(cluster: Scripted, number: int) -> Node:
    """Make this replica the leader."""
    node = cluster.node(number)
    for _ in range(30):
        lead = cluster.led()
        if lead is node:
            cluster.until(
                lambda: core_of(node).commit == core_of(node).log.last.index, E, "its own commit"
            )
            return node
        with suppress(TransferRefused):
            core_of(lead).transfer_leadership(node.id)
        cluster.turn(lead)
        cluster.run(E)
    raise AssertionError(f"{number} does not come to lead")


def membership_appends_to(*targets: int) -> Callable[[AnyMessage], bool]:
    """Whether a message carries a membership entry to one of these replicas."""

    def brings(message: AnyMessage) -> bool:
        return (
            isinstance(message, AppendEntries)
            and message.target in targets
            and any(entry.kind is EntryKind.MEMBERSHIP for entry in message.entries)
        )

    return brings


# redpanda#17675


def test_redpanda_17675_back_to_back_replacements_under_partition() -> None:
    """redpanda#17675 (2024): a leader that was partitioned from two of its three voters accepted a
    second membership change before the first was committed. The added voters were on its side of
    the partition and gave it a majority, while the other two voters elected their own leader. Both
    leaders committed entries."""
    cluster = Scripted(3, spare=2)
    one = led_by(cluster, 1)
    cluster.cut_off(2, [1, 4, 5])
    cluster.cut_off(3, [1, 4, 5])

    change(cluster, one, add=(4,), remove=(2,))
    with pytest.raises(MembershipBusy, match="not committed yet"):
        change(cluster, one, add=(5,), remove=(3,))
    for _ in range(30):  # keep trying while it believes that it leads
        cluster.run(0.05)
        try:
            change(cluster, one, add=(5,), remove=(3,))
        except MembershipRefused, NotLeader:
            continue
        raise AssertionError("R11: two changes at once")
    other = cluster.commits(b"by the other side")

    assert other.id in (2, 3)
    assert core_of(one).role is not Role.LEADER, "a leader without a quorum must step down"
    assert core_of(one).commit < core_of(one).log.membership_index, (
        "the change must not be committed"
    )
    cluster.reconnect()
    cluster.agree((1, 2, 3))
    assert voters_of(core_of(one).membership) == [1, 2, 3], "the change was undone"

    # The same changes succeed if each waits for the previous one to complete.
    change(cluster, led_by(cluster, 1), add=(4,), remove=(2,))
    settled(cluster, [1, 3, 4])
    change(cluster, cluster.led(), add=(5,), remove=(3,))
    settled(cluster, [1, 4, 5])
    cluster.commits(b"by the new ones")


@pytest.mark.parametrize("until_joint", [False, True], ids=["as learners", "in the joint change"])
def test_replacing_two_of_three_voters_is_safe_under_partition(until_joint: bool) -> None:
    """The same replacement as a single change, from {1, 2, 3} to {1, 4, 5}. In the joint
    membership, 1, 4 and 5 are a majority of only the new voters, and 2 and 3 of only the old
    voters. Neither side has a quorum."""
    cluster = Scripted(3, spare=2)
    one = led_by(cluster, 1)
    change(cluster, one, add=(4, 5), remove=(2, 3))
    if until_joint:
        # Let the learners catch up, and keep the joint membership itself from the old voters.
        cluster.lost = lambda m: (
            membership_appends_to(2, 3)(m) and bool(core_of(one).membership.outgoing)
        )
        cluster.until(lambda: bool(core_of(one).membership.outgoing), 5 * E, "never joint")
    cluster.cut_off(2, [1, 4, 5])
    cluster.cut_off(3, [1, 4, 5])
    cluster.run(5 * E)

    assert core_of(one).role is not Role.LEADER
    assert all(node.core is None or node.id in (2, 3) for node in cluster.leading())
    other = cluster.commits(b"by the old voters")
    assert other.id in (2, 3)
    cluster.lost = lambda m: False
    cluster.reconnect()
    # The new leader may resume the change, so 2 and 3 can be removed before they have caught up.
    cluster.until(lambda: any(e.data == b"by the old voters" for e in one.applied), 60 * E, "L3")
    lead = cluster.led()
    if voters_of(core_of(lead).membership) == [1, 2, 3] and not is_change_in_progress(
        core_of(lead).membership
    ):
        change(cluster, led_by(cluster, 1), add=(4, 5), remove=(2, 3))
    settled(cluster, [1, 4, 5])
    cluster.agree((1, 4, 5))


# Ongaro 2015


@pytest.mark.parametrize(
    ("first", "second"),
    [
        pytest.param({"add": (5,)}, {"remove": (4,)}, id="one added, one removed"),
        pytest.param({"add": (5,)}, {"add": (5,)}, id="two added"),
        pytest.param({"remove": (4,)}, {"remove": (3,)}, id="two removed"),
    ],
)
def test_ongaro_2015_no_change_before_commit_in_current_term(
    first: dict[str, tuple[int, ...]], second: dict[str, tuple[int, ...]]
) -> None:
    """The bug in single-server changes (raft-dev, July 2015). S1, one of four servers, appends a
    change that reaches no follower. S2 leads the next term without that entry and commits another
    change, with a majority that need not intersect S1's. S1 then leads again and commits its own
    change. The majorities are disjoint, and a committed change is overwritten. To prevent this, S2
    must first commit an entry in its own term, after which S1 cannot win an election."""
    cluster = Scripted(4, spare=2)
    s1 = led_by(cluster, 1)
    cluster.lost = membership_appends_to(2, 3, 4, 5, 6)
    change(cluster, s1, **first)
    lonely = core_of(s1).log.last
    cluster.cut_off(1)
    cluster.lost = lambda m: isinstance(m, AppendReply)  # S2 cannot commit anything for a while
    cluster.until(
        lambda: bool(cluster.leading()) and cluster.leading()[-1].id != 1, 20 * E, "L1: no S2"
    )
    s2 = cluster.leading()[-1]
    with pytest.raises(MembershipBusy, match="not yet committed an entry in its term"):
        change(cluster, s2, **second)

    cluster.lost = lambda m: False
    cluster.until(lambda: core_of(s2).commit == core_of(s2).log.last.index, 5 * E, "own commit")
    change(cluster, s2, **second)
    committed = core_of(s2).log.id_at(core_of(s2).commit)
    refusers = [n for n in (2, 3, 4) if cluster.node(n).image.holds(committed)]
    assert len(refusers) >= 2, "two of these three must refuse, denying S1 a majority of four"
    for number in refusers:
        assert not lonely.is_up_to_date_with(cluster.node(number).image.last())
    cluster.reconnect()
    cluster.run(5 * E)
    wanted = {1, 2, 3, 4, *second.get("add", ())} - {*second.get("remove", ())}
    settled(cluster, sorted(wanted))
    assert not core_of(s1).log.matches(lonely), "the uncommitted change must be gone"
    cluster.commits(b"after")


# openraft#1808


def test_openraft_1808_snapshot_replaces_uncommitted_membership() -> None:
    """openraft#1808 (2026): B briefly led and appended a membership that was never committed. The
    others continued without it and compacted their logs. B then received a snapshot that ended past
    that entry, but whose membership had a lower index, so B kept its stale membership. It won an
    election with the votes of replicas that were not voters, and overwrote entries that the real
    majority had committed."""
    cluster = Scripted(3, spare=2)
    b = led_by(cluster, 1)
    cluster.cut_off(1, [2, 3])
    change(cluster, b, add=(4, 5), remove=(2, 3))  # 4 and 5 are on its side
    stale = core_of(b).log.membership_index
    cluster.until(lambda: core_of(b).role is not Role.LEADER, 5 * E, "it lost its majority")
    lead = None
    for number in range(12):
        lead = cluster.commits(b"%d without b" % number)
    assert lead is not None
    cluster.agree((2, 3))
    for number in (2, 3):
        node = cluster.node(number)
        cluster.until(lambda node=node: not node.saves, E, "saved")  # type: ignore[misc]
        core = core_of(node)
        start = core.compact(core.applied)
        node.image.entries = []
        node.image.start, node.image.state = start, tuple(node.applied)
        assert start.last.index > stale

    cluster.reconnect()
    cluster.agree((1, 2, 3))
    assert cluster.snapshots_installed >= 1, "B must have needed a snapshot"
    assert core_of(b).membership == core_of(cluster.node(2)).membership
    assert voters_of(core_of(b).membership) == [1, 2, 3]

    # Partitioned with the voters of its stale membership, B must not become leader.
    cluster.cut_off(1, [2, 3])
    before = cluster.elections
    cluster.run(10 * E)
    assert core_of(b).role is not Role.LEADER
    assert cluster.commits(b"by the real majority").id in (2, 3)
    assert cluster.elections >= before


# openraft#1796


def test_openraft_1796_six_voters_elect_leader_in_joint_config() -> None:
    """openraft#1796 (2026): the leader of six voters began to remove the sixth. The joint entry
    reached half of them, which then had the longest log. The other half had a candidate, and so the
    highest term. With PreVote, the first half was rejected for its term but never learned the
    higher one, and the second half was rejected for its log. No leader was ever elected again."""
    cluster = Scripted(6)
    leader = led_by(cluster, 1)
    cluster.lost = membership_appends_to(4, 5, 6)
    change(cluster, leader, remove=(6,))
    cluster.until(
        lambda: all(bool(core_of(cluster.node(n)).membership.outgoing) for n in (1, 2, 3)),
        E,
        "the joint entry on half of the voters",
    )
    for number in (4, 5, 6):
        cluster.cut_off(number, [1, 2, 3])
    term = core_of(leader).term
    four = cluster.node(4)
    core_of(four).step(TimeoutNow(leader.id, four.id, term), cluster.now)  # it was in flight
    cluster.turn(four)
    cluster.run(3 * E)
    assert not cluster.leading(), "neither half is a majority of six"
    assert all(core_of(cluster.node(n)).term > term for n in (4, 5, 6)), (
        "4, 5 and 6 have the highest term"
    )
    assert all(core_of(cluster.node(n)).term == term for n in (2, 3)), (
        "2 and 3, with the longest log, stay in the old term"
    )

    cluster.lost = lambda m: False
    cluster.reconnect()
    cluster.led(seconds=12 * E)
    cluster.commits(b"after")
    lead = cluster.led()
    assert lead.id in (1, 2, 3), "only a replica with the longest log can win"
    settled(cluster, [1, 2, 3, 4, 5])


# Leader crashes during a membership change


def _appended(core: Raft) -> bool:
    return is_change_in_progress(core.membership)


def _left_joint(core: Raft) -> bool:
    return voters_of(core.membership) == [1, 3, 4] and not is_change_in_progress(core.membership)


CRASHES: list[tuple[str, Callable[[Raft], bool]]] = [
    ("appended, nowhere durable", _appended),
    ("committed, the learner has nothing", lambda core: _appended(core) and _committed(core)),
    ("joint appended", lambda core: bool(core.membership.outgoing)),
    ("joint committed, and so left", _left_joint),
    ("all committed", lambda core: _left_joint(core) and _committed(core)),
]


def _committed(core: Raft) -> bool:
    return core.log.membership_index <= core.commit


@pytest.mark.parametrize("comes_back", [True, False], ids=["comes back", "stays down"])
@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("point", CRASHES, ids=[name for name, _ in CRASHES])
def test_leader_crash_at_each_step_of_membership_change(
    point: tuple[str, Callable[[Raft], bool]], seed: int, comes_back: bool
) -> None:
    """G1 of the fault matrix: n4 replaces n2, and the leader crashes before and after each append
    and each commit of the change. The next leader continues the change if it is in its log.
    Otherwise the change never happened, and the operator requests it again. The replicas must never
    disagree about the membership, and the change must never hang."""
    cluster = Scripted(3, spare=1, seed=seed)
    one = led_by(cluster, 1)
    change(cluster, one, add=(4,), remove=(2,))
    core = core_of(one)
    if "learner" in point[0]:
        cluster.lost = lambda m: m.target == 4
    steps = 0
    while not point[1](core):
        cluster.run(0.0005)
        steps += 1
        assert steps < 20_000, point[0]
    cluster.crash(one)
    cluster.lost = lambda m: False

    cluster.commits(b"without it")
    if comes_back:
        cluster.start(one)
    cluster.run(2 * E)
    lead = cluster.led()
    now = core_of(lead).membership
    if voters_of(now) == [1, 2, 3] and not is_change_in_progress(now):
        assert core_of(lead).membership.next_id == 4, "the new ID must still be unused"
        change(cluster, lead, add=(4,), remove=(2,))
    settled(cluster, [1, 3, 4])
    cluster.commits(b"after")
    if not comes_back:
        cluster.start(one)
    cluster.agree((1, 3, 4))


# A leader that is removed while it is partitioned


@pytest.mark.parametrize("away", [2, 25], ids=["while the leader still notifies it", "long after"])
def test_leader_removed_while_partitioned_does_not_disrupt(away: int) -> None:
    """G4: by its own log, the removed replica is still a voter and the leader. When it reconnects,
    it must neither depose the new leader nor lead. If the group is still sending to it, it learns
    of its removal and stops campaigning."""
    cluster = Scripted(3)
    one = led_by(cluster, 1)
    cluster.cut_off(1)
    assert cluster.propose(one, b"nobody hears it")
    cluster.until(
        lambda: bool(cluster.leading()) and cluster.leading()[-1].id != 1, 20 * E, "L1: nobody"
    )
    other = cluster.leading()[-1]
    cluster.until(lambda: core_of(other).commit == core_of(other).log.last.index, 2 * E, "commit")
    change(cluster, other, remove=(1,))
    settled(cluster, [2, 3])
    cluster.run(away * E)
    assert core_of(one).role is not Role.LEADER, "a leader without a quorum must step down"
    term, elections = core_of(other).term, cluster.elections

    cluster.reconnect()
    cluster.run(15 * E)

    assert (core_of(other).term, cluster.elections) == (term, elections), (
        "L9: the removed replica caused an election"
    )
    assert core_of(other).role is Role.LEADER
    assert core_of(one).role is not Role.LEADER
    assert all(entry.data != b"nobody hears it" for entry in other.applied)
    if away < 10:
        assert core_of(one).is_removed and core_of(one).deadline == float("inf")
        assert all(entry.data != b"nobody hears it" for entry in one.applied)
    cluster.commits(b"after")


# A transfer, a change and a crash


@pytest.mark.parametrize("seed", range(24))
def test_concurrent_transfer_membership_change_and_crash(seed: int) -> None:
    """G9: while n4 is replacing n2, leadership is transferred to 3, and the old or new leader
    crashes at some point. The transfer must end within E (R16), and the next leader must complete
    the change (L5)."""
    cluster = Scripted(3, spare=1, seed=seed)
    one = led_by(cluster, 1)
    change(cluster, one, add=(4,), remove=(2,))
    cluster.run(cluster.rng.uniform(0, 0.08))
    with suppress(TransferRefused, NotLeader):
        core_of(one).transfer_leadership(ReplicaId(3))
    cluster.turn(one)
    cluster.run(cluster.rng.uniform(0, 0.06))
    victim = cluster.node(cluster.rng.choice((1, 3)))
    cluster.crash(victim)
    cluster.run(2 * E)
    for lead in cluster.leading():
        assert core_of(lead).transfer_target == 0, "R16: a transfer lasted longer than E"
    cluster.commits(b"meanwhile")
    cluster.start(victim)
    lead = cluster.led()
    if voters_of(core_of(lead).membership) == [1, 2, 3] and not is_change_in_progress(
        core_of(lead).membership
    ):
        cluster.until(lambda: core_of(lead).commit == core_of(lead).log.last.index, E, "commit")
        change(cluster, lead, add=(4,), remove=(2,))
    settled(cluster, [1, 3, 4])
    cluster.commits(b"after")
    cluster.agree((1, 3, 4))


def test_incoming_voters_alone_cannot_elect_in_joint_config() -> None:
    """async-raft#62 (2020): votes were counted over the union of both voter sets. Here 1, 4 and 5
    would be three of five and elect a leader, while 2 and 3, unaware of the change, elect
    another."""
    cluster = Scripted(3, spare=2)
    one = led_by(cluster, 1)
    change(cluster, one, add=(4, 5), remove=(2, 3))
    cluster.lost = lambda m: (
        membership_appends_to(2, 3)(m) and bool(core_of(one).membership.outgoing)
    )
    cluster.until(
        lambda: all(bool(core_of(cluster.node(n)).membership.outgoing) for n in (1, 4, 5)),
        5 * E,
        "joint on 1, 4, 5",
    )
    cluster.cut_off(2, [1, 4, 5])
    cluster.cut_off(3, [1, 4, 5])
    granted: list[VoteReply] = []
    cluster.lost = lambda m: (
        granted.append(m) or False if isinstance(m, VoteReply) and m.granted else False
    )
    cluster.run(20 * E)

    assert granted, "the new voters must have voted for each other"
    assert all(node.id in (2, 3) for node in cluster.leading())

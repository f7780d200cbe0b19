"""Tests for replica moves, whose steps derive from the current state and survive interruption."""

from dataclasses import dataclass, field
from itertools import count
from random import Random

import pytest

from shardctrler.setting_types import NodeState
from shardkv.cluster.admin.bootstrap import Complete, RemoveLearners, Wait
from shardkv.cluster.admin.drain_steps import Observation, next_drain_step, planned_moves
from shardkv.cluster.admin.replica_moves import (
    BeginChange,
    MemberChange,
    MoveLeader,
    RejectChange,
    ReplicaMoveStep,
    describe_change,
    describe_transfer,
    groups_on,
    next_step,
    next_transfer,
)
from shardkv.protocol.admin import SUPERSEDED, MemberStatus, NodeStatus, Statuses
from tests.support.node_reports import NODES, members, node, replica, seen

REPLACE = MemberChange(1, ("n7",), ("n2",))


FILLING = {"learners": members("4:n7"), "promote": (4,), "leaving": (2,)}


@pytest.mark.parametrize(
    ("looks", "step"),
    [
        pytest.param(seen(), BeginChange(1, "n1", ("n7",), (2,)), id="one change does both"),
        pytest.param(seen(dead="n2"), BeginChange(1, "n1", ("n7",), (2,)),
            id="a dead one is replaced"),
        pytest.param(
            seen(leader="n2"), MoveLeader(1, "n2", "n1", 1),
            id="who leads hands over before it goes",
        ),
        pytest.param(
            seen(leader="n2", dead="n1"),
            MoveLeader(1, "n2", "n3", 3),
            id="to one that lives",
        ),
        pytest.param(
            seen("2:n2", leader="n2"),
            BeginChange(1, "n2", ("n7",), (2,)),
            id="a lone voter has nobody to hand over to: the change itself does",
        ),
        pytest.param(seen(dead="n7"), Wait("n7 is not responding"), id="nobody to take it in"),
        pytest.param(
            seen() | {"n7": node("n7", state="stopping")},
            Wait("n7 is not responding"),
            id="a node that stops takes nothing in",
        ),
        pytest.param(
            seen() | {"n7": node("n7", replica(1))},
            Wait("n7 has not deleted its previous replica of group 1 yet"),
            id="a replica of an earlier membership goes first",
        ),
        pytest.param(
            seen(**FILLING),
            RemoveLearners(1, "n1", (4,)),
            id="a learner without a replica is struck, never filled",
        ),
        pytest.param(
            seen(**FILLING) | {"n7": node("n7", replica(4, applied=5))},
            Wait("n7 is catching up in group 1: 5 of 9 entries"),
            id="a filled learner catches up by itself",
        ),
        pytest.param(
            seen(**FILLING, dead="n7"),
            Wait("n7 is not responding and has not caught up in group 1"),
            id="a silent one may hold it",
        ),
        pytest.param(
            seen("1:n1 3:n3 4:n7", outgoing=members("1:n1 2:n2 3:n3")),
            Wait("group 1 is changing its voters"),
            id="a joint change ends by itself",
        ),
        pytest.param(
            seen("1:n1 3:n3 4:n7", membership_at=10),
            Wait("group 1 is committing a membership change"),
            id="what is not committed may be undone",
        ),
        pytest.param(seen("1:n1 3:n3 4:n7"), Complete(), id="it was done before"),
        pytest.param(
            seen(learners=members("4:n4"), promote=(4,)),
            RejectChange(
                "another membership change of group 1 is in progress (adding n4); retry when it "
                "has finished",
                busy=True,
            ),
            id="somebody else's change comes first",
        ),
        pytest.param(
            seen("1:n1 3:n3 4:n4"),
            RejectChange("n2 has no replica of group 1 to replace"),
            id="somebody else has replaced it",
        ),
        pytest.param(
            seen("1:n1 2:n2 3:n7"),
            RejectChange("n7 already holds a replica of group 1; choose another node"),
            id="one node cannot stand for two",
        ),
        pytest.param(
            seen(dead="n3"),
            BeginChange(1, "n1", ("n7",), (2,)),
            id="two of three are alive after it: it has caught up before it counts",
        ),
        pytest.param(seen(leader=""), Wait("group 1 has no leader"), id="no leader, no step"),
    ],
)  # fmt: skip
def test_the_next_step_of_a_replacement(looks: Statuses, step: ReplicaMoveStep) -> None:
    assert next_step(REPLACE, looks) == step


def test_add_waits_for_pending_change_that_includes_its_node() -> None:
    """Self-healing adds several nodes in one change. This command must not object to the other
    node."""
    looks = seen("1:n1", learners=members("2:n2 3:n3"), promote=(2, 3))
    looks["n2"] = node("n2", replica(2, applied=5))

    assert next_step(MemberChange(1, ("n2",)), looks) == Wait(
        "n2 is catching up in group 1: 5 of 9 entries"
    )
    other = next_step(MemberChange(1, ("n4",)), looks)
    assert isinstance(other, RejectChange)
    assert other.busy


@pytest.mark.parametrize(
    ("change", "looks", "reason"),
    [
        pytest.param(
            MemberChange(1, (), ("n2",)),
            seen(dead="n3"),
            "group 1: the change would leave 1 of 2 voters alive, below the quorum of 2; bring n3 "
            "back first",
            id="not below a majority",
        ),
        pytest.param(
            MemberChange(1, (), ("n2",)),
            seen("1:n1 2:n2 3:n3 4:n4", dead="n3 n4"),
            "group 1: the change would leave 1 of 3 voters alive, below the quorum of 2; bring "
            "n3, n4 back first",
            id="one of three is no majority",
        ),
        pytest.param(
            MemberChange(1, (), ("n1", "n2", "n3")),
            seen(),
            "cannot remove the last replica of group 1, which is on n1, n2, n3",
            id="not the last",
        ),
        pytest.param(MemberChange(1, ("n9",)), seen(), "unknown node n9", id="nobody knows it"),
        pytest.param(MemberChange(1, (), ("n9",)), seen(), "unknown node n9",
            id="nor that one"),
        pytest.param(MemberChange(8, ("n7",)), seen(), "group 8 does not exist",
            id="no such group"),
        pytest.param(
            MemberChange(1, tuple(f"n{i}" for i in range(11, 18))),
            {**seen(), **{f"n{i}": node(f"n{i}") for i in range(11, 18)}},
            "group 1 would have 10 replicas, but the limit is 9",
            id="not more than nine",
        ),
        pytest.param(
            MemberChange(1, (), ("n2",)),
            seen(),
            "group 1 would be under-replicated: with only 2 replicas, the group is unavailable "
            "whenever one is down. Use `shardkv ctl replace` to move the replica instead, or pass "
            "--few-copies to remove it anyway",
            id="no copy fewer than there are nodes for",
        ),
    ],
)  # fmt: skip
def test_invalid_member_change_is_refused(
    change: MemberChange, looks: Statuses, reason: str
) -> None:
    assert next_step(change, looks) == RejectChange(reason)


def test_few_copies_flag_allows_removing_a_voter() -> None:
    fewer = MemberChange(1, (), ("n2",), few_copies=True)

    assert next_step(fewer, seen()) == BeginChange(1, "n1", (), (2,))


def test_superseded_replica_on_target_node_must_be_retired() -> None:
    """Only an operator may drop a superseded replica."""
    looks = seen() | {"n7": node("n7", replica(1, stopped=SUPERSEDED))}

    step = next_step(REPLACE, looks)

    assert (
        isinstance(step, RejectChange) and "`shardkv ctl retire 1 n7 --cluster ID`" in step.reason
    )


def test_stopped_or_lost_replica_does_not_count_as_alive() -> None:
    stopped = seen() | {"n3": node("n3", replica(3, stopped="broken"))}
    lost = seen(lost=members("3:n3"))

    for looks in (stopped, lost):
        step = next_step(MemberChange(1, (), ("n2",)), looks)
        assert isinstance(step, RejectChange) and "would leave 1 of 2 voters alive" in step.reason


def test_removing_a_learner_aborts_its_member_change() -> None:
    """This is the only way out if a new node dies while it is catching up."""
    assert next_step(MemberChange(1, (), ("n7",)), seen(**FILLING, dead="n7")) == RemoveLearners(
        1, "n1", (4,)
    )


def test_learner_without_pending_promotion_is_removed_first() -> None:
    looks = seen(learners=members("4:n7")) | {"n7": node("n7", replica(4))}

    assert next_step(REPLACE, looks) == RemoveLearners(1, "n1", (4,))


@pytest.mark.parametrize(
    ("to", "looks", "step"),
    [
        pytest.param("n1", seen(), Complete(), id="it leads"),
        pytest.param("n3", seen(), MoveLeader(1, "n1", "n3", 3), id="it will"),
        pytest.param(
            "n7",
            seen(),
            RejectChange("node n7 is not a voter of group 1; the voters are n1, n2, n3"),
            id="no voter",
        ),
        pytest.param(
            "n3",
            seen(dead="n3"),
            RejectChange("node n3 is not running its replica of group 1"),
            id="dead",
        ),
        pytest.param(
            "n3", seen(**FILLING), Wait("group 1 is changing its membership"), id="one at a time"
        ),
        pytest.param("n3", seen(leader=""), Wait("group 1 has no leader"), id="nobody to ask"),
    ],
)
def test_the_next_step_of_a_transfer(to: str, looks: Statuses, step: ReplicaMoveStep) -> None:
    assert next_transfer(1, to, looks) == step


@pytest.mark.parametrize(
    ("to", "looks", "line"),
    [
        ("n1", seen(), "nothing to do"),
        ("n3", seen(), "transfer leadership from n1 to n3"),
        ("n3", seen(**FILLING), "wait: group 1 is changing its membership"),
        ("n7", seen(), "refused: node n7 is not a voter of group 1; the voters are n1, n2, n3"),
    ],
)
def test_outline_describes_leadership_transfer(to: str, looks: Statuses, line: str) -> None:
    assert describe_transfer(1, to, looks) == [f"group 1: {line}"]


def test_groups_of_a_node_are_found_by_their_leaders() -> None:
    looks = seen() | {"n2": None}

    assert groups_on("n2", looks) == (1,)
    assert groups_on("n7", looks) == ()


def observed(looks: Statuses, **states: NodeState) -> Observation:
    return Observation(looks, dict.fromkeys(looks, NodeState.ACTIVE) | states)


def evacuation(
    name: str, looks: Statuses, **states: NodeState
) -> tuple[MemberChange, ...] | RejectChange:
    return planned_moves([name], observed(looks, **states))


def test_a_departing_leader_hands_over_to_an_active_voter_if_there_is_one() -> None:
    move = MemberChange(1, ("n7",), ("n1",))

    assert next_step(move, seen(), {"n2"}) == MoveLeader(1, "n1", "n3", 3)
    assert next_step(move, seen(), {"n2", "n3"}) == MoveLeader(1, "n1", "n2", 2)


def test_drain_moves_replicas_to_least_loaded_nodes() -> None:
    two = seen()
    for name, id, leads in (("n1", 1, True), ("n2", 2, False), ("n4", 3, False)):
        status = two[name]
        assert status is not None
        more = replica(id, gid=2, leads=leads, voters=members("1:n1 2:n2 3:n4"))
        two[name] = status._replace(replicas=(*status.replicas, more))

    assert evacuation("n2", two) == (
        MemberChange(1, ("n7",), ("n2",)),
        MemberChange(2, ("n3",), ("n2",)),
    )
    assert evacuation("n7", two) == ()
    after_n7 = evacuation("n2", two, n7=NodeState.CORDONED)
    assert after_n7 == (MemberChange(1, ("n4",), ("n2",)), MemberChange(2, ("n3",), ("n2",)))

    under_way = seen(**FILLING)
    assert evacuation("n2", under_way) == (REPLACE,), "a move in progress keeps its target"


def test_drain_is_refused_without_an_eligible_target() -> None:
    crowded = {name: status for name, status in seen().items() if name in ("n1", "n2", "n3")}

    leaderless = seen(leader="") | {"n2": node("n2", replica(2, voters=members("1:n1 2:n2 3:n3")))}

    for cluster in (
        observed(crowded),
        observed(leaderless),
        observed(seen(dead="n4 n7"))._replace(dead=("n4", "n7")),
        observed(seen(), n4=NodeState.VACATED)._replace(full=("n7",)),
    ):
        assert isinstance(planned_moves(["n2"], cluster), RejectChange)


def test_a_drain_is_not_complete_while_a_group_of_its_node_is_silent() -> None:
    cluster = observed(seen(dead="n4 n7"))._replace(recorded={2: ["n4", "n7"]})

    assert next_drain_step(["n7"], cluster) == Wait("group 2 has no leader")


def test_drain_removes_learner_just_added_to_the_node() -> None:
    arriving = seen(learners=members("4:n7"), promote=(4,))

    assert next_drain_step(["n7"], observed(arriving)) == RemoveLearners(1, "n1", (4,))


def test_outline_lists_every_step_of_a_replacement() -> None:
    assert describe_change(REPLACE, seen(leader="n2")) == [
        "group 1: transfer leadership from n2 to n1",
        "group 1: create a learner on n7 and wait for it to catch up",
        "group 1: change the voters from n1, n2, n3 to n1, n3, n7 by joint consensus",
        "group 1: delete the replica on n2 when that node is running",
    ]
    assert describe_change(REPLACE, seen("1:n1 3:n3 4:n7")) == ["group 1: nothing to do"]


def test_outline_describes_in_place_replacement() -> None:
    own_place = MemberChange(1, ("n2",), ("n2",))
    wiped = {**seen(), "n2": node("n2")}

    assert describe_change(own_place, wiped) == [
        "group 1: create a learner on n2 and wait for it to catch up",
        "group 1: promote the learner to replace the voter that n2 lost",
    ]
    assert describe_change(own_place, seen()) == ["group 1: nothing to do"]


@dataclass
class World:
    """A group that follows its leader, and admin processes that may crash between any two calls."""

    rng: Random
    voters: dict[int, str] = field(default_factory=lambda: {1: "n1", 2: "n2", 3: "n3"})
    held: dict[str, int] = field(default_factory=lambda: {"n1": 1, "n2": 2, "n3": 3})
    learners: dict[int, str] = field(default_factory=dict)
    leaving: tuple[int, ...] = ()
    leader: int = 1
    next_id: int = 4
    filled: list[int] = field(default_factory=list)
    dead: frozenset[str] = frozenset()

    def seen(self) -> Statuses:
        everything: dict[str, NodeStatus | None] = {}
        for name in NODES:
            id = self.held.get(name)
            status = node(name)
            if id is not None:
                at = {
                    "voters": tuple(MemberStatus(i, n, "a") for i, n in self.voters.items()),
                    "learners": tuple(MemberStatus(i, n, "a") for i, n in self.learners.items()),
                    "promote": tuple(self.learners),
                    "leaving": self.leaving,
                }
                status = node(name, replica(id, leads=id == self.leader, **at))
            silent = name in self.dead or self.rng.random() < 0.15
            everything[name] = None if silent else status
        return everything

    def obey(self, step: ReplicaMoveStep) -> None:
        dies = self.rng.random() < 0.3
        match step:
            case BeginChange(_, _, add, remove) if not self.learners and not self.leaving:
                ids = {self.next_id + at: name for at, name in enumerate(add)}
                self.next_id += len(add)
                self.learners, self.leaving = ids, remove
                for id, name in ids.items():
                    if dies:
                        break
                    assert id not in self.filled and name not in self.held
                    self.filled.append(id)
                    self.held[name] = id
            case RemoveLearners(_, _, ids_) if set(ids_) <= set(self.learners):
                self.learners, self.leaving = {}, ()
            case MoveLeader(_, _, to, _) if to not in self.dead:
                self.leader = self.held[to]
        filled = all(self.held.get(name) == id for id, name in self.learners.items())
        if (self.learners or self.leaving) and filled and self.rng.random() < 0.5:
            stay = {i: n for i, n in self.voters.items() if i not in self.leaving}
            self.voters = stay | self.learners
            self.learners, self.leaving = {}, ()
            if self.leader not in self.voters:
                self.leader = min(self.voters)
        for name, id in list(self.held.items()):  # nodes drop replicas that are no longer members
            if id not in self.voters and id not in self.learners and self.rng.random() < 0.5:
                del self.held[name]


@pytest.mark.parametrize("seed", range(200))
def test_replacement_converges_after_interruption_at_any_step(seed: int) -> None:
    rng = Random(seed)
    world = World(rng, leader=rng.choice((1, 3)), dead=frozenset({"n2"} if seed % 2 else ()))

    for _ in count():
        step = next_step(REPLACE, world.seen())
        if isinstance(step, Complete):
            break
        world.obey(step)

    assert sorted(world.voters.values()) == ["n1", "n3", "n7"]


@pytest.mark.parametrize("seed", range(200))
def test_only_one_of_two_conflicting_replacements_completes(seed: int) -> None:
    """One change replaces n2 with n7, and the other replaces n2 with n4. Only one may succeed."""
    world = World(Random(seed))
    requests = [REPLACE, MemberChange(1, ("n4",), ("n2",))]
    ended: dict[MemberChange, ReplicaMoveStep] = {}

    for _ in count():
        for request in requests:
            step = next_step(request, world.seen())
            if isinstance(step, Complete) or (isinstance(step, RejectChange) and not step.busy):
                ended[request] = step
            elif request not in ended:
                world.obey(step)
        if len(ended) == len(requests):
            break

    assert sorted(world.voters.values()) in (["n1", "n3", "n4"], ["n1", "n3", "n7"])
    assert sum(isinstance(step, Complete) for step in ended.values()) == 1


RENEW = MemberChange(1, ("n2",), ("n2",))


@pytest.mark.parametrize(
    ("looks", "step"),
    [
        pytest.param(
            seen() | {"n2": node("n2")}, BeginChange(1, "n1", ("n2",), (2,)), id="its disk was lost"
        ),
        pytest.param(seen(), Complete(), id="it holds what it is counted for"),
        pytest.param(
            seen(dead="n2"),
            RejectChange(
                "the replica of group 1 on n2 is not responding; restart n2, or replace it with "
                "another node"
            ),
            id="silent: it may hold it",
        ),
        pytest.param(
            seen(learners=members("4:n2"), promote=(4,), leaving=(2,))
            | {"n2": node("n2", replica(4))},
            Wait("n2 is catching up in group 1: 9 of 9 entries"),
            id="the new one fills",
        ),
        pytest.param(
            seen(learners=members("4:n2"), promote=(4,), leaving=(2,)) | {"n2": node("n2")},
            RemoveLearners(1, "n1", (4,)),
            id="the disk was lost again",
        ),
        pytest.param(seen("1:n1 4:n2 3:n3"), Complete(), id="done"),
    ],
)  # fmt: skip
def test_a_voter_that_was_lost_is_replaced_on_its_own_node(
    looks: Statuses, step: ReplicaMoveStep
) -> None:
    assert next_step(RENEW, looks) == step


def test_a_lost_voter_is_not_replaced_without_a_majority() -> None:
    refused = next_step(RENEW, seen(dead="n3") | {"n2": node("n2")})

    assert isinstance(refused, BeginChange)  # two of three are live once the new replica catches up
    refused = next_step(RENEW, seen("1:n1 2:n2 3:n3 4:n4 5:n7", dead="n3 n4") | {"n2": node("n2")})
    assert isinstance(refused, BeginChange)
    refused = next_step(
        RENEW, seen("1:n1 2:n2 3:n3 4:n4 5:n7", dead="n3 n4 n7") | {"n2": node("n2")}
    )
    assert isinstance(refused, RejectChange)

"""Tests for group bootstrap, a reconciliation loop that can be interrupted at any step."""

from dataclasses import dataclass, field
from itertools import count
from random import Random

import pytest

from shardkv.cluster.admin.bootstrap import (
    AddMembers,
    BootstrapGroup,
    BootstrapStep,
    Complete,
    GroupSpec,
    RemoveLearners,
    Wait,
    count_disjoint_groups,
    next_step,
    place_groups,
)
from shardkv.protocol.admin import MemberStatus, NodeStatus, ReplicaStatus, Statuses

UUID = b"u" * 16


def member(replica: int, node: str) -> MemberStatus:
    return MemberStatus(replica, node, f"{node}:1")


def replica(
    id: int,
    *,
    role: str = "follower",
    voters: tuple[MemberStatus, ...] = (),
    learners: tuple[MemberStatus, ...] = (),
    outgoing: tuple[MemberStatus, ...] = (),
    uuid: bytes = UUID,
    term: int = 1,
) -> ReplicaStatus:
    return ReplicaStatus(
        gid=1, uuid=uuid, replica=id, role=role, stopped="", term=term, leader="", commit=1,
        applied=1, last=1, log_bytes=0, voters=voters, outgoing=outgoing, learners=learners,
        config_number=0, shards=(),
    )  # fmt: skip


def node(name: str, *replicas: ReplicaStatus) -> NodeStatus:
    return NodeStatus(
        node=name, cluster=b"c", version="0", pid=1, boot=1, uptime_ms=0, client="", peer="",
        http="", nshards=1, state="running", config_number=0, known=(), replicas=replicas,
    )  # fmt: skip


SPEC = GroupSpec(1, ("n1", "n2", "n3"))
INITIAL = replica(1, role="leader", voters=(member(1, "n1"),))
BLANK = {"n1": node("n1"), "n2": node("n2"), "n3": node("n3")}
STARTING = node("n3")._replace(state="starting")


@pytest.mark.parametrize(
    ("seen", "step"),
    [
        pytest.param(BLANK, BootstrapGroup(1, "n1"), id="nothing is there: the founder founds"),
        pytest.param(
            BLANK | {"n3": None},
            Wait("n3 must respond before group 1 can be created"),
            id="a silent node might hold the group already",
        ),
        pytest.param(
            BLANK | {"n4": None},
            Wait("n4 must respond before group 1 can be created"),
            id="even one that is not wished for",
        ),
        pytest.param(
            BLANK | {"n1": node("n1", INITIAL)},
            AddMembers(1, "n1", ("n2", "n3")),
            id="born: all others come in by one change",
        ),
        pytest.param(
            BLANK | {"n1": node("n1", INITIAL), "n3": None},
            AddMembers(1, "n1", ("n2",)),
            id="a silent node is left for later",
        ),
        pytest.param(
            BLANK | {"n3": STARTING},
            Wait("n3 must respond before group 1 can be created"),
            id="a starting node might hold the group already",
        ),
        pytest.param(
            BLANK | {"n1": node("n1", INITIAL), "n3": STARTING},
            AddMembers(1, "n1", ("n2",)),
            id="a starting node is added later",
        ),
        pytest.param(
            BLANK
            | {"n1": node("n1", INITIAL._replace(learners=(member(3, "n3"),))), "n3": STARTING},
            Wait("n3 is catching up in group 1"),
            id="a learner on a starting node is not removed",
        ),
        pytest.param(
            BLANK | {"n1": node("n1", INITIAL), "n2": node("n2", replica(2))},
            Wait("n2 has not deleted its previous replica of group 1 yet"),
            id="a removed replica would make its node refuse the new one",
        ),
        pytest.param(
            BLANK | {"n1": node("n1", INITIAL), "n2": node("n2", replica(2, term=0))},
            AddMembers(1, "n1", ("n2", "n3")),
            id="a removed replica that never participated is replaced",
        ),
        pytest.param(
            BLANK | {"n1": node("n1", INITIAL._replace(role="candidate"))},
            Wait("group 1 has no leader"),
            id="no leader, no step",
        ),
        pytest.param(
            BLANK | {"n1": node("n1", INITIAL._replace(stopped="broken"))},
            Wait("group 1 has no leader"),
            id="a stopped replica leads nobody",
        ),
        pytest.param(
            BLANK | {"n1": node("n1", INITIAL._replace(outgoing=(member(1, "n1"),)))},
            Wait("group 1 is changing its voters"),
            id="one change at a time",
        ),
        pytest.param(
            BLANK | {"n1": node("n1", INITIAL._replace(learners=(member(2, "n2"),)))},
            RemoveLearners(1, "n1", (2,)),
            id="a learner without a replica is struck, never filled",
        ),
        pytest.param(
            BLANK
            | {
                "n1": node("n1", INITIAL._replace(learners=(member(2, "n2"),))),
                "n2": node("n2", replica(2, uuid=b"other")),
            },
            RemoveLearners(1, "n1", (2,)),
            id="nor is one whose node holds another group's replica",
        ),
        pytest.param(
            BLANK
            | {
                "n1": node("n1", INITIAL._replace(learners=(member(2, "n2"),))),
                "n2": node("n2", replica(2)),
            },
            Wait("n2 is catching up in group 1"),
            id="a filled learner catches up by itself",
        ),
        pytest.param(
            BLANK
            | {
                "n1": node("n1", INITIAL._replace(learners=(member(2, "n2"), member(3, "n3")))),
                "n2": node("n2", replica(2)),
                "n3": node("n3", replica(3)),
            },
            Wait("n2, n3 are catching up in group 1"),
            id="so do two",
        ),
        pytest.param(
            {
                "n1": node("n1", replica(1, role="leader", term=1, voters=(member(1, "n1"),))),
                "n2": node("n2", replica(2, role="leader", term=2, voters=tuple(
                    member(i, f"n{i}") for i in (1, 2, 3)))),
                "n3": node("n3", replica(3)),
            },
            Complete(),
            id="of two who think they lead, the later term is asked",
        ),
    ],
)  # fmt: skip
def test_next_bootstrap_step_follows_from_observed_state(
    seen: Statuses, step: BootstrapStep
) -> None:
    assert next_step(SPEC, seen) == step


@dataclass
class World:
    """Nodes that execute steps, and an admin process that may crash between any two of its
    calls."""

    rng: Random
    held: dict[str, int] = field(default_factory=dict)  # node -> replica id
    voters: dict[int, str] = field(default_factory=dict)
    learners: dict[int, str] = field(default_factory=dict)
    next_id: int = 1
    founded: int = 0
    filled: list[int] = field(default_factory=list)
    nodes: tuple[str, ...] = ("n1", "n2", "n3", "n4")

    def seen(self) -> Statuses:
        everything: dict[str, NodeStatus | None] = {}
        for name in self.nodes:
            held = self.held.get(name)
            status = node(name)
            if held is not None:
                leads = held == min(self.voters)
                status = node(name, replica(
                    held,
                    role="leader" if leads else "follower",
                    voters=tuple(member(i, n) for i, n in self.voters.items()),
                    learners=tuple(member(i, n) for i, n in self.learners.items()),
                ))  # fmt: skip
            everything[name] = None if self.rng.random() < 0.2 else status
        return everything

    def dies(self) -> bool:
        return self.rng.random() < 0.3

    def obey(self, step: BootstrapStep) -> None:
        match step:
            case BootstrapGroup(_, name):
                self.founded += 1
                self.voters[1], self.held[name], self.next_id = name, 1, 2
            case AddMembers(_, _, names):
                ids = {name: self.next_id + i for i, name in enumerate(names)}
                self.next_id += len(names)
                self.learners |= {id: name for name, id in ids.items()}
                for name, id in ids.items():
                    if self.dies():
                        return
                    assert id not in self.filled, "a replica ID must be used only once"
                    self.filled.append(id)
                    self.held[name] = id
            case RemoveLearners(_, _, ids):
                for id in ids:
                    del self.learners[id]
            case Wait() | Complete():
                pass
        for id, name in list(self.learners.items()):
            if self.held.get(name) == id and self.rng.random() < 0.5:
                self.voters[id] = self.learners.pop(id)


@pytest.mark.parametrize("seed", range(200))
def test_bootstrap_converges_after_interruption_at_any_step(seed: int) -> None:
    world = World(Random(seed))
    spec = GroupSpec(1, ("n3", "n1", "n4"))

    for _ in count():
        step = next_step(spec, world.seen())
        if isinstance(step, Complete):
            break
        world.obey(step)

    assert sorted(world.voters.values()) == ["n1", "n3", "n4"]
    assert (world.founded, world.learners) == (1, {})


@pytest.mark.parametrize("replicas", [1, 2, 3, 5])
@pytest.mark.parametrize("groups", range(8))
@pytest.mark.parametrize("nodes", range(1, 8))
def test_replicas_are_spread_evenly(nodes: int, groups: int, replicas: int) -> None:
    names = [f"n{i}" for i in range(1, nodes + 1)]
    if replicas > nodes:
        return
    specs = place_groups(names, groups, replicas)

    assert [spec.gid for spec in specs] == list(range(groups + 1))
    assert all(len(set(spec.nodes)) == replicas for spec in specs)
    held = [sum(name in spec.nodes for spec in specs) for name in names]
    assert max(held) - min(held) <= 1


def test_groups_on_the_same_nodes_share_a_bootstrap_node() -> None:
    """This gives all of them the same initial leader."""
    three, six = [place_groups([f"n{at + 1}" for at in range(nodes)], 4, 3) for nodes in (3, 6)]

    assert [spec.nodes[0] for spec in three] == ["n1"] * 5
    assert [spec.nodes[0] for spec in six] == ["n1", "n4", "n1", "n4", "n1"]


def test_overlapping_groups_have_distinct_bootstrap_nodes() -> None:
    specs = place_groups(["n1", "n2", "n3", "n4"], 3, 3)

    assert len({spec.nodes[0] for spec in specs}) == 4


@pytest.mark.parametrize(
    ("nodes", "replicas", "sets"),
    [(1, 1, 1), (2, 3, 1), (3, 3, 1), (5, 3, 1), (6, 3, 2), (3, 1, 3)],
)
def test_disjoint_group_count_follows_nodes_and_replicas(
    nodes: int, replicas: int, sets: int
) -> None:
    assert count_disjoint_groups(nodes, replicas) == sets

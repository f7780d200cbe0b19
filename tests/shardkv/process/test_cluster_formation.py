"""Tests for automatic cluster formation.

Table-driven tests check the next step of a new node and of the first seed. A model with crashes,
lost disks and delayed messages checks that a second cluster never forms.
"""

from dataclasses import dataclass, field
from random import Random

import pytest

from shardkv.cluster.admin.bootstrap import GroupSpec, Wait
from shardkv.process.auto import with_default_addresses
from shardkv.process.cluster_formation import (
    Answers,
    Conflict,
    CreateCluster,
    FormationStep,
    JoinCluster,
    SeedReply,
    find_duplicate,
    next_for_bootstrap_node,
    next_for_new_node,
)
from shardkv.protocol.admin import NodeStatus, ReplicaStatus
from shardkv.settings.table import ConfigError

SEEDS = ("a:1", "b:1", "c:1")
ONE, OTHER = b"1" * 16, b"2" * 16
SELF = SeedReply(b"", 7)
BLANK = SeedReply(b"", 6)


def answers(a: SeedReply | None, b: SeedReply | None, c: SeedReply | None) -> Answers:
    return dict(zip(SEEDS, (a, b, c), strict=True))


@pytest.mark.parametrize(
    ("own", "seen", "step"),
    [
        pytest.param(
            "a:1", answers(SELF, BLANK, BLANK), CreateCluster(), id="all blank: the first seed"
        ),
        pytest.param("b:1", answers(BLANK, SELF, BLANK), Wait, id="nobody but the first founds"),
        pytest.param("d:1", answers(BLANK, BLANK, BLANK), Wait, id="nor one that is no seed"),
        pytest.param("a:1", answers(SELF, None, BLANK), Wait, id="who is silent may hold one"),
        pytest.param("a:1", answers(None, BLANK, BLANK), Wait, id="it cannot reach itself"),
        pytest.param(
            "a:1",
            answers(SeedReply(b"", 8), BLANK, BLANK),
            Wait,
            id="another process has its address",
        ),
        pytest.param(
            "a:1",
            answers(SELF, None, SeedReply(ONE)),
            JoinCluster(ONE, "c:1"),
            id="its disk was lost",
        ),
        pytest.param(
            "b:1", answers(SeedReply(ONE), SELF, None), JoinCluster(ONE, "a:1"), id="it joins"
        ),
        pytest.param(
            "d:1", answers(None, SeedReply(ONE), None), JoinCluster(ONE, "b:1"), id="a late one"
        ),
        pytest.param(
            "a:1", answers(SELF, SELF, BLANK), Wait, id="b's name is out of date: b may hold one"
        ),
        pytest.param(
            "b:1", answers(SeedReply(ONE), SELF, SeedReply(OTHER)), Conflict, id="two clusters"
        ),
    ],
)
def test_blank_node_chooses_expected_next_step(
    own: str, seen: Answers, step: FormationStep | type[FormationStep]
) -> None:
    decided = next_for_new_node(own, 7, SEEDS, seen)

    assert decided == step or type(decided) is step


@pytest.mark.parametrize(
    "seen",
    [
        pytest.param(answers(SELF, BLANK, BLANK), id="the first seed: all would wait for it"),
        pytest.param(answers(BLANK, SELF, BLANK), id="another one"),
        pytest.param(
            answers(SeedReply(ONE), SELF, SeedReply(ONE)), id="which the founder waits for"
        ),
    ],
)
def test_seed_alias_for_own_address_is_reported(seen: Answers) -> None:
    """With aliases such as 127.0.0.1 and localhost, only the node itself can tell that both are
    it."""
    step = next_for_new_node("127.0.0.1:1", 7, SEEDS, seen)

    assert isinstance(step, Wait)
    assert "resolves to this node, whose configured address is 127.0.0.1:1" in step.reason


@dataclass
class World:
    """Nodes and their disks. A disk is None, or the ID of the cluster that it was initialized
    for."""

    rng: Random
    disks: dict[str, bytes | None] = field(default_factory=lambda: dict.fromkeys(SEEDS))
    boots: dict[str, int] = field(
        default_factory=lambda: {seed: 1_000 * at for at, seed in enumerate(SEEDS, 1)}
    )
    decided: dict[str, FormationStep] = field(default_factory=dict)
    """Each node's next step, which it chose from a possibly outdated observation."""
    founded: int = 0

    def look(self, own: str) -> None:
        seen = {
            seed: None
            if self.rng.random() < 0.3
            else SeedReply(self.disks[seed] or b"", self.boots[seed])
            for seed in SEEDS
        }
        self.decided[own] = next_for_new_node(own, self.boots[own], SEEDS, seen)

    def act(self, own: str) -> None:
        match self.decided.pop(own, None):
            case JoinCluster(cluster, _):
                self.disks[own] = cluster
            case CreateCluster():
                self.founded += 1
                self.disks[own] = bytes([self.founded]) * 16

    def crash(self, own: str, *, lose_disk: bool) -> None:
        self.decided.pop(own, None)
        self.boots[own] += 1
        if lose_disk and sum(disk is not None for disk in self.disks.values()) > 1:
            self.disks[own] = None

    def turn(self) -> None:
        own = self.rng.choice(SEEDS)
        if self.rng.random() < 0.1:
            self.crash(own, lose_disk=self.rng.random() < 0.5)
        elif self.disks[own] is None and own not in self.decided:
            self.look(own)
        else:
            self.act(own)


@pytest.mark.parametrize("seed", range(200))
def test_no_second_cluster_forms_while_any_disk_survives(seed: int) -> None:
    world = World(Random(f"{seed}/forming"))

    for _ in range(200):
        world.turn()
        assert len({disk for disk in world.disks.values() if disk is not None}) <= 1

    assert world.founded == 1
    for _ in range(200):  # without further crashes, all nodes must join
        for own in SEEDS:
            if world.disks[own] is None:
                world.look(own)
                world.act(own)
    assert set(world.disks.values()) == {b"\x01" * 16}


def node(name: str, *gids: int, state: str = "running", config_number: int = 0) -> NodeStatus:
    held = tuple(
        ReplicaStatus(
            gid=gid, uuid=b"u" * 16, replica=1, role="leader", stopped="", term=1, leader=name,
            commit=1, applied=1, last=1, log_bytes=0, voters=(), outgoing=(), learners=(),
            config_number=0, shards=(),
        )
        for gid in gids
    )  # fmt: skip
    return NodeStatus(
        node=name, cluster=ONE, version="0", pid=1, boot=1, uptime_ms=0, client="", peer="",
        http="", nshards=1, state=state, config_number=config_number, known=(), replicas=held,
    )  # fmt: skip


def knowing(config_number: int, **known: str) -> NodeStatus:
    return node("x", config_number=config_number)._replace(known=tuple(known.items()))


@pytest.mark.parametrize(
    ("own", "statuses", "where"),
    [
        pytest.param("d:1", [knowing(1, b="b:1")], "", id="a new name"),
        pytest.param("d:1", [knowing(1, d="e:1")], "e:1", id="somebody else has it"),
        pytest.param("d:1", [knowing(1, d="d:1")], "", id="it was there before"),
        pytest.param("d:1", [knowing(0)], Wait, id="the seed has just started"),
        pytest.param("d:1", [knowing(0), knowing(1, d="e:1")], "e:1", id="another one knows"),
        pytest.param("d:1", [knowing(2, d="d:1"), knowing(1, d="e:1")], "", id="who knows more"),
        pytest.param("b:1", [knowing(0)], "", id="a seed, before the founding"),
    ],
)
def test_duplicate_node_name_is_detected(
    own: str, statuses: list[NodeStatus], where: str | type[Wait]
) -> None:
    found = find_duplicate("d", own, SEEDS, statuses)

    assert found == where or type(found) is where


def bootstrap_step(*statuses: NodeStatus | None, drew: bool = True, answers: bool = True) -> object:
    seen = dict(zip(SEEDS, statuses, strict=True))
    return next_for_bootstrap_node(
        SEEDS, seen, answers=answers, generated_id=drew, groups=2, replicas=5
    )


def test_unresponsive_controller_is_not_regrown_onto_seeds() -> None:
    """The controller may have been moved to other nodes, and all nodes may have just restarted."""
    step = bootstrap_step(node("x"), node("y", 1), node("z", 0), answers=False)

    assert isinstance(step, Wait) and "is not responding" in step.reason
    assert not isinstance(bootstrap_step(node("x"), node("y"), node("z"), answers=False), Wait), (
        "a controller that does not exist yet is bootstrapped"
    )


def test_bootstrap_groups_are_spread_over_the_seeds() -> None:
    wishes = bootstrap_step(node("x"), node("y"), node("z"))

    assert wishes == tuple([GroupSpec(gid, ("x", "y", "z")) for gid in (0, 1, 2)])
    # Resumes an interrupted bootstrap.
    assert bootstrap_step(node("x", 0), node("y", 1), node("z")) == wishes


@pytest.mark.parametrize(
    ("statuses", "reason"),
    [
        pytest.param((node("x"), None, node("z")), "b:1 must respond", id="a silent one"),
        pytest.param(
            (node("x"), node("y", state="starting"), node("z")), "y must be running", id="early"
        ),
        pytest.param((node("x"), node("x"), node("z")), "the same name: x, x, z", id="twins"),
        pytest.param((node("x"), node("y", 1), node("z")), "was lost", id="no controller left"),
        pytest.param(
            (node("x"), node("y", config_number=9), node("z")),
            "y has configuration 9",
            id="all replicas have moved off the seeds",
        ),
    ],
)
def test_bootstrap_waits_or_conflicts_on_unclear_seed_state(
    statuses: tuple[NodeStatus | None, ...], reason: str
) -> None:
    step = bootstrap_step(*statuses)

    assert isinstance(step, Wait | Conflict) and reason in step.reason


def test_wiped_first_seed_does_not_bootstrap_second_controller() -> None:
    """All seeds have just started, so none has received a configuration yet."""
    step = bootstrap_step(node("x"), node("y"), node("z"), drew=False)

    assert isinstance(step, Conflict) and "the controller is on other nodes" in step.reason
    begun = bootstrap_step(node("x"), node("y", 0), node("z"), drew=False)
    assert begun == bootstrap_step(node("x"), node("y"), node("z")), (
        "an interrupted bootstrap is completed"
    )


def test_peer_and_http_addresses_default_from_client_address() -> None:
    environment = {"SHARDKV_CLIENT": "kv-0.kv:7400", "SHARDKV_HTTP": "kv-0.kv:80"}

    assert with_default_addresses({}, environment) == {"peer": "kv-0.kv:7401"}
    assert with_default_addresses({"client": "[::1]:5"}, {}) == {
        "client": "[::1]:5", "peer": "[::1]:6", "http": "[::1]:7"
    }  # fmt: skip
    with pytest.raises(ConfigError, match="SHARDKV_CLIENT"):
        with_default_addresses({}, {})

"""Draws a cluster and its history from a seed."""

from pathlib import Path
from random import Random
from typing import Final, NamedTuple

from tests.allocation.network import STEP_METHODS
from tests.support import stored_plans

MIB: Final = 2**20
NODES_MAX: Final = 12
MOMENTS: Final = (
    *[f"{when} {method}" for method in STEP_METHODS for when in ("before", "after")],
    "during catch-up",
    "during migration",
)


class NodeSpec(NamedTuple):
    """A node and its disk.

    Attributes:
        capacity: The size of the disk, as a multiple of one copy of all data. The disk of an
            initial node is enlarged if its initial replicas do not fit.
        used: The fraction of the disk that other programs use.
        shares_disk: Whether it runs on the machine and the disk of the previous node instead.
        fault: "wrong address", or a firewall "to one peer", "from one peer" or "to all peers".
    """

    capacity: float = 10.0
    used: float = 0.0
    zone: str = ""
    cpu_quota: float = 1.0
    shares_disk: bool = False
    fault: str = ""


class Event(NamedTuple):
    """A fault or an operator's action. `runner.py` defines them.

    Attributes:
        when: The seconds since the episode began, or one of `MOMENTS`.
        node: A name, "healer", "any", or "target" for the node that the moment concerns.
        amount: The duration in seconds, or the action's other number.
        skip: How often the moment passes before the event happens.
    """

    when: float | str
    action: str
    node: str = "any"
    amount: float = 0.0
    spec: NodeSpec = NodeSpec()
    skip: int = 0


class Scenario(NamedTuple):
    """A cluster and its history. After each episode, the faults end and the cluster must recover.

    Attributes:
        copy_seconds: How long it takes to copy all data once.
        skew: How much larger one group's shards are than the others.
        load: The operations per second on all shards.
        load_skew: How much busier one group's shards are than the others.
        replicas: The number of voters of the first data groups, if it is not the default factor.
        preference: Which alternative the operator picks if a line of advice offers several.
        estimate: The size that leaders report for a shard, as a multiple of what a copy takes.
    """

    seed: int
    nodes: tuple[NodeSpec, ...]
    episodes: tuple[tuple[Event, ...], ...]
    factor: int = 3
    groups: int = 1
    replicas: tuple[int, ...] = ()
    shards: int = 64
    data_bytes: int = 200 * MIB
    copy_seconds: float = 6.0
    skew: float = 1.0
    load: float = 0.0
    load_skew: float = 1.0
    preference: int = 0
    estimate: float = 1.0

    def save(self, path: Path) -> None:
        path.write_text(stored_plans.dumps(self) + "\n")

    @classmethod
    def from_file(cls, path: Path) -> "Scenario":
        return stored_plans.loads(path.read_text(), (cls, NodeSpec, Event))


OUTAGES: Final = ("crash", "crash", "flap", "die", "failover", "return while replaced")
_AIMED: Final = ("crash", "die", "fill", "firewall", "failover", "cordon", "drain")
_COMMANDS: Final = (
    *("cordon", "drain", "forget", "add-replica", "add-replica", "remove-replica", "replace"),
    *("move", "growth off", "copies", "transfer"),
)
LEFTOVERS: Final = (
    "lone founder",
    "unreachable founder",
    "dead founder",
    "forgotten founder",
    "unjoined group",
)


def generate(seed: int) -> Scenario:
    rng = Random(seed)
    count = rng.choice([1, 2, 3, 3, 3, 3, 3, 3, 4, 4, 4, 5, 5, 6, 6, 6, rng.randint(7, NODES_MAX)])
    factor = rng.choice([1, 2, 3, 3, 3, 3, 3, 5])
    zones = rng.choice([0, 0, 0, 2, 3, 3, 4])
    is_uneven = rng.random() < 0.5
    rng.random()  # Without this draw, the recorded seeds would select other scenarios.
    drawn = 0

    def node(*, joins: bool) -> NodeSpec:
        nonlocal drawn
        drawn += 1
        zone = rng.randrange(zones) if zones and rng.random() < 0.2 else drawn % max(1, zones)
        spec = NodeSpec(
            zone="abcd"[zone] if zones else "",
            cpu_quota=rng.choice([0.25, 0.5, 1.0, 1.0, 1.0]),
        )
        if is_uneven:
            spec = spec._replace(
                capacity=rng.choice([0.2, 0.5, 1.0, 1.5, 3.0, 10.0]),
                used=rng.choice([0.0, 0.0, 0.0, 0.3, 0.6, 0.85]),
                shares_disk=rng.random() < 0.15,
            )
        if joins and rng.random() < 0.25:
            faults = ["wrong address", "wrong address", "to one peer", "from one peer"]
            spec = spec._replace(fault=rng.choice([*faults, "to all peers"]))
        return spec

    def event(action: str, when: float | str | None = None, on: str = "any") -> Event:
        amount = rng.choice([0.9, 0.96, 0.96, 1.0]) if "fill" in action else rng.randint(1, 25)
        return Event(rng.randint(0, 12) if when is None else when, action, on, amount)

    def aimed(actions: tuple[str, ...]) -> Event:
        moment = rng.choice([*MOMENTS, *MOMENTS[-2:] * 2])
        on = rng.choice(["target", "target", "target", "healer", "any"])
        return event(rng.choice(actions), moment, on)._replace(skip=rng.choice([0, 0, 1, 2]))

    def joins() -> list[Event]:
        wanted = min(rng.choice([1, 1, 1, 2, 3]), NODES_MAX - drawn)
        return [Event(rng.randint(0, 4), "join", spec=node(joins=True)) for _ in range(wanted)]

    def episode() -> tuple[Event, ...]:
        kind = rng.choice(["growth", "growth", "growth", "outage", "outage", "commands", "disks"])
        if kind == "outage":
            events = [event(rng.choice(OUTAGES)) for _ in range(rng.randint(1, 2))]
            return (*events, *[aimed(("crash", "failover")) for _ in range(rng.randint(0, 1))])
        if kind == "growth":
            events = joins() + [event(rng.choice(OUTAGES + _COMMANDS))] * (rng.random() < 0.3)
        elif kind == "commands":
            events = [event(rng.choice(_COMMANDS)) for _ in range(rng.randint(1, 3))]
        else:
            events = [event(rng.choice(["fill", "fill", "fill all", "wipe", "wipe"]))]
        return (*events, *[aimed(_AIMED) for _ in range(rng.choice([0, 1, 1, 2]))])

    nodes = tuple([node(joins=False) for _ in range(count)])
    first: tuple[Event, ...] = ()
    if rng.random() < 0.15 and count < NODES_MAX:
        first = (Event(0, rng.choice(LEFTOVERS), spec=node(joins=False)),)
    groups = rng.choice([max(1, count // factor)] * 3 + [rng.randint(1, 4)])
    return Scenario(
        seed,
        nodes,
        (first, *[episode() for _ in range(rng.choice([1, 2, 2]))]),
        factor=factor,
        groups=min(groups, 8),
        replicas=(rng.choice([1, 3, 5]),) if rng.random() < 0.2 else (),
        shards=rng.choice([8, 16, 64, 64, 64]),
        data_bytes=rng.choice([200, 2_000, 50_000]) * MIB,
        copy_seconds=rng.choice([2.0, 6.0, 20.0]),
        skew=rng.choice([1.0, 1.0, 1.0, 1.0, 8.0]),
        load=rng.choice([0.0, 0.0, 200.0, 6000.0]),
        load_skew=rng.choice([1.0, 1.0, 1.0, 8.0]),
        preference=rng.randrange(6),
        estimate=rng.choice([0.1, 1.0, 1.0, 1.0, 10.0]),
    )

"""Builders for the node and replica reports that admin commands read."""

from shardkv.protocol.admin import MemberStatus, NodeStatus, ReplicaStatus

UUID = b"u" * 16
NODES = ("n1", "n2", "n3", "n4", "n7")


def members(nodes: str) -> tuple[MemberStatus, ...]:
    """Build members from text such as `"1:n1 4:n7"`."""
    pairs = (word.split(":") for word in nodes.split())
    return tuple(MemberStatus(int(id), node, f"{node}:1") for id, node in pairs)


def replica(id: int, *, leads: bool = False, gid: int = 1, **what: object) -> ReplicaStatus:
    made = ReplicaStatus(
        gid=gid, uuid=UUID, replica=id, role="leader" if leads else "follower", stopped="", term=1,
        leader="", commit=9, applied=9, last=9, log_bytes=0, voters=(), outgoing=(), learners=(),
        config_number=0, shards=(),
    )  # fmt: skip
    return made._replace(**what)  # type: ignore[arg-type]


def node(name: str, *replicas: ReplicaStatus, state: str = "running") -> NodeStatus:
    return NodeStatus(
        node=name, cluster=b"c", version="0", pid=1, boot=1, uptime_ms=0, client="", peer="",
        http="", nshards=1, state=state, config_number=0, known=(), replicas=replicas,
    )  # fmt: skip


def seen(
    voters: str = "1:n1 2:n2 3:n3", *, leader: str = "n1", dead: str = "", **what: object
) -> dict[str, NodeStatus | None]:
    """Build the reports of all `NODES` for a group in which every voter has its replica."""
    held = {member.node: member for member in members(voters)}
    everything: dict[str, NodeStatus | None] = {}
    for name in NODES:
        mine = held.get(name)
        at = {"voters": members(voters), **what} if name == leader else {}
        replicas = () if mine is None else (replica(mine.replica, leads=name == leader, **at),)
        everything[name] = None if name in dead.split() else node(name, *replicas)
    return everything

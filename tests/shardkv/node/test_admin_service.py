"""Tests for the admin requests that a node accepts or rejects, on a real core without a network."""

import asyncio
from collections.abc import Coroutine
from dataclasses import dataclass, field
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from labrpc.errors import Refused
from labrpc.sim.loop import run
from raft.core.codec import encode_membership
from raft.core.messages import AppendEntries
from raft.core.raft import Raft
from raft.disk.log_store import ReplicaRecord
from raft.types import Entry, EntryId, EntryKind, GroupId, GroupUuid, Index, Member, Role, Term
from shardctrler.types import Directory, View, first_config
from shardkv.node.admin_service import AdminService
from shardkv.node.replica_removal import proves_removal
from shardkv.protocol.admin import (
    Ack,
    ChangeMembers,
    CreateGroup,
    CreateReplica,
    encode,
)
from shardkv.protocol.recovery import SUPERSEDED
from shardkv.upgrade.previous_release.monitoring import serve_healing
from tests.support.builders import (
    N1,
    N2,
    beat_reply,
    core,
    effects,
    empty,
    id_of,
    leader,
    log_of,
    membership,
)

G, UUID, OTHER = GroupId(1), GroupUuid(b"u" * 16), GroupUuid(b"o" * 16)
BOOT = 7
RECORD = ReplicaRecord(G, UUID, N1, 1)


@dataclass
class FakeReplica:
    """A Raft core whose disk and state machine complete immediately."""

    core: Raft
    record: ReplicaRecord = RECORD
    stop_reason: str | None = None
    leader: Member | None = None
    gid, uuid, has_leader_contact, lag_seconds = G, UUID, False, 0.0

    @property
    def id(self) -> int:
        return self.record.replica

    @property
    def is_leader(self) -> bool:
        return self.core.role is Role.LEADER

    @property
    def applied(self) -> Index:
        return self.core.applied

    def change_members(self, **change: Any) -> EntryId:
        placed = self.core.change_members(**change)
        effects(self.core)
        return placed


class FakeController:
    """A controller in which no node is cordoned."""

    async def newest(self, *, timeout: float) -> View:
        return View(first_config(4), Directory())


@dataclass
class FakeHost:
    node = "n1"
    log_bytes = config_number = staticmethod(lambda gid: 0)
    shards = staticmethod(lambda gid: ())
    client = FakeController()
    replicas: dict[GroupId, FakeReplica] = field(default_factory=dict)
    did: list[object] = field(default_factory=list)

    def records(self) -> list[ReplicaRecord]:
        return [replica.record for replica in self.replicas.values()]

    async def create_replica(self, record: ReplicaRecord) -> None:
        self.did.append((record.uuid, record.replica))

    async def drop_replica(self, gid: GroupId) -> None:
        del self.replicas[gid]
        self.did.append("dropped")

    async def start(self, gid: GroupId) -> None:
        self.did.append("started")

    async def check_new_members(self, gid: GroupId, nodes: object) -> None:
        """Every node runs this version."""


def service_of(host: FakeHost) -> AdminService:
    return AdminService(lambda: None, BOOT, host, host, Random(1))  # type: ignore[arg-type, return-value]


def refused(work: Coroutine[Any, Any, object]) -> str:
    async def main() -> object:
        return await work

    with pytest.raises(Refused) as caught:
        run(main())
    return caught.value.code


def test_request_with_wrong_boot_id_is_aborted() -> None:
    """The sender saw the node before a restart, in which it may have lost data."""
    host = FakeHost()
    service = service_of(host)

    assert refused(service.create_group(CreateGroup(1, BOOT - 1))) == "ABORTED"
    assert refused(service.create_replica(CreateReplica(1, UUID, 2, BOOT + 1))) == "ABORTED"
    assert host.did == []


@pytest.mark.parametrize(
    ("here", "uuid", "is_replaced"),
    [
        pytest.param(FakeReplica(core(1)), UUID, True, id="blank"),
        pytest.param(FakeReplica(core(1, term=3)), UUID, False, id="it may have voted"),
        pytest.param(FakeReplica(core(1, "1")), UUID, False, id="it holds entries"),
        pytest.param(
            FakeReplica(core(1, "1"), stop_reason=SUPERSEDED), OTHER, True, id="superseded"
        ),
        pytest.param(
            FakeReplica(core(1, "1"), stop_reason=SUPERSEDED), UUID, False, id="of this uuid"
        ),
        pytest.param(FakeReplica(core(1, "1"), stop_reason="damaged"), OTHER, False, id="damaged"),
    ],
)
def test_create_replica_replaces_only_a_replica_without_promises(
    here: FakeReplica, uuid: GroupUuid, is_replaced: bool
) -> None:
    host = FakeHost({G: here})
    wanted = CreateReplica(G, uuid, 5, BOOT)

    if is_replaced:
        assert run(service_of(host).create_replica(wanted)) == Ack()
        assert host.did == ["dropped", (uuid, 5), "started"]
    else:
        assert refused(service_of(host).create_replica(wanted)) == "ALREADY_EXISTS"
        assert host.did == []


def change(index: int, term: int, *voters: int, learners: tuple[int, ...] = ()) -> Entry:
    data = encode_membership(membership(*voters, learners=learners))
    return Entry(Index(index), Term(term), EntryKind.MEMBERSHIP, data)


def test_only_a_committed_membership_proves_a_removal() -> None:
    """An uncommitted change may be rolled back, whichever members it adds or removes, but the
    status "removed" is final."""
    log = log_of("1", at=membership(1, 2, 3))
    log.append((change(2, 1, 1, 2, learners=(4,)),))
    replica = FakeReplica(core(1, log=log, applied=1))
    service = service_of(FakeHost({G: replica}))

    handlers = {}
    serve_healing(SimpleNamespace(serve=handlers.__setitem__), service._host, None)

    def removed(uuid: bytes = UUID) -> list[int]:
        status = service._replica_status(replica)
        found = [id for id in range(1, 6) if proves_removal(status, uuid, id)]
        replies = {id: run(handlers["admin.standing"](encode((G, uuid, id)))) for id in range(1, 6)}
        assert [id for id in replies if replies[id] == encode(("removed",))] == found, "for 0.9.0"
        return found

    assert removed() == []
    replica.core.step(AppendEntries(N2, N1, Term(1), id_of(2, 1), (), Index(2)), 100.0)
    effects(replica.core)
    assert (removed(), removed(OTHER)) == ([3], [])


def leading() -> FakeReplica:
    """Return a leader that has recently heard from every follower."""
    replica = leader(1, voters=membership(1, 2, 3))
    replica.tick(replica.deadline)
    effects(replica)
    for follower in (2, 3):
        replica.step(beat_reply(follower, replica, 1, 1), 110.0)
    return FakeReplica(replica)


def test_member_change_fails_if_new_leader_overwrites_its_entry() -> None:
    """An equivalent entry does not count while it is uncommitted, because it may be truncated
    too."""

    async def main() -> None:
        replica = leading()
        service = service_of(FakeHost({G: replica}))
        asked = asyncio.ensure_future(
            service.change_members(ChangeMembers(G, UUID, (("n4", "n4:1"),)))
        )
        await asyncio.sleep(0)
        entries = (empty(2, 2), change(3, 2, 1, 2, 3, learners=(4,)))
        replica.core.step(AppendEntries(N2, N1, Term(2), id_of(1, 1), entries, Index(2)), 111.0)
        effects(replica.core)
        assert (replica.applied, replica.core.membership.learners[0].node) == (2, "n4")

        with pytest.raises(Refused, match="another membership change was committed first"):
            await asked

    run(main())


def test_learner_removal_is_refused_after_promotion() -> None:
    """The sender saw the replica as a learner, but it is now one of three live voters."""
    service = service_of(FakeHost({G: leading()}))

    with pytest.raises(Refused, match="has become a voter"):
        run(service.change_members(ChangeMembers(G, UUID, (), (3,), learners=1)))


def test_member_change_fails_when_leadership_is_lost() -> None:
    """Even if the replica leads again in a later term, its earlier entry may have been
    truncated."""

    async def main() -> None:
        replica = leading()
        service = service_of(FakeHost({G: replica}))
        asked = asyncio.ensure_future(
            service.change_members(ChangeMembers(G, UUID, (("n4", "n4:1"),)))
        )
        await asyncio.sleep(0)
        again = leader(1, "1", voters=membership(1, 2, 3), settled=False)
        assert again.term == replica.core.term + 1
        replica.core = again

        with pytest.raises(Refused, match="leadership was lost"):
            await asyncio.wait_for(asked, 1.0)

    run(main())

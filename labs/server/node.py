"""The node beneath a lab server: production code on a simulated disk and the lab network.

Every Raft-based lab builds on this. It has the log and data databases on a drive, a host with one
group whose voters are fixed at bootstrap, and lab network RPCs as its transport.
"""

from collections.abc import Sequence
from random import Random
from typing import Any, Final, Protocol

from labrpc.sim.disk import SimDrive
from labrpc.sim.labnet import Handler, LabEnd
from labs.server.sender import METHOD, CallSender
from raft.core.config import RaftConfig
from raft.disk.log_store import LogStore
from raft.disk.records import NodeIdentity, ReplicaRecord
from raft.host.frames import FrameCodec
from raft.host.host import CompactionConfig, Host
from raft.host.replica import Replica
from raft.host.sender import Sender
from raft.ports import StateMachine
from raft.types import (
    GroupId,
    GroupUuid,
    Member,
    Membership,
    NodeId,
    ReplicaId,
    SnapshotMeta,
)

GID: Final = GroupId(1)
UUID: Final = GroupUuid(b"the raft lab's g")
CLUSTER: Final = b"the raft lab's c"
LOG, DATA = "log", "data"


class Watcher(Protocol):
    """Hooks that observe a running node; see `simulator.checkers`."""

    def machine(self, name: str, inner: StateMachine) -> StateMachine: ...

    def sender(self, name: str, inner: Sender) -> Sender: ...

    def started(self, name: str, replica: Replica) -> None: ...

    def stopped(self, name: str) -> None: ...


class LabNode:
    """One server of a group. Create it with `open`, then call `start`."""

    def __init__(
        self,
        name: str,
        gid: GroupId,
        host: Host,
        store: LogStore,
        sender: CallSender,
        watcher: Watcher | None,
    ) -> None:
        self.name, self.gid, self.host = name, gid, host
        self.dead = False
        self._store, self._sender, self._watcher = store, sender, watcher

    @classmethod
    async def open(
        cls,
        peers: Sequence[LabEnd],
        me: int,
        drive: SimDrive,
        rng: Random,
        *,
        config: RaftConfig,
        names: Sequence[str] | None = None,
        gid: GroupId = GID,
        uuid: GroupUuid = UUID,
        compaction: CompactionConfig | None = None,
        watcher: Watcher | None = None,
    ) -> "LabNode":
        """Open the storage of server `me`, an index into `peers`.

        Args:
            peers: An endpoint for each server. The server's own is not used.
            drive: The persister. An empty drive creates a new server.
            rng: Randomizes the election timeouts.
            names: The names of all servers, in order.
        """
        everybody = names or [f"s{peer}" for peer in range(len(peers))]
        name = everybody[me]
        codec = FrameCodec(CLUSTER, NodeId(name), name)
        disk, slots = drive.disk(LOG), (drive.slot("promise-0"), drive.slot("promise-1"))
        identity = NodeIdentity(CLUSTER, NodeId(name))
        if any(slot.read() for slot in slots):
            store = await LogStore.open(disk, slots, identity)
        else:
            store = await LogStore.create(disk, slots, identity)
        if not store.replicas():
            initial_snapshot = SnapshotMeta(membership=_fixed_membership(everybody))
            record = ReplicaRecord(gid, uuid, ReplicaId(me + 1), incarnation=rng.getrandbits(62))
            await store.create_replica(record, initial_snapshot)

        def deliver(envelope: Any, address: str) -> None:
            host.deliver(envelope, address)

        sender = CallSender(dict(zip(everybody, peers, strict=True)), codec, deliver)
        host = Host(
            node=NodeId(name),
            address=name,
            log_store=store,
            data_disk=drive.disk(DATA),
            sender=watcher.sender(name, sender) if watcher is not None else sender,
            codec=codec,
            config=config,
            rng=rng,
            boot=store.boot,
            compaction=compaction or CompactionConfig(),
        )
        return cls(name, gid, host, store, sender, watcher)

    async def start(self, machine: StateMachine) -> Replica:
        """Load and start the replica, with `machine` as its state machine."""
        watcher = self._watcher
        watched = watcher.machine(self.name, machine) if watcher is not None else machine
        replica = await self.host.start_replica(self.gid, watched)
        if watcher is not None:
            watcher.started(self.name, replica)
        return replica

    @property
    def handlers(self) -> dict[str, Handler]:
        """The RPC handlers for this server's peers, by method name."""
        return {METHOD: self._sender.handle}

    def persist_bytes(self) -> int:
        """Return the size of the hard state and the log entries, without framing."""
        return self._store.bytes(self.gid)

    def kill(self) -> None:
        """Stop sending, storing and applying."""
        if self.dead:
            return
        self.dead = True
        self.host.stop("killed")
        self._store.abandon()
        self._sender.close()
        if self._watcher is not None:
            self._watcher.stopped(self.name)


def _fixed_membership(names: Sequence[str]) -> Membership:
    voters = [
        Member(ReplicaId(number + 1), NodeId(name), name) for number, name in enumerate(names)
    ]
    return Membership(voters=tuple(voters), next_id=ReplicaId(len(names) + 1))

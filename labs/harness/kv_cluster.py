"""The tester for the kvraft lab: servers, clerks with their own endpoints, and final checks.

The whole history is checked for linearizability at the end of every test, and whenever a test
requests it. A check that gives up fails the test. The Raft invariants are checked throughout.
"""

from collections.abc import Mapping, Sequence
from functools import partial
from random import Random
from typing import Any, Final, Protocol

from labrpc.sim.chance import RngStreams
from labrpc.sim.labnet import LabNetwork
from labs import kvraft
from labs.harness.clerks import (
    ClerkEnds,
    RecordedStringsClerk,
    RecordedVersionedClerk,
    Recorder,
    StringsClient,
    VersionedClient,
)
from labs.harness.edition import Edition, LabFailure, Tester
from labs.harness.servers import Make, ReplicatedServer, ServerGroup
from labs.server.compaction import NEVER
from labs.server.transport import LabTransport
from raft.core.config import RaftConfig

ELECTION_SECONDS: Final = 1.0
"""The unit of the tests' sleeps (electionTimeout in Go)."""
RAFT_STATE_FACTOR: Final = 8
"""The Raft state may be at most this many times `maxraftstate`."""

CONFIGS: Final[Mapping[Edition, RaftConfig]] = {
    Edition.E2024: kvraft.PLAIN,
    Edition.E2025: kvraft.PRODUCTION,
}
"""Each edition uses a different mode of the Raft core, so that the suites cover both."""


class MakeStrings(Protocol):
    def __call__(
        self, transport: LabTransport, servers: Sequence[str], rng: Random
    ) -> StringsClient: ...


class MakeVersioned(Protocol):
    def __call__(
        self, transport: LabTransport, servers: Sequence[str], rng: Random
    ) -> VersionedClient: ...


class KvCluster(Tester):
    """The Go tester's `config`: an async context manager that starts the servers.

    Args:
        count: The number of servers.
        seed: The seed for all randomness in the run.
        edition: The edition of the clerks and of the model that checks the history.
        reliable: Whether the network is reliable.
        maxraftstate: The snapshot threshold in bytes, or `NEVER` (-1) for no snapshots.
        make: Starts a server. If None, the project's own is used. The Raft invariants can be
            checked only on that one, but the tester's own checks apply to any server.
        strings, versioned: Create a clerk of the 2024 and 2025 edition.
    """

    def __init__(
        self,
        count: int,
        *,
        seed: str,
        edition: Edition,
        reliable: bool,
        maxraftstate: int = NEVER,
        make: Make[Any] | None = None,
        strings: MakeStrings = kvraft.Clerk,
        versioned: MakeVersioned = kvraft.VersionedClerk,
    ) -> None:
        super().__init__()
        chance = RngStreams(seed)
        self.edition = edition
        self.rng = chance.rng("tester")
        self.network = LabNetwork(chance.rng("network"))
        self.network.reliable = reliable
        self.group: ServerGroup[ReplicatedServer] = ServerGroup(
            make or partial(kvraft.KVServer.make, config=CONFIGS[edition]),
            count,
            self.network,
            chance,
            maxraftstate=maxraftstate,
        )
        self.recorder = Recorder()
        self.maxraftstate = maxraftstate
        self._watched = make is None
        self._strings, self._versioned = strings, versioned
        self._chance = chance
        self._clerks: dict[RecordedStringsClerk | RecordedVersionedClerk, ClerkEnds] = {}

    async def __aenter__(self) -> "KvCluster":
        await self.group.start_all()
        return self

    async def _end(self) -> None:
        for clerk in list(self._clerks):
            await self.delete(clerk)
        self.group.end()
        self.network.cleanup()
        self.group.invariants.finish()

    def _judge(self) -> None:
        self.check_linearizable()
        if self._watched and self.group.invariants.checks == 0:
            raise LabFailure("the invariant checker never ran")

    def _explain(self) -> None:
        self.recorder.look_for_contradiction(self.edition)

    # Clerks

    def strings(self, to: Sequence[int] | None = None) -> RecordedStringsClerk:
        """Create a clerk of the append edition (2024).

        Args:
            to: The servers that it can reach, or None for all.
        """
        ends, order, rng = self._new_ends(to)
        clerk = RecordedStringsClerk(
            self._strings(LabTransport(ends.ends), order, rng), self.recorder
        )
        self._clerks[clerk] = ends
        return clerk

    def versioned(self, to: Sequence[int] | None = None) -> RecordedVersionedClerk:
        """Create a clerk of the versioned edition (2025)."""
        ends, order, rng = self._new_ends(to)
        clerk = RecordedVersionedClerk(
            self._versioned(LabTransport(ends.ends), order, rng), self.recorder
        )
        self._clerks[clerk] = ends
        return clerk

    def _new_ends(self, to: Sequence[int] | None) -> tuple[ClerkEnds, list[str], Random]:
        number = self.recorder.clerks + 1
        rng = self._chance.rng(f"clerk/{number}")
        ends = ClerkEnds(self.network, number, self.group.names)
        ends.connect(self._names(to))
        order = list(self.group.names)
        rng.shuffle(order)  # a clerk's first server is not necessarily server 0
        return ends, order, rng

    def connect_clerk(
        self, clerk: RecordedStringsClerk | RecordedVersionedClerk, to: Sequence[int] | None = None
    ) -> None:
        """Let a clerk reach only these servers, or all servers if `to` is None."""
        self._clerks[clerk].connect(self._names(to))

    async def delete(self, clerk: RecordedStringsClerk | RecordedVersionedClerk) -> None:
        """Close a clerk and abort its pending calls."""
        ends = self._clerks.pop(clerk)
        await clerk.close()
        ends.delete()

    def _names(self, to: Sequence[int] | None) -> list[str]:
        return self.group.names if to is None else [self.group.names[i] for i in to]

    # Checks

    def check_linearizable(self) -> None:
        """Check that the history so far is linearizable."""
        self.recorder.judge(self.edition)

    def check_sizes(self) -> None:
        """Check the Raft state against `maxraftstate`. If that is -1, no snapshot may exist."""
        if self.maxraftstate > 0:
            size, most = self.group.log_size(), RAFT_STATE_FACTOR * self.maxraftstate
            if size > most:
                raise LabFailure(f"a log was not trimmed: {size} > {most} bytes")
        elif (size := self.group.snapshot_size()) > 0:
            raise LabFailure(
                f"found a snapshot of {size} bytes, but snapshots must not be used when "
                "maxraftstate is -1"
            )

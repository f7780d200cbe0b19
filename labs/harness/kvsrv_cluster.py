"""The tester for the single-server labs: one server, and clerks with one endpoint each."""

from random import Random
from typing import Final

from labrpc.sim.chance import RngStreams
from labrpc.sim.labnet import LabEnd, LabNetwork
from labs import kvsrv
from labs.harness.clerks import RecordedStringsClerk, RecordedVersionedClerk, Recorder
from labs.harness.edition import Edition, Tester
from labs.harness.kv_tests import Clients, StringsClient, check_elements

ITERATIONS: Final = 3
ITERATION_SECONDS: Final = 1.0
WORK_SECONDS_MAX: Final = 0.01
SERVER: Final = "s0"


class KvsrvCluster(Tester):
    """The Go tester's `config`, used as an async context manager.

    Args:
        seed: The seed for all randomness in the run.
        edition: Selects the server and the model that checks the history.
        reliable: Whether the network is reliable.
    """

    def __init__(self, *, seed: str, edition: Edition, reliable: bool) -> None:
        super().__init__()
        self._chance = RngStreams(seed)
        self.rng = self._chance.rng("tester")
        self.edition = edition
        self.network = LabNetwork(self._chance.rng("network"))
        self.network.reliable = reliable
        self.server = kvsrv.KVServer() if edition is Edition.E2024 else kvsrv.VersionedServer()
        self.network.add_server(SERVER, self.server.server)
        self.recorder = Recorder()
        self._ends: dict[RecordedStringsClerk | RecordedVersionedClerk, LabEnd] = {}
        self._ends_made = 0

    async def __aenter__(self) -> "KvsrvCluster":
        return self

    async def _end(self) -> None:
        self.network.cleanup()

    def _judge(self) -> None:
        self.recorder.judge(self.edition)

    def _explain(self) -> None:
        self.recorder.look_for_contradiction(self.edition)

    def end(self) -> LabEnd:
        """Create an endpoint that is connected to the server."""
        self._ends_made += 1
        end = self.network.make_end(self._ends_made)
        self.network.connect(end.name, SERVER)
        self.network.enable(end.name, True)
        return end

    def strings(self) -> RecordedStringsClerk:
        """Create a 2024 clerk whose calls are recorded."""
        end = self.end()
        clerk = RecordedStringsClerk(kvsrv.Clerk(end), self.recorder)
        self._ends[clerk] = end
        return clerk

    def versioned(self) -> RecordedVersionedClerk:
        """Create a 2025 clerk whose calls are recorded."""
        end = self.end()
        clerk = RecordedVersionedClerk(kvsrv.VersionedClerk(end), self.recorder)
        self._ends[clerk] = end
        return clerk

    async def delete(self, clerk: RecordedStringsClerk | RecordedVersionedClerk) -> None:
        await clerk.close()
        self.network.delete_end(self._ends.pop(clerk).name)


async def many_strings(cluster: KvsrvCluster, clients: int) -> None:
    """Run the 2024 GenericTest, in which each client writes and verifies its own key."""
    checker = cluster.strings()
    for _ in range(ITERATIONS):
        running = Clients(clients, WORK_SECONDS_MAX)
        clerks = [cluster.strings() for _ in range(clients)]
        bodies = [
            StringsClient(number, clerk, Random(cluster.rng.random()), keys=0, old_values=True).run(
                running
            )
            for number, clerk in enumerate(clerks)
        ]
        written = await running.run(bodies, ITERATION_SECONDS)
        for clerk in clerks:
            await cluster.delete(clerk)
        for number, count in enumerate(written):
            check_elements(number, await checker.get(str(number)), count)

"""Runs with bulk writers (`--also bulk`).

Additional clients write many registers at once, as `put_many` and imports do. They also write
registers in transactions across groups, whose locks the chunks of a bulk write then meet. Each key
of a bulk write is an operation of its own in the history, with its own outcome, so the ordinary
checks find a key that was written twice, late, or despite an error.
"""

import asyncio
from random import Random
from typing import Final

from shardkv.common.types import Put
from shardkv.errors import OutcomeUnknown, ShardKVError
from simulator.cluster import SimCluster
from simulator.history import History, Kind
from simulator.workload import DEFINITE_FAILURES, Workload, WorkloadConfig

BULK: Final = "bulk"
CLIENTS: Final = 3
FIRST_CLIENT: Final = 1000
"""The number of the first bulk writer in the history, above those of all other clients."""
SHORT_TIMEOUT_SECONDS: Final = 0.3


class BulkWriters(Workload):
    """The bulk writers of one run. They use the registers of the main workload."""

    def __init__(
        self, cluster: SimCluster, rng: Random, config: WorkloadConfig, history: History
    ) -> None:
        self._connections = [cluster.client() for _ in range(CLIENTS)]
        clerks = [clerk for clerk, _ in self._connections]
        super().__init__(clerks, rng, config, history, cluster.oracle, first_client=FIRST_CLIENT)

    async def run_for(self, seconds: float) -> None:
        asyncio.get_running_loop().call_later(seconds, self.stop)
        await self.run()
        for clerk, controller in self._connections:
            await clerk.close()
            await controller.close()

    async def _run_client(self, client: int) -> None:
        rng, written = self._rngs[client], 0
        while not self._stopping:
            written += 1
            value = b"%d.%d" % (FIRST_CLIENT + client, written)
            keys = rng.sample(self.registers, rng.randint(2, len(self.registers)))
            timeout = rng.choice((SHORT_TIMEOUT_SECONDS, self._config.timeout))
            if rng.random() < 0.3:
                await self.execute_batch(client, [Put(key, value) for key in keys[:3]], timeout)
            else:
                await self._put_many(client, keys, value, timeout)
            await asyncio.sleep(rng.uniform(0, self._config.pause_max))

    async def _put_many(self, client: int, keys: list[bytes], value: bytes, timeout: float) -> None:
        loop = asyncio.get_running_loop()
        operations = [
            self._history.begin(FIRST_CLIENT + client, Kind.PUT, key, value, loop.time())
            for key in keys
        ]
        rows = [(key, value, None) for key in keys]
        with self._checked(operations, timeout):
            outcomes = await self._clerks[client]._put_each(rows, None, timeout)
            for operation, outcome in zip(operations, outcomes, strict=True):
                if isinstance(outcome, OutcomeUnknown):
                    continue  # Its end time stays infinite.
                operation.ended = loop.time()
                operation.happened = not isinstance(outcome, DEFINITE_FAILURES)
                if not isinstance(outcome, ShardKVError):
                    operation.version = outcome
                elif operation.happened:
                    raise outcome

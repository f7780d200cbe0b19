"""The tester for the 2024 shard controller: three servers, clerks and configuration checks."""

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from random import Random
from typing import Final

from labrpc.sim.chance import RngStreams
from labrpc.sim.disk import SimDrive
from labrpc.sim.labnet import LabNetwork
from labrpc.transport import Address
from labs.harness.edition import LabFailure, Tester
from labs.harness.run_stats import note_operations
from labs.harness.shard_group import Ends, Group, shuffled
from labs.server.node import Watcher
from labs.shardctrler import Clerk, Config, ShardCtrler
from shardctrler.types import CONTROLLER

SERVERS: Final = 3
LEADER_SECONDS_MAX: Final = 3.0
QUERY_SECONDS: Final = 0.05


class ShardCtrlerCluster(Tester):
    """The Go tester's `config`: an async context manager that starts the servers.

    Args:
        network: The network to use. If None, a new one is created.
        prefix: The prefix of the server names, so that two controllers can share a network.
    """

    def __init__(
        self, *, seed: str, network: LabNetwork | None = None, prefix: str = "ctrler"
    ) -> None:
        super().__init__()
        chance = RngStreams(f"{seed}/{prefix}")
        self._chance = chance
        self.rng = chance.rng("tester")
        self.network = network or LabNetwork(chance.rng("network"))
        self._prefix = prefix
        self._clerks = 0
        names = [Address(f"{prefix}-{i}") for i in range(SERVERS)]
        self.group = Group(self.network, chance, CONTROLLER, names, self._start_server)

    async def _start_server(
        self, ends: Ends, me: int, drive: SimDrive, rng: Random, watcher: Watcher
    ) -> ShardCtrler:
        return await ShardCtrler.start(ends, me, drive, rng, watcher=watcher)

    async def __aenter__(self) -> "ShardCtrlerCluster":
        await self.group.start()
        return self

    async def _end(self) -> None:
        self.group.shutdown()
        self.network.cleanup()
        self.group.invariants.finish()

    def make_clerk(self) -> Clerk:
        """Create a clerk that tries the servers in its own random order."""
        self._clerks += 1
        name = f"{self._prefix}-clerk{self._clerks}"
        rng = self._chance.rng(name)
        return _CountedClerk(Ends(self.network, name, shuffled(rng, self.group.names)), rng)

    async def await_leader(self) -> int:
        """Poll all servers until exactly one is the leader, and return it.

        The Go test polls only one server, forever.
        """
        until = self._loop.time() + LEADER_SECONDS_MAX
        while self._loop.time() < until:
            leaders = [i for i, s in enumerate(self.group.servers) if s is not None and s.leads()]
            if len(leaders) == 1:
                return leaders[0]
            await asyncio.sleep(QUERY_SECONDS)
        raise LabFailure(f"no unique leader within {LEADER_SECONDS_MAX} s")


class _CountedClerk(Clerk):
    async def query(self, num: int) -> Config:
        note_operations(1)
        return await super().query(num)

    async def join(self, servers: Mapping[int, Sequence[str]]) -> None:
        note_operations(1)
        await super().join(servers)

    async def leave(self, gids: Sequence[int]) -> None:
        note_operations(1)
        await super().leave(gids)

    async def move(self, shard: int, gid: int) -> None:
        note_operations(1)
        await super().move(shard, gid)


async def check(clerk: Clerk, gids: Iterable[int]) -> Config:
    """Query the latest configuration and check that it balances all shards over exactly `gids`."""
    config = await clerk.query(-1)
    check_config(config, gids)
    return config


def check_config(config: Config, gids: Iterable[int]) -> None:
    expected = sorted(gids)
    if sorted(config.groups) != expected:
        raise LabFailure(f"got groups {sorted(config.groups)}, wanted {expected}")
    if not expected:
        return
    for shard, gid in enumerate(config.shards):
        if gid not in config.groups:
            raise LabFailure(
                f"shard {shard} is assigned to group {gid}, which is not in {expected}"
            )
    loads = [config.shards.count(gid) for gid in expected]
    if max(loads) - min(loads) > 1:
        raise LabFailure(f"not balanced: {dict(zip(expected, loads, strict=True))}")


def check_same(first: Config, second: Config) -> None:
    """Check that two configurations have the same number, shards, groups and server order."""
    if first != second:
        raise LabFailure(f"two configs differ:\n  {first}\n  {second}")


def check_stays(before: Config, after: Config, gids: Iterable[int]) -> None:
    """Check that no shard moved into one of these groups."""
    for gid in gids:
        for shard, owner in enumerate(after.shards):
            if owner == gid and before.shards[shard] != gid:
                raise LabFailure(
                    f"shard {shard} moved unnecessarily from group {before.shards[shard]} to "
                    f"group {gid}"
                )

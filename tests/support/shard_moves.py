"""An operator that moves shards between the groups of a real cluster."""

import asyncio

from tests.support.processes import Cluster, Seen, StatusPoller, leader_in, replicas_in

SHARDS = 8


class Operator:
    """Changes configurations through the CLI, and waits for the migrations to finish."""

    def __init__(self, cluster: Cluster, poller: StatusPoller) -> None:
        self._cluster, self._poller = cluster, poller
        self._number = 1
        self._killed = ""

    async def ctl(self, *words: str) -> None:
        ended = await asyncio.to_thread(self._cluster.cli, "ctl", *words, "--timeout", "20")
        assert ended.status == 0, ended
        self._number += 1
        assert ended.out == b"config %d\n" % self._number

    async def kill_leader_of(self, gid: int) -> None:
        self._killed = await self._poller.leader(gid)
        self._cluster.kill(self._killed)

    async def settle(self) -> None:
        """Restart the killed nodes, and wait until all shards serve in the newest configuration."""
        if self._killed:
            await asyncio.to_thread(self._cluster.restart, self._killed)
            self._killed = ""
        await self._poller.until(
            lambda seen: is_settled(seen, self._number), f"settled in config {self._number}", 40
        )


def is_settled(seen: Seen, number: int) -> bool:
    """Whether both groups have applied the configuration and every shard serves in one of them."""
    serving: list[int] = []
    for gid in (1, 2):
        leader = leader_in(seen, gid)
        replica = dict(replicas_in(seen, gid)).get(leader)
        if replica is None or replica.config_number != number:
            return False
        if any(shard.phase != "serving" for shard in replica.shards):
            return False
        serving += [shard.shard for shard in replica.shards]
    return sorted(serving) == list(range(SHARDS))

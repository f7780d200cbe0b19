"""Background scrubbing: detect divergent replicas at a low rate and have them replaced.

A group's leader compares its replicas one shard at a time, so that each shard is checked about once
a day (`comparison.py`). Each check costs one small log entry, and each replica reads its rows at
`RATE_BYTES` per second. No progress is kept across restarts or leader changes. A new leader starts
at a random shard, so no shard is skipped forever.

A replica is replaced automatically only if it is certainly the wrong one and no correct data can be
lost:

- Every voter responded, and all but one agree. The remaining voters are therefore alive and
  identical, and have everything committed up to that entry. With two voters, the difference is only
  reported.
- A second comparison identifies the same replica.
- No membership change is in progress, and `heal` is enabled.

That replica is then told to stop. It confirms the difference against its own digest, and deletes
its data once the others can commit without it (`replica_eviction.py`). The group then treats it as
a voter that lost its disk: its ID never votes again, and self-healing replaces it with a new
replica copied from the others (`healing/repair.py`). If it was the leader, another replica takes
over when it stops, so it is never the source of that copy.

An index that is damaged on all replicas is only reported.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from random import Random
from typing import Final

from labrpc.errors import RpcError
from labrpc.transport import Transport
from raft.host.background import cancel_and_wait, start_supervised_task
from raft.host.host import Host
from raft.host.replica import Replica
from raft.types import GroupId
from shardctrler.types import CONTROLLER
from shardkv.cluster.admin.replica_moves import title
from shardkv.cluster.verify.comparison import Comparison, DivergentReplica, Group, Verifier
from shardkv.protocol.admin import BadAdmin

log = logging.getLogger("shardkv.inspecting")

ROUND_SECONDS: Final = 24 * 3600.0
"""The approximate time in which every shard of a group is compared once."""
PAUSE_SECONDS_MIN: Final = 1.0
RATE_BYTES: Final = 4 * 1024 * 1024
RECHECK_SECONDS: Final = 120.0
"""The interval at which a divergent shard is compared again until it matches."""
COMPARE_SECONDS: Final = 3600.0
"""The timeout for reading one shard, after which it is skipped for this round."""
WHOLE_GROUP: Final = -1
"""A placeholder shard number for a group that is compared as a whole."""


class Scrubber:
    """The scrubber for the groups that this node leads, which runs from `start` until `close`.

    Args:
        addresses: Returns the currently known client address of each node.
        shards: Returns a group's local shards, including incoming and outgoing ones.
        heal: Whether a divergent replica is replaced or only reported.
    """

    def __init__(
        self,
        host: Host,
        transport: Transport,
        rng: Random,
        *,
        addresses: Callable[[], Mapping[str, str]],
        shards: Callable[[GroupId], Sequence[int]],
        heal: bool,
        round_seconds: float = ROUND_SECONDS,
    ) -> None:
        self._host = host
        self._transport = transport
        self._rng = rng
        self._addresses = addresses
        self._shards = shards
        self._heal = heal
        self._round_seconds = round_seconds
        self._due: dict[GroupId, float] = {}  # when each group's next comparison is due
        self._last: dict[GroupId, int] = {}  # the shard that was compared last
        self._differences: dict[tuple[GroupId, int], str] = {}
        self._recheck_at = 0.0
        self.compared = 0
        """The number of shards compared since startup."""
        self.found = 0
        """The number of divergent replicas found since startup."""
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        self._task = start_supervised_task(self._run, "replica scrubbing has stopped on this node")

    async def close(self) -> None:
        await cancel_and_wait(self._task)

    @property
    def warnings(self) -> tuple[str, ...]:
        """The unresolved differences, for `/health`."""
        return tuple(self._differences.values())

    @property
    def counts(self) -> tuple[int, int]:
        """The number of shards compared since startup, and the number that currently differ."""
        return self.compared, len(self._differences)

    async def _run(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            led = {gid: one for gid, one in self._host.replicas.items() if one.is_leader}
            for gid in [gid for gid in self._due if gid not in led]:
                del self._due[gid]
            for key in [one for one in self._differences if one[0] not in led]:
                del self._differences[key]  # The new leader will detect the difference again.
            for gid, replica in led.items():
                steps = max(1, len(self._shards_to_compare(gid)))
                pause = max(PAUSE_SECONDS_MIN, self._round_seconds / steps)
                if gid not in self._due:
                    self._due[gid] = loop.time() + pause * self._rng.random()
                if loop.time() >= self._due[gid]:
                    shards = self._next_shard(gid)
                    self._last[gid] = shards[0] if shards else WHOLE_GROUP
                    await self._scrub(gid, replica, shards)
                    self._due[gid] = loop.time() + pause
            if self._differences and loop.time() >= self._recheck_at:
                await self._recheck(led)
                self._recheck_at = loop.time() + RECHECK_SECONDS
            next_due = min(self._due.values(), default=loop.time() + self._round_seconds)
            await asyncio.sleep(min(max(next_due - loop.time(), PAUSE_SECONDS_MIN), 60.0))

    async def _recheck(self, led: Mapping[GroupId, Replica]) -> None:
        """Recheck the known differences, so that repairs are noticed before the next round."""
        for gid, shard in list(self._differences):
            if shard != WHOLE_GROUP and shard not in self._shards_to_compare(gid):
                self._differences.pop((gid, shard), None)  # The shard has moved to another group.
            else:
                await self._scrub(gid, led[gid], () if shard == WHOLE_GROUP else (shard,))

    def _shards_to_compare(self, gid: GroupId) -> Sequence[int]:
        """Return the shards to compare in turn, or none to compare the whole group at once.

        A leader without shards compares everything, because it may itself be the divergent replica.
        """
        return () if gid == CONTROLLER else self._shards(gid)

    def _next_shard(self, gid: GroupId) -> tuple[int, ...]:
        """Return the shard after the last one compared. A new leader starts at a random shard."""
        shards = self._shards_to_compare(gid)
        if not shards:
            return ()
        last = self._last.get(gid, self._rng.choice(shards))
        return (next((shard for shard in shards if shard > last), shards[0]),)

    async def _scrub(self, gid: GroupId, replica: Replica, shards: tuple[int, ...]) -> None:
        """Compare one shard of a group, or the whole group if `shards` is empty."""
        shard = shards[0] if shards else WHOLE_GROUP
        membership = replica.core.membership
        if membership.outgoing or membership.learners:
            return  # Skip the group while its membership is changing.
        found = await self._compare(gid, replica, shards)
        if found.failure:
            log.debug("group %d: replicas were not compared: %s", gid, found.failure)
            return
        self.compared += 1
        verdict = found.verdict
        if not verdict.divergent and not verdict.undecided:
            if found.damaged_indexes:  # The warning names no prefix, because `/health` shows it.
                self._report(gid, shard, found, "an index does not match its records")
            elif not found.skipped:
                self._differences.pop((gid, shard), None)
            return
        again = await self._compare(gid, replica, shards)
        before = {one.node for one in verdict.divergent}
        divergent = [one for one in again.verdict.divergent if one.node in before]
        if again.failure or not (divergent or again.verdict.undecided):
            return
        self._report_difference(gid, shard, again, divergent)
        if len(divergent) == 1 and not again.skipped and self._heal:
            await self._condemn(again, divergent[0])

    def _report_difference(
        self, gid: GroupId, shard: int, found: Comparison, divergent: Sequence[DivergentReplica]
    ) -> None:
        if divergent:
            names = ", ".join(one.node for one in divergent)
            text = f"the replica on {names} differs from the others"
        else:
            text = (
                f"the replicas on {', '.join(found.digests)} differ, and no majority "
                "shows which is correct"
            )
        if (gid, shard) not in self._differences:
            self.found += max(1, len(divergent))
        self._report(gid, shard, found, text)

    def _report(self, gid: GroupId, shard: int, found: Comparison, problem: str) -> None:
        what = title(gid) if shard == WHOLE_GROUP else f"{title(gid)}, shard {shard}"
        text = f"{what}: {problem}"
        if (gid, shard) not in self._differences:
            self._recheck_at = asyncio.get_running_loop().time() + RECHECK_SECONDS
            log.error("%s, at entry %d", text, found.index)
        self._differences[gid, shard] = f"{text} (run `shardkv ctl verify {gid}` for next steps)"

    async def _condemn(self, found: Comparison, divergent: DivergentReplica) -> None:
        try:
            await self._verifier().condemn(found, divergent)
        except (RpcError, BadAdmin) as error:  # The next comparison will find it again.
            log.warning(
                "failed to notify %s that its replica has diverged: %s", divergent.node, error
            )

    async def _compare(self, gid: GroupId, replica: Replica, shards: tuple[int, ...]) -> Comparison:
        voters = tuple(str(member.node) for member in replica.core.membership.voters)
        group = Group(gid, replica.record.uuid, str(self._host.node), voters)
        return await self._verifier().compare(
            group,
            deadline=asyncio.get_running_loop().time() + COMPARE_SECONDS,
            shards=shards,
            bytes_per_second=RATE_BYTES,
        )

    def _verifier(self) -> Verifier:
        return Verifier(self._transport, self._addresses())

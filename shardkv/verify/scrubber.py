"""Finds replicas that differ from the others, by itself and slowly, and has them made anew.

The node that leads a group compares its replicas, one shard after the other, so that each is looked
at about once a day (`comparison.py`). A shard takes one small log entry, and each replica reads its
rows at `RATE_BYTES` a second. Nothing is remembered over a restart or a change of leaders: whoever
comes next begins at a shard that chance picks, so none is left out for ever.

When a replica is made anew without anybody being asked. It must be certain which one is wrong, and
nothing that is right may be lost:

- every voter has answered, and all but one hold the same. So those that stay are all alive and
  alike, and have all that was committed up to that entry. Of two voters nobody knows, and it is
  only told;
- a second comparison finds the same one;
- no member comes or goes, and `heal` is on.

Then that replica is told to stop. It checks that it differs, by what it has hashed itself, and
deletes its data once the others go on without it (`replica_eviction.py`). From then on it is to its
group as a voter whose disk was lost: its id never votes again, and healing puts a new one in its
place, which the others fill (`healing/planner.py`). If it led the group, another one does from the
moment it stopped, so it fills nobody.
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
from shardkv.admin.replica_moves import title
from shardkv.protocol.admin import BadAdmin
from shardkv.verify.comparison import Comparison, DivergentReplica, Group, Verifier

log = logging.getLogger("shardkv.inspecting")

ROUND_SECONDS: Final = 24 * 3600.0
"""In about this time each shard of a group is compared once."""
PAUSE_SECONDS_MIN: Final = 1.0
RATE_BYTES: Final = 4 * 1024 * 1024
AGAIN_SECONDS: Final = 120.0
"""How often a shard that differed is compared again, until it does not."""
COMPARE_SECONDS: Final = 3600.0
"""A shard that takes longer to read is given up for this time."""
ALL: Final = -1
"""Stands for a shard where a group is compared as a whole."""


class Scrubber:
    """`start` it; it compares what is led here until `close`.

    Args:
        places: Node name -> where it takes clients' calls, as far as is known now.
        shards: The shards that a group holds here, awaits or gives away.
        heal: Whether a replica that differs is made anew; else it is only told.
    """

    def __init__(
        self,
        host: Host,
        transport: Transport,
        rng: Random,
        *,
        places: Callable[[], Mapping[str, str]],
        shards: Callable[[GroupId], Sequence[int]],
        heal: bool,
        round_seconds: float = ROUND_SECONDS,
    ) -> None:
        self._host = host
        self._transport = transport
        self._rng = rng
        self._places = places
        self._shards = shards
        self._heal = heal
        self._round_seconds = round_seconds
        self._due: dict[GroupId, float] = {}  # when the next shard of a group led here is compared
        self._last: dict[GroupId, int] = {}  # the shard that was compared last
        self._differences: dict[tuple[GroupId, int], str] = {}
        self._look_again_at = 0.0
        self.compared = 0
        """How many shards have been compared since the start."""
        self.found = 0
        """How many replicas were found to differ since the start."""
        self._task: asyncio.Task[None] | None = None

    def start(self) -> None:
        self._task = start_supervised_task(self._run, "replica scrubbing has stopped on this node")

    async def close(self) -> None:
        await cancel_and_wait(self._task)

    @property
    def warnings(self) -> tuple[str, ...]:
        """What was found and has not been put right yet, for `/health`."""
        return tuple(self._differences.values())

    @property
    def counts(self) -> tuple[int, int]:
        """How many shards have been compared since the start, and how many differ now."""
        return self.compared, len(self._differences)

    async def _run(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            led = {gid: one for gid, one in self._host.replicas.items() if one.leads}
            for gid in [gid for gid in self._due if gid not in led]:
                del self._due[gid]
            for gid, _ in [one for one in self._differences if one[0] not in led]:
                self._forget(gid)  # whoever leads it now finds out anew
            for gid, replica in led.items():
                pause = max(PAUSE_SECONDS_MIN, self._round_seconds / max(1, len(self._parts(gid))))
                if gid not in self._due:
                    self._due[gid] = loop.time() + pause * self._rng.random()
                if loop.time() >= self._due[gid]:
                    shards = self._next(gid)
                    self._last[gid] = shards[0] if shards else ALL
                    await self._inspect(gid, replica, shards)
                    self._due[gid] = loop.time() + pause
            if self._differences and loop.time() >= self._look_again_at:
                await self._look_again(led)
                self._look_again_at = loop.time() + AGAIN_SECONDS
            next_due = min(self._due.values(), default=loop.time() + self._round_seconds)
            await asyncio.sleep(min(max(next_due - loop.time(), PAUSE_SECONDS_MIN), 60.0))

    async def _look_again(self, led: Mapping[GroupId, Replica]) -> None:
        """Compare what differed once more: it is put right long before its turn comes again."""
        for gid, shard in list(self._differences):
            if shard != ALL and shard not in self._parts(gid):
                self._differences.pop((gid, shard), None)  # another group holds it by now
            else:
                await self._inspect(gid, led[gid], () if shard == ALL else (shard,))

    def _forget(self, gid: GroupId) -> None:
        for key in [key for key in self._differences if key[0] == gid]:
            del self._differences[key]

    def _parts(self, gid: GroupId) -> Sequence[int]:
        """What is compared one after the other; none: all at once. A leader that holds nothing may
        be the one that is wrong, and the others hold shards."""
        return () if gid == CONTROLLER else self._shards(gid)

    def _next(self, gid: GroupId) -> tuple[int, ...]:
        """The shard after the one that was compared last; a leader begins anywhere."""
        parts = self._parts(gid)
        if not parts:
            return ()
        last = self._last.get(gid, self._rng.choice(parts))
        return (next((part for part in parts if part > last), parts[0]),)

    async def _inspect(self, gid: GroupId, replica: Replica, shards: tuple[int, ...]) -> None:
        """Compare one shard of a group, or all of it."""
        shard = shards[0] if shards else ALL
        membership = replica.core.membership
        if membership.outgoing or membership.learners:
            return  # its members are changing: later
        found = await self._compare(gid, replica, shards)
        if found.trouble:
            log.debug("group %d: replicas were not compared: %s", gid, found.trouble)
            return
        self.compared += 1
        verdict = found.verdict
        if not verdict.odd and not verdict.undecided:
            if not found.skipped:
                self._differences.pop((gid, shard), None)
            return
        again = await self._compare(gid, replica, shards)
        before = {one.node for one in verdict.odd}
        odd = [one for one in again.verdict.odd if one.node in before]
        if again.trouble or not (odd or again.verdict.undecided):
            return
        self._tell(gid, shard, again, odd)
        if len(odd) == 1 and not again.skipped and self._heal:
            await self._condemn(again, odd[0])

    def _tell(
        self, gid: GroupId, shard: int, found: Comparison, odd: Sequence[DivergentReplica]
    ) -> None:
        what = title(gid) if shard == ALL else f"{title(gid)}, shard {shard}"
        if odd:
            names = ", ".join(one.node for one in odd)
            text = f"{what}: the replica on {names} differs from the others"
        else:
            text = (
                f"{what}: the replicas on {', '.join(found.held)} differ, and no majority "
                "shows which is correct"
            )
        if (gid, shard) not in self._differences:
            self.found += max(1, len(odd))
            self._look_again_at = asyncio.get_running_loop().time() + AGAIN_SECONDS
            log.error("%s, at entry %d", text, found.index)
        self._differences[gid, shard] = f"{text} (run `shardkv ctl verify {gid}` for next steps)"

    async def _condemn(self, found: Comparison, odd: DivergentReplica) -> None:
        try:
            await self._verifier().condemn(found, odd)
        except (RpcError, BadAdmin) as error:  # it is found again
            log.warning("failed to notify %s that its replica has diverged: %s", odd.node, error)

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
        return Verifier(self._transport, self._places())

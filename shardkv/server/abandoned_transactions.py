"""What a group's leader does about transactions over several groups whose client has stopped.

A shard that prepared a transaction keeps its keys locked until it hears what became of it. As a
rule its client says so within milliseconds. If a *part* is still there after two seconds, the
leader asks the transaction's home (`Settle`), which decides against it if nothing has been decided
yet, and then finishes the part. A home remembers an *outcome* until all shards have finished. If
one is still there after five seconds, its leader finishes them all, and forgets it.

These times are patience, not safety: who settles too early makes a client try again. Two leaders,
or a leader and a client that lives after all, may do the same twice
(`statemachine/two_phase_commit.py`).
"""

import asyncio
import logging
from collections.abc import Callable
from functools import partial
from typing import Final, TypeAlias

from raft.host.background import Work, cancel_and_wait, start_background_task
from shardctrler.types import ShardId
from shardkv.client.txn.transaction import ControlPending, Unnumbered
from shardkv.client.txn.transaction_runner import ControlOperations
from shardkv.errors import ShardKVError
from shardkv.protocol.commands import Finish, Forget, Settle, TransactionId
from shardkv.server.group import GroupServer
from shardkv.server.leader_task import LeaderTask
from shardkv.types import Answer, Code
from shardkv.util.text import quoted

log = logging.getLogger("shardkv.settling")

LOOK_SECONDS: Final = 0.5
PART_SECONDS: Final = 2.0
OUTCOME_SECONDS: Final = 5.0
ASK_SECONDS: Final = 5.0
"""How long one shard is asked before it is asked anew at a later look."""
AT_ONCE: Final = 64
"""Transactions that one leader settles at a time."""

SHOWN_MAX: Final = 3
"""Keys that a sentence about them names."""

_Left: TypeAlias = tuple[ShardId, TransactionId]
"""A part, by its shard, or an outcome, by its home."""


class TransactionResolver:
    """Done for one group by the replica that leads it.

    Args:
        errands: The node's client for this. It has one of its own: any other may be full of callers
            who wait for these very keys.
    """

    def __init__(self, server: GroupServer, errands: Callable[[], ControlOperations]) -> None:
        self._server = server
        self._errands = errands
        self._loop = asyncio.get_running_loop()
        self._under_way: dict[_Left, asyncio.Task[None]] = {}
        self._begun: dict[_Left, float] = {}  # when each was tried last
        self.unheard: dict[_Left, str] = {}
        """Parts whose home does not answer, and why: their keys stay locked."""
        self.settled = 0
        """Parts and outcomes that were settled here, since the node started."""
        self._task = LeaderTask(
            server.rsm,
            self._settle_old,
            "the resolver of abandoned transactions failed",
            self._leave,
        )

    def troubles(self, *, named: bool = True) -> tuple[str, ...]:
        """Which keys wait for which home, a sentence a shard.

        Args:
            named: Whether to name the keys; else only how many there are is told.
        """
        homes: dict[ShardId, tuple[TransactionId, str]] = {}
        for (shard, id_), why in self.unheard.items():
            homes.setdefault(shard, (id_, why))
        found = [
            f"group {self._server.gid}: cannot read or write {self._locked(shard, named)} in "
            f"shard {shard}: a transaction holds the locks, and its coordinator, shard "
            f"{id_.home}, is not responding ({why})"
            for shard, (id_, why) in sorted(homes.items())
        ]
        return tuple(found)

    def _locked(self, shard: ShardId, named: bool) -> str:
        keys = sorted(self._server.machine.locked_keys(shard))
        if not named:
            return f"{len(keys)} keys"
        more = f" and {len(keys) - SHOWN_MAX} other keys" if len(keys) > SHOWN_MAX else ""
        return (", ".join([quoted(key) for key in keys[:SHOWN_MAX]]) or "keys") + more

    def _leave(self) -> None:
        """The next leader settles what is under way."""
        for task in self._under_way.values():
            task.cancel()
        self.unheard.clear()

    async def close(self) -> None:
        """End it; the replica may go on."""
        await self._task.close()
        await cancel_and_wait(*self._under_way.values())

    async def _settle_old(self) -> None:
        machine = self._server.machine
        since: dict[_Left, float] = {}
        while True:
            await asyncio.sleep(LOOK_SECONDS)
            now = self._loop.time()
            before, since = since, {}
            due: list[tuple[_Left, Callable[[], Work]]] = []
            for shard, id_, floor in list(machine.parts()):
                left = (shard, id_)
                since[left] = before.get(left, now)
                if now - since[left] >= PART_SECONDS:
                    due.append((left, partial(self._settle, shard, id_, floor)))
            for id_, others in list(machine.outcomes()):
                left = (id_.home, id_)
                since[left] = before.get(left, now)
                if now - since[left] >= OUTCOME_SECONDS:
                    due.append((left, partial(self._finish, id_, others)))
            self.unheard = {left: why for left, why in self.unheard.items() if left in since}
            self._begun = {left: begun for left, begun in self._begun.items() if left in since}
            # Those of a home that is down would else take all places, again and again.
            due.sort(key=lambda each: self._begun.get(each[0], 0.0))
            for left, work in due:
                self._begin(left, work)

    def _begin(self, left: _Left, work: Callable[[], Work]) -> None:
        if left in self._under_way or len(self._under_way) >= AT_ONCE:
            return
        self._begun[left] = self._loop.time()
        task = self._under_way[left] = start_background_task(
            work(), "failed to resolve an abandoned transaction, so its keys remain locked"
        )
        task.add_done_callback(lambda _: self._under_way.pop(left, None))

    async def _settle(self, shard: ShardId, id_: TransactionId, floor: int) -> None:
        """Ask the home what became of it, and tell this shard."""
        answer = await self._ask(Settle(*id_, floor))
        if isinstance(answer, ShardKVError):
            self.unheard[shard, id_] = str(answer)
            return
        if answer.code is Code.OK:
            done = answer.facts == (1,)
        elif answer.code is Code.GONE:
            done = False  # a home that did it knows of it for as long as a part waits
        else:
            log.warning("shard %d did not report the outcome of %s: %s", id_.home, id_, answer)
            return
        log.info(
            "shard %d: resolving %s, which its client abandoned (committed: %s)", shard, id_, done
        )
        await self._ask(Finish(shard, id_, done))
        self.settled += 1

    async def _finish(self, id_: TransactionId, others: tuple[ShardId, ...]) -> None:
        """Tell all shards that it was done; after the last has heard it the home may forget it."""
        for shard in others:
            answer = await self._ask(Finish(shard, id_, True))
            if not isinstance(answer, Answer) or answer.code is not Code.OK:
                return
        await self._ask(Forget(id_.home, (id_,)))
        self.settled += 1

    async def _ask(self, command: Unnumbered) -> Answer | ShardKVError:
        errand = ControlPending(self._loop.create_future(), command)
        self._errands().start(errand, ASK_SECONDS)
        try:
            answer: Answer = await errand.future
        except ShardKVError as error:
            return error
        return answer

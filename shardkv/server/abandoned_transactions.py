"""Resolution of two-phase commit transactions that their client has abandoned.

A participant keeps its keys locked until it learns the transaction's outcome, which the client
normally sends within milliseconds. If a prepared part still exists 2 seconds after the group last
received a `Prepare` of its transaction, the participant's leader sends `Settle` to the home shard
(coordinator), which aborts the transaction if it is still undecided. The leader then finishes the
part accordingly. The pieces of a large transaction get 6 seconds. A client that is still sending
data restarts these periods with keepalives (`shardkv/client/txn/keepalive.py`).

The home shard keeps a commit record until all participants have finished. If a record still exists
after 5 seconds, the home shard's leader finishes every participant and deletes the record.

These timeouts affect only liveness: resolving a transaction too early just makes its client retry.
Every step is idempotent, so two leaders, or a leader and a client that is still alive, may run it
concurrently (`statemachine/two_phase_commit.py`).
"""

import asyncio
import logging
from collections.abc import Callable
from contextlib import nullcontext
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
PIECE_SECONDS: Final = 6.0
OUTCOME_SECONDS: Final = 5.0
ASK_SECONDS: Final = 5.0
"""Timeout of one request to a shard. A later scan retries it."""
AT_ONCE: Final = 64
"""Maximum number of transactions that one leader resolves concurrently."""
PIECES_AT_ONCE: Final = 4
"""Maximum number of pieces that it finishes concurrently. They may share one log entry."""

SHOWN_MAX: Final = 3
"""Maximum number of locked keys listed in a warning."""

_Left: TypeAlias = tuple[ShardId, TransactionId]
"""Identifies a prepared part by its shard, or a commit record by its home shard."""


class TransactionResolver:
    """Resolves a group's abandoned transactions while this replica is the leader.

    Args:
        control_operations: Returns the node's client for resolution. It is a dedicated client,
            because a shared one could be saturated by callers that wait for the locked keys.
    """

    def __init__(
        self, server: GroupServer, control_operations: Callable[[], ControlOperations]
    ) -> None:
        self._server = server
        self._control_operations = control_operations
        self._loop = asyncio.get_running_loop()
        self._under_way: dict[_Left, asyncio.Task[None]] = {}
        self._finishing_pieces = asyncio.Semaphore(PIECES_AT_ONCE)
        self._active: dict[TransactionId, bool] = {}
        """The prepared transactions, and whether each has sent a `Prepare` since the last scan."""
        server.proposal_filter.on_prepare = self._note_prepare
        self._begun: dict[_Left, float] = {}  # time of each item's last attempt
        self.unresponsive: dict[_Left, str] = {}
        """The last error for each part whose home shard is unresponsive. Its keys remain locked."""
        self.settled = 0
        """The number of parts and commit records resolved here since the node started."""
        self._task = LeaderTask(
            server.rsm,
            self._settle_old,
            "the resolver of abandoned transactions failed",
            self._leave,
        )

    def problems(self, *, named: bool = True) -> tuple[str, ...]:
        """Return one warning for each shard whose keys are blocked by an unresponsive home shard.

        Args:
            named: Whether to list the keys. If False, only their number is reported.
        """
        homes: dict[ShardId, tuple[TransactionId, str]] = {}
        for (shard, id_), why in self.unresponsive.items():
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

    def _note_prepare(self, id_: TransactionId) -> None:
        if id_ in self._active:
            self._active[id_] = True

    def _leave(self) -> None:
        """Cancel the resolutions in flight, which the next leader takes over."""
        for task in self._under_way.values():
            task.cancel()
        self.unresponsive.clear()

    async def close(self) -> None:
        """Stop the resolver. The replica may keep running."""
        await self._task.close()
        await cancel_and_wait(*self._under_way.values())

    async def _settle_old(self) -> None:
        machine = self._server.machine
        since: dict[_Left, float] = {}
        while True:
            await asyncio.sleep(LOOK_SECONDS)
            now = self._loop.time()
            before, since = since, {}
            active, self._active = self._active, {}
            due: list[tuple[_Left, Callable[[], Work]]] = []
            for shard, id_, floor in list(machine.parts()):
                left = (shard, id_)
                self._active[id_] = False
                since[left] = now if active.get(id_) else before.get(left, now)
                seconds = PIECE_SECONDS if machine.is_large(shard, id_) else PART_SECONDS
                if now - since[left] >= seconds:
                    due.append((left, partial(self._settle, shard, id_, floor)))
            for id_, others in list(machine.outcomes()):
                left = (id_.home, id_)
                since[left] = before.get(left, now)
                if now - since[left] >= OUTCOME_SECONDS:
                    due.append((left, partial(self._finish, id_, others)))
            self.unresponsive = {
                left: why for left, why in self.unresponsive.items() if left in since
            }
            self._begun = {left: begun for left, begun in self._begun.items() if left in since}
            # Try the least recently attempted first, or an unavailable home shard could occupy
            # every slot indefinitely.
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
        """Get the outcome from the home shard, and finish the local part accordingly."""
        answer = await self._ask(Settle(*id_, floor))
        if isinstance(answer, ShardKVError):
            self.unresponsive[shard, id_] = str(answer)
            return
        if answer.code is Code.OK:
            done = answer.facts == (1,)
        elif answer.code is Code.GONE:
            done = False  # a commit record would exist as long as a part is prepared
        else:
            log.warning("shard %d did not report the outcome of %s: %s", id_.home, id_, answer)
            return
        log.info(
            "shard %d: resolving %s, which its client abandoned (committed: %s)", shard, id_, done
        )
        is_large = self._server.machine.is_large(shard, id_)
        async with self._finishing_pieces if is_large else nullcontext():
            await self._ask(Finish(shard, id_, done))
        self.settled += 1

    async def _finish(self, id_: TransactionId, others: tuple[ShardId, ...]) -> None:
        """Commit every participant's part, and then delete the commit record."""
        for shard in others:
            answer = await self._ask(Finish(shard, id_, True))
            if not isinstance(answer, Answer) or answer.code is not Code.OK:
                return
        await self._ask(Forget(id_.home, (id_,)))
        self.settled += 1

    async def _ask(self, command: Unnumbered) -> Answer | ShardKVError:
        operation = ControlPending(self._loop.create_future(), command)
        self._control_operations().start(operation, ASK_SECONDS)
        try:
            answer: Answer = await operation.future
        except ShardKVError as error:
            return error
        return answer

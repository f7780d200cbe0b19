"""Resolution of two-phase commit transactions that their client has abandoned.

A participant keeps its keys locked until it learns the transaction's outcome, which the client
normally sends within milliseconds. If a prepared part still exists 2 seconds after the group last
received a `Prepare` of its transaction, the participant's leader sends `ResolveOutcome` to the home
shard (coordinator), which aborts the transaction if it is still undecided. The leader then finishes
the part accordingly. The pieces of a large transaction get 6 seconds. A client that is still
sending data restarts these periods with keepalives (`shardkv/client/txn/transaction_runner.py`).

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
from typing import Final

from raft.host.background import Work, cancel_and_wait, start_background_task
from shardctrler.types import ShardId
from shardkv.client.engine.operation import ControlPending, Unnumbered
from shardkv.client.engine.operations import Operations
from shardkv.common.types import Answer, Code
from shardkv.errors import ShardKVError
from shardkv.group.server.group import GroupServer
from shardkv.group.server.leader_task import LeaderTask
from shardkv.protocol.commands import Finish, ForgetOutcomes, ResolveOutcome, TransactionId
from shardkv.protocol.index_advice import describe_keys
from shardkv.protocol.indexes import GUARD, SUSPENSION_LEVEL

log = logging.getLogger("shardkv.settling")

SCAN_SECONDS: Final = 0.5
PART_TIMEOUT_SECONDS: Final = 2.0
PIECE_TIMEOUT_SECONDS: Final = 6.0
COMMIT_RECORD_SECONDS: Final = 5.0
REQUEST_SECONDS: Final = 5.0
"""Timeout of one request to a shard. A later scan retries it."""
CONCURRENCY_MAX: Final = 64
"""Maximum number of transactions that one leader resolves concurrently."""
CONCURRENT_PIECES_MAX: Final = 4
"""Maximum number of pieces that it finishes concurrently. They may share one log entry."""

type _Pending = tuple[ShardId, TransactionId]
"""Identifies a prepared part by its shard, or a commit record by its home shard."""


class TransactionResolver:
    """Resolves a group's abandoned transactions while this replica is the leader.

    Args:
        engine: Returns the node's engine for resolution, which sends `KV_TXN`. It is a dedicated
            one, because a shared one could be saturated by callers that wait for the locked keys.
    """

    def __init__(self, server: GroupServer, engine: Callable[[], Operations]) -> None:
        self._server = server
        self._engine = engine
        self._loop = asyncio.get_running_loop()
        self._in_flight: dict[_Pending, asyncio.Task[None]] = {}
        self._finishing_pieces = asyncio.Semaphore(CONCURRENT_PIECES_MAX)
        self._active: dict[TransactionId, bool] = {}
        """The prepared transactions, and whether each has sent a `Prepare` since the last scan."""
        server.proposal_filter.on_prepare = self._on_prepare
        self._attempted_at: dict[_Pending, float] = {}  # time of each item's last attempt
        self.unresponsive: dict[_Pending, str] = {}
        """The last error for each part whose home shard is unresponsive. Its keys remain locked."""
        self.resolved = 0
        """The number of parts and commit records resolved here since the node started."""
        self._task = LeaderTask(
            server.rsm,
            self._run,
            "the resolver of abandoned transactions failed",
            self._on_step_down,
        )

    def problems(self, *, list_keys: bool = True) -> tuple[str, ...]:
        """Return one warning for each shard whose keys are blocked by an unresponsive home shard.

        Args:
            list_keys: Whether to list the keys. If False, only their number is reported.
        """
        homes: dict[ShardId, tuple[TransactionId, str]] = {}
        for (shard, id_), reason in self.unresponsive.items():
            homes.setdefault(shard, (id_, reason))
        found = [
            f"group {self._server.gid}: cannot read or write "
            f"{self._describe_locked_keys(shard, list_keys)} in shard {shard}: a transaction holds "
            f"the locks, and its coordinator, shard {id_.home}, is not responding ({reason})"
            for shard, (id_, reason) in sorted(homes.items())
        ]
        return tuple(found)

    def _describe_locked_keys(self, shard: ShardId, list_keys: bool) -> str:
        keys = sorted(self._server.machine.locked_keys(shard))
        return (describe_keys(keys) or "keys") if list_keys else f"{len(keys)} keys"

    def _on_prepare(self, id_: TransactionId) -> None:
        if id_ in self._active:
            self._active[id_] = True

    def _on_step_down(self) -> None:
        """Cancel the resolutions in flight, which the next leader takes over."""
        for task in self._in_flight.values():
            task.cancel()
        self.unresponsive.clear()

    async def close(self) -> None:
        """Stop the resolver. The replica may keep running."""
        await self._task.close()
        await cancel_and_wait(*self._in_flight.values())

    async def _run(self) -> None:
        machine = self._server.machine
        since: dict[_Pending, float] = {}
        while True:
            await asyncio.sleep(SCAN_SECONDS)
            now = self._loop.time()
            before, since = since, {}
            active, self._active = self._active, {}
            due: list[tuple[_Pending, Callable[[], Work]]] = []
            for shard, id_, floor in list(machine.prepared_parts()):
                item = (shard, id_)
                self._active[id_] = False
                since[item] = now if active.get(id_) else before.get(item, now)
                is_large = machine.is_large(shard, id_)
                seconds = PIECE_TIMEOUT_SECONDS if is_large else PART_TIMEOUT_SECONDS
                if now - since[item] >= seconds:
                    due.append((item, partial(self._resolve_part, shard, id_, floor)))
            for id_, participants in list(machine.commit_records()):
                item = (id_.home, id_)
                since[item] = before.get(item, now)
                if now - since[item] >= COMMIT_RECORD_SECONDS:
                    due.append((item, partial(self._finish_participants, id_, participants)))
            self.unresponsive = {
                item: why for item, why in self.unresponsive.items() if item in since
            }
            self._attempted_at = {
                item: at for item, at in self._attempted_at.items() if item in since
            }
            # Try the least recently attempted first, or an unavailable home shard could occupy
            # every slot indefinitely.
            due.sort(key=lambda each: self._attempted_at.get(each[0], 0.0))
            for item, work in due:
                self._start_resolving(item, work)

    def _start_resolving(self, item: _Pending, work: Callable[[], Work]) -> None:
        if item in self._in_flight or len(self._in_flight) >= CONCURRENCY_MAX:
            return
        self._attempted_at[item] = self._loop.time()
        task = self._in_flight[item] = start_background_task(
            work(), "failed to resolve an abandoned transaction, so its keys remain locked"
        )
        task.add_done_callback(lambda _: self._in_flight.pop(item, None))

    async def _resolve_part(self, shard: ShardId, id_: TransactionId, floor: int) -> None:
        """Get the outcome from the home shard, and finish the local part accordingly."""
        answer = await self._send(ResolveOutcome(*id_, floor))
        if isinstance(answer, ShardKVError):
            self.unresponsive[shard, id_] = str(answer)
            return
        machine, keeps_guards = self._server.machine, False
        if answer.code is Code.OK:
            committed = answer.details == (1,)
        elif answer.code is Code.TRANSACTION_NOT_FOUND:
            committed = False  # a commit record would exist as long as a part is prepared
            has_guards = any(key.startswith(GUARD) for key in machine.locked_keys(shard))
            keeps_guards = has_guards and machine.level >= SUSPENSION_LEVEL  # U9
        else:
            log.warning("shard %d did not report the outcome of %s: %s", id_.home, id_, answer)
            return
        log.info(
            "shard %d: resolving %s, which its client abandoned (committed: %s)",
            shard,
            id_,
            committed,
        )
        is_large = machine.is_large(shard, id_)
        async with self._finishing_pieces if is_large else nullcontext():
            await self._send(Finish(shard, id_, committed, keeps_guards))
        self.resolved += 1

    async def _finish_participants(
        self, id_: TransactionId, participants: tuple[ShardId, ...]
    ) -> None:
        """Commit every participant's part, and then delete the commit record."""
        for shard in participants:
            answer = await self._send(Finish(shard, id_, True))
            if not isinstance(answer, Answer) or answer.code is not Code.OK:
                return
        await self._send(ForgetOutcomes(id_.home, (id_,)))
        self.resolved += 1

    async def _send(self, command: Unnumbered) -> Answer | ShardKVError:
        operation = ControlPending(self._loop.create_future(), command)
        try:
            answer: Answer = await self._engine().run(operation, REQUEST_SECONDS)
        except ShardKVError as error:
            return error
        return answer

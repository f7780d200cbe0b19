"""The shard migration driver, which executes migration steps while this replica leads its group.

Each step runs in its own task. When a task finishes, the driver derives the due steps from the
applied state again (`plan.due_steps`), so it needs no durable state of its own and a new leader
resumes from the log. If a step is proposed twice, by two leaders or after a lost response, the
state machine applies it only once.

The driver proposes one batch of consecutive chunks per shard at a time, and prefetches the next
batch while the current one commits. This is safe because chunks may be read at any time
(`statemachine/chunks.py`), and a chunk that does not continue the staged data has no effect. A
batch is one log entry, and contains several chunks only on an idle node
(`TransferThrottle.batch_chunks`). The last chunk is proposed together with the install, so only one
RPC and one commit separate the freeze from the install.

All groups on a node share one `TransferThrottle`, which decides when another shard may start and
how long a transfer pauses for clients. A transfer that has started never waits for its turn again,
because its source may freeze the shard at any time, and it does not pause once the shard is frozen.

No step holds a resource while it waits for another group. It polls that group with backoff instead.
"""

import asyncio
import logging
from collections.abc import Iterable, Iterator
from random import Random
from typing import Final

from labrpc.backoff import Backoff
from labrpc.errors import RpcError
from labrpc.transport import Transport
from raft.core.membership import members
from raft.errors import RaftError
from raft.host.background import cancel_and_wait, consume_exception
from raft.types import GroupId
from shardctrler.codec import encode_config
from shardctrler.types import NO_GROUP, ConfigNumber, ShardId
from shardkv.common.limits import CHANGE_ROWS_MAX, CHUNK_BYTES_MAX, TRANSFERS_MAX
from shardkv.common.types import NO_TRANSFER, Answer, Code, TransferId
from shardkv.group.migration.abandoned import has_abandoned_peer, plan_abandon
from shardkv.group.migration.peers import Peers
from shardkv.group.migration.plan import (
    AdvanceConfig,
    ConfirmTakeover,
    MigrationStep,
    Pull,
    StopWaiting,
    due_install,
    due_steps,
    matches_pull,
)
from shardkv.group.migration.progress import InflowMeter, Progress, ProgressMeter
from shardkv.group.migration.reserve import (
    PERMIT_SECONDS,
    ImportBudget,
    fetch_volumes,
    have_reserve,
)
from shardkv.group.server.config_feed import ConfigFeed
from shardkv.group.server.group import GroupServer
from shardkv.group.server.move_budget import PAUSE_SECONDS_MAX
from shardkv.group.server.transfer_source import may_pause
from shardkv.group.server.transfer_throttle import TransferThrottle
from shardkv.group.statemachine.rows import ShardRecord
from shardkv.protocol import migration
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import (
    Chunk,
    Command,
    Configure,
    Drop,
    Freeze,
    RecoverMigration,
    RestartTransfer,
    cursor_counter,
)
from shardkv.protocol.kv import BadFrame
from shardkv.util.singleflight import SingleFlight

log = logging.getLogger("shardkv.handover")

POLL_SECONDS: Final = 1.0
"""Interval at which the driver polls the applied state if it is not notified of a change."""

BATCH_ROWS: Final = 1_024
"""Number of rows at which a batch is closed.

Replicas apply a batch without yielding, and it should not block them much longer than a single
chunk of small rows does.
"""

_ADVANCE, _STOP_WAITING = ShardId(-1), ShardId(-2)
"""Placeholder shard IDs for the steps that concern the whole group."""


type _Batch = list[migration.PullReply]
"""Replies that carry consecutive chunks, or a single reply without a chunk.

The list is empty if the source returned nothing usable.
"""


def _pulls_data_rows(step: MigrationStep) -> bool:
    """Return whether the step pulls data rows, as opposed to change rows."""
    return isinstance(step, Pull) and cursor_counter(step.cursor) is None


def _starts_transfer(step: MigrationStep) -> bool:
    """Return whether the step pulls the first chunk of a shard."""
    return isinstance(step, Pull) and step.transfer_id == NO_TRANSFER


def _can_extend_batch(batch: _Batch, chunks_max: int) -> bool:
    """Return whether another chunk may join `batch`.

    A chunk with a single row ends its batch. That row can be a large value, which makes the chunk
    exceed `CHUNK_BYTES_MAX`. A series of such values gets one log entry each, which lets a node
    write each of them only once (`raft/disk/large_values/`).
    """
    rows = [len(reply.chunk.rows) for reply in batch if reply.chunk is not None]
    return len(rows) < chunks_max and sum(rows) < BATCH_ROWS and rows[-1] > 1


def _is_unserved(reply: migration.PullReply) -> bool:
    """Return whether the source has stopped serving the shard, because it froze or dropped it."""
    return reply.end is not None or reply.code is Code.STALE_CONFIG


def _next_pull(pull: Pull, chunk: Chunk) -> Pull:
    """Return the pull for the chunk that follows `chunk`."""
    return pull._replace(transfer_id=chunk.transfer_id, cursor=chunk.next_cursor)


class _UnresponsiveGroup:
    """Backoff state for a source group whose last pull made no progress."""

    __slots__ = ("backoff", "last_shard")

    def __init__(self, rng: Random) -> None:
        self.last_shard = ShardId(-1)  # the shard that was requested last
        self.backoff = Backoff(rng)

    def choose_probe(self, pulls: list[Pull]) -> Pull:
        """Return the pull whose turn it is.

        A successful probe of a new shard starts its transfer. On a lossy link, probes would start
        all transfers one by one, so they stop doing that at the usual limit.
        """
        started = [pull for pull in pulls if not _starts_transfer(pull)]
        candidates = started if len(started) >= TRANSFERS_MAX else pulls
        return min(candidates, key=lambda pull: (pull.shard <= self.last_shard, pull.shard))


class _OwnerHistory:
    """The later owners of an outgoing shard, from the configurations scanned so far."""

    __slots__ = ("number", "owners", "step")

    def __init__(self, step: ConfirmTakeover) -> None:
        self.step = step
        self.number = step.number  # the next configuration to scan
        self.owners: dict[GroupId, None] = {}


class MigrationDriver:
    """The executor of one group's migration steps. It is active only while this replica leads."""

    def __init__(
        self,
        server: GroupServer,
        feed: ConfigFeed,
        transport: Transport,
        rng: Random,
        throttle: TransferThrottle,
    ) -> None:
        self._server = server
        self._feed = feed
        self._transport = transport
        self._peers = Peers(feed, transport)
        self._rng = rng
        self._throttle = throttle
        self._loop = asyncio.get_running_loop()
        self._steps: dict[ShardId, tuple[MigrationStep, asyncio.Task[None]]] = {}
        self._backoffs: dict[ShardId, Backoff] = {}
        self._unresponsive: dict[GroupId, _UnresponsiveGroup] = {}
        self._level_failure = ""  # why the group cannot reach the feature level of incoming rows
        self._mismatched_config = ConfigNumber(0)  # the last configuration with a wrong shard count
        self._owner_histories: dict[ShardId, _OwnerHistory] = {}
        self._meters: dict[ShardId, ProgressMeter] = {}  # of the current configuration
        self._inflow = InflowMeter()
        self._prefetches: dict[ShardId, tuple[Pull, asyncio.Task[_Batch]]] = {}
        self._urgent: dict[ShardId, None] = {}  # incoming shards whose last chunk was not paced
        self._timer: asyncio.TimerHandle | None = None
        self._budget = ImportBudget(0)
        self._measuring = SingleFlight[None, None]()
        self._closed = False
        server.rsm.listen(self.reconcile)
        feed.listen(self.reconcile)
        self.reconcile()

    async def close(self) -> None:
        if not self._closed:
            self._closed = True
            self._feed.unlisten(self.reconcile)
        self._stop_timer()
        self._throttle.record_pulls(self._server.gid, 0)
        running = (*self._steps.values(), *self._prefetches.values())
        await cancel_and_wait(*[task for _, task in running])

    def reconcile(self) -> None:
        """Start the due steps that are not running, or cancel all steps on a non-leader."""
        if self._closed:
            return
        if not self._server.rsm.is_leader:
            self._cancel_steps()
            return
        machine = self._server.machine
        migrating = machine.migrating
        recovered = self._recovery_config()
        steps = due_steps(
            machine.config_number, migrating, machine.change_count, CHANGE_ROWS_MAX, recovered
        )
        self._record_pulls()
        # Transfers that have started go first, because they count toward the limit on new ones.
        for step in sorted(self._limit_probes(steps), key=_starts_transfer):
            self._start_step(step)
        if has_abandoned_peer(migrating, self._feed.view):
            self._start_step(StopWaiting(machine.config_number))
        self._stop_timer()
        self._timer = self._loop.call_later(POLL_SECONDS, self.reconcile)

    def _recovery_config(self) -> ConfigNumber | None:
        """Return the `recovered` argument for `due_steps`.

        The result is also None before the node has heard from the controller, and on a leftover
        replica of the group that a recovered group has replaced.
        """
        machine, view = self._server.machine, self._feed.view
        if machine.is_named or view is None:
            return None
        return view.config.number if self._server.has_current_uuid else None

    def _cancel_steps(self) -> None:
        self._stop_timer()
        for _, task in (*self._steps.values(), *self._prefetches.values()):
            task.cancel()
        self._prefetches.clear()
        self._backoffs.clear()
        self._unresponsive.clear()
        self._owner_histories.clear()
        self._meters.clear()
        self._urgent.clear()
        self._throttle.record_pulls(self._server.gid, 0)
        self._server.incoming.release_all()

    def _stop_timer(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _start_step(self, step: MigrationStep) -> None:
        match step:
            case AdvanceConfig():
                shard = _ADVANCE
            case StopWaiting():
                shard = _STOP_WAITING
            case _:
                shard = step.shard
        if shard in self._steps:
            return
        if isinstance(step, AdvanceConfig) and step.number > self._feed.number:
            return  # the feed calls `reconcile` when there is a new configuration
        if (
            isinstance(step, Pull)
            and _starts_transfer(step)
            and step.source not in self._unresponsive
            and not self._throttle.may_start_pull(self._server.gid)
        ):
            return  # a pull of this group is running, and calls `reconcile` when it ends
        task = self._loop.create_task(self._run_step(shard, step))
        self._steps[shard] = (step, task)
        task.add_done_callback(lambda finished: self._on_step_done(shard, finished))
        if isinstance(step, Pull):
            self._record_pulls()

    def _record_pulls(self) -> None:
        """Report the number of running pulls, excluding those from unresponsive groups.

        An unresponsive group may be permanently lost, and must not block other transfers.
        """
        count = sum(
            isinstance(step, Pull) and step.source not in self._unresponsive
            for step, _ in self._steps.values()
        )
        self._throttle.record_pulls(self._server.gid, count)

    def _limit_probes(self, steps: Iterable[MigrationStep]) -> Iterator[MigrationStep]:
        """Yield the steps, but at most one pull for each unresponsive group.

        That pull probes whether the group is back. The group's shards take turns as the probe.
        """
        waiting: dict[GroupId, list[Pull]] = {}
        for step in steps:
            if isinstance(step, Pull) and step.source in self._unresponsive:
                waiting.setdefault(step.source, []).append(step)
            else:
                yield step
        pulling = {step.source for step, _ in self._steps.values() if isinstance(step, Pull)}
        for source, pulls in waiting.items():
            if source not in pulling:
                yield self._unresponsive[source].choose_probe(pulls)

    async def _run_step(self, shard: ShardId, step: MigrationStep) -> None:
        """Execute one step, and back off if it made no progress."""
        try:
            done = await self._execute(step)
        except (RaftError, RpcError, BadFrame) as error:
            log.debug("group %d, %s: %s", self._server.gid, step, error)
            done = False
        if isinstance(step, Pull):
            if done:
                self._unresponsive.pop(step.source, None)
                return
            source = self._unresponsive.setdefault(step.source, _UnresponsiveGroup(self._rng))
            source.last_shard = shard
            await asyncio.sleep(source.backoff.next())
        elif done:
            self._backoffs.pop(shard, None)
        else:
            backoff = self._backoffs.setdefault(shard, Backoff(self._rng))
            await asyncio.sleep(backoff.next())

    async def _execute(self, step: MigrationStep) -> bool:
        """Execute a step, and return whether it made progress."""
        match step:
            case AdvanceConfig():
                return await self._advance(step)
            case Pull():
                return await self._pull(step)
            case Freeze():
                await self._server.key_expirer.record_time(step.shard)
                return await self._propose(encode(await self._freeze_or_restart(step)))
            case RestartTransfer() | RecoverMigration():
                return await self._propose(encode(step))
            case ConfirmTakeover():
                return await self._confirm_takeover(step)
            case StopWaiting():
                return await self._abandon_lost_peers()

    def _on_step_done(self, shard: ShardId, task: "asyncio.Task[None]") -> None:
        del self._steps[shard]
        if not task.cancelled() and (error := task.exception()) is not None:
            raise error  # this is a bug, so let the event loop's exception handler report it
        self.reconcile()

    async def _propose(self, command: bytes) -> bool:
        """Propose a step, and return whether the state machine accepted it, now or earlier."""
        answer = await self._server.rsm.submit(command)
        assert isinstance(answer, Answer), answer
        return answer.code is Code.OK

    # Steps

    async def _advance(self, advance: AdvanceConfig) -> bool:
        config = await self._feed.config(advance.number)
        if config is None:
            return False
        if len(config.shards) != self._server.machine.nshards:
            # The controller's leader or this node has the wrong shard count. Proposing the
            # configuration would stop the other replicas.
            if self._mismatched_config != config.number:
                self._mismatched_config = config.number
                log.error(
                    "group %d: not applying configuration %d: it has %d shards, but this node "
                    "is configured for %d",
                    self._server.gid, config.number, len(config.shards),
                    self._server.machine.nshards,
                )  # fmt: skip
            return False
        self._meters.clear()
        return await self._propose(encode(Configure(encode_config(config))))

    async def _pull(self, pull: Pull) -> bool:
        """Stage the next batch. When pulling change rows, also request the freeze."""
        is_catching_up = cursor_counter(pull.cursor) is not None
        # Measuring must not prolong a freeze.
        if not (is_catching_up and self._server.has_import_headroom):
            await self._measuring.call(None, self._check_headroom)
        if is_catching_up:
            self._server.incoming.hold(pull.shard)
        started = self._loop.time()
        try:
            batch = await self._next_batch(pull)
            if not self._server.should_pull_shards and not (batch and _is_unserved(batch[-1])):
                self._server.incoming.release(pull.shard)
                await self._wait_for_space()  # meanwhile, the source keeps serving the shard
                return True
            if not batch:
                return False
            last = batch[-1]
            if last.code is Code.STALE_CONFIG:
                return await self._reset_lost_shard(pull)
            is_paced = self._note_urgency(pull, last)
            if last.end is None:
                self._server.incoming.release(pull.shard)
            for reply in batch:
                if reply.chunk is not None and not await self._ensure_level(reply.chunk):
                    return False
            size = sum([len(reply.data) for reply in batch])
            self._budget.charge(size)
            wait = self._throttle.received.charge(size)
            # A frozen shard is unavailable, so it is not throttled. Later transfers make up for it.
            if last.end is None and (
                turn := self._throttle.reserve(size, self._server.replica.core)
            ):
                await turn  # compaction is behind on a member
                started = self._loop.time()
            if wait and last.end is None:
                await asyncio.sleep(wait)  # do not prefetch: the response would go stale
            elif self._prefetch(pull, last):
                started = self._loop.time()
            done = await self._stage(pull, batch)
        finally:
            self._server.incoming.release(pull.shard)
        if done and is_paced:
            await self._throttle.pause()  # the batch was charged when it was applied
        elif done and is_catching_up and last.end is None and last.changes_left:
            await asyncio.sleep(min(self._loop.time() - started, PAUSE_SECONDS_MAX))
        return done

    async def _check_headroom(self) -> None:
        """Measure the voters' disks if the budget is used up, and pause or resume the transfers."""
        server, number = self._server, self._server.machine.config_number
        if self._budget.number != number:
            self._budget = ImportBudget(number)
        if self._budget.bytes_left <= 0:
            core, now = server.replica.core, self._loop.time()
            down = [m for m in members(core.membership).values() if not core.is_active(m.id, now)]
            skipped = {self._feed.address(server.gid, member.node) for member in down}
            addresses = [to for to in self._feed.members(server.gid) if to not in skipped]
            volumes = await fetch_volumes(self._transport, addresses)
            self._budget.renew(volumes, now, may_use_reserve=self._feed.number > number)
        server.has_import_headroom = self._budget.bytes_left > 0

    async def _wait_for_space(self) -> None:
        """Wait for one poll interval, unless the group may pull despite its low disk space."""
        server, asked_at = self._server, self._loop.time()
        if server.has_import_headroom and self._feed.number > server.machine.config_number:
            addresses = [self._feed.address(server.gid, node) for node in server.full_members()]
            if all(addresses) and await have_reserve(self._transport, addresses):
                server.may_use_reserve_until = asked_at + PERMIT_SECONDS
                return
        await asyncio.sleep(POLL_SECONDS)

    def _note_urgency(self, pull: Pull, reply: migration.PullReply) -> bool:
        """Return whether a transfer yields to clients, and remember it for the next request."""
        if may_pause(pull.cursor, is_frozen=reply.end is not None, changes=reply.changes_left):
            self._urgent.pop(pull.shard, None)
            return True
        self._urgent[pull.shard] = None
        return False

    async def _next_batch(self, pull: Pull) -> _Batch:
        """Return the batch that starts at `pull`, which may have been prefetched."""
        prefetched, task = self._prefetches.pop(pull.shard, (None, None))
        if task is not None:
            if prefetched == pull:
                return await task
            task.cancel()
        return await self._fetch_batch(pull)

    async def _fetch_batch(self, pull: Pull) -> _Batch:
        """Fetch as many consecutive chunks as may be proposed together.

        A batch never extends into the change rows, because requesting those can freeze the shard.
        """
        reply = await self._request_chunk(pull)
        if reply is None:
            return []
        batch = [reply]
        while reply.chunk is not None and _can_extend_batch(batch, self._throttle.batch_chunks):
            pull = _next_pull(pull, reply.chunk)
            if not _pulls_data_rows(pull):
                break
            try:
                reply = await self._request_chunk(pull)
            except (RpcError, BadFrame) as error:  # keep what arrived; the next batch retries
                log.debug("group %d, %s: %s", self._server.gid, pull, error)
                break
            if reply is None or reply.chunk is None:
                break
            batch.append(reply)
        return batch

    async def _request_chunk(self, pull: Pull) -> migration.PullReply | None:
        is_catching_up = not _pulls_data_rows(pull)
        is_wanted = self._server.should_pull_shards
        if is_catching_up or (pull.shard in self._urgent and not _starts_transfer(pull)):
            bytes_max = CHUNK_BYTES_MAX
        elif is_wanted:
            bytes_max = min(CHUNK_BYTES_MAX, self._throttle.chunk_bytes)
        else:
            bytes_max = 1  # the reply is needed only to learn whether the shard is frozen
        request = migration.PullRequest(
            pull.source,
            pull.shard,
            pull.number,
            pull.transfer_id,
            pull.cursor,
            bytes_max,
            freeze=is_catching_up and is_wanted,
        )
        return await self._peers.pull(request, lambda reply: self._is_usable(pull, reply))

    def _prefetch(self, pull: Pull, reply: migration.PullReply) -> bool:
        """Prefetch the batch after a chunk that is about to be staged; return whether it started.

        Change rows are not prefetched while the source still serves the shard. A request for them
        also asks for the freeze, and any delay after the freeze is downtime.
        """
        if reply.chunk is None:
            return False
        chunk = reply.chunk
        counter = cursor_counter(chunk.next_cursor)
        if counter is not None and (reply.end is None or counter >= reply.end):
            return False
        after = _next_pull(pull, chunk)
        task = self._loop.create_task(self._fetch_batch(after))
        task.add_done_callback(consume_exception)  # Awaiting the task still raises it.
        self._prefetches[pull.shard] = (after, task)
        return True

    async def _reset_lost_shard(self, pull: Pull) -> bool:
        """Reset an incoming shard to empty because the source has already dropped it.

        This happens in a recovered group that has lost the log entries that installed the shard.
        """
        recovered = self._recovery_config()
        if recovered is None:
            return False
        log.error(
            "group %d: shard %d had been migrated here from group %d, but no surviving "
            "replica has those log entries; the shard starts empty unless a later owner has it",
            self._server.gid, pull.shard, pull.source,
        )  # fmt: skip
        return await self._propose(
            encode(RecoverMigration(pull.shard, pull.number, recovered, arriving=True))
        )

    def _is_usable(self, pull: Pull, reply: migration.PullReply) -> bool:
        """Return whether a reply lets the transfer make progress."""
        if reply.chunk is not None:
            return matches_pull(pull, reply.chunk)
        if reply.end is not None:
            return True
        return reply.code is Code.STALE_CONFIG and self._recovery_config() is not None

    async def _stage(self, pull: Pull, batch: _Batch) -> bool:
        """Propose the chunks of a batch, and the install if they complete the copy.

        This replica applies the chunks as `decode_pull_reply` decoded and validated them. The other
        replicas run the same decoder on the same bytes, so all of them reach the same state.
        """
        commands: list[bytes] = []
        decoded: list[Command] = []
        for reply in batch:
            if reply.chunk is not None:
                commands.append(reply.data)
                decoded.append(reply.chunk)
                self._meter(pull.shard, reply.chunk.transfer_id).record_chunk(
                    len(reply.data), reply
                )
                if _pulls_data_rows(pull):
                    self._inflow.record_rows(len(reply.data), self._loop.time())
        install = due_install(pull, batch[-1].chunk, batch[-1].end)
        if install is not None:
            commands.append(encode(install))
            decoded.append(install)
        proposed_at = self._loop.time()
        rsm = self._server.rsm
        submit = rsm.submit_entry if len(batch) > 1 else rsm.submit_frame
        outcomes = await submit(commands, decoded)
        if _pulls_data_rows(pull):
            self._throttle.record_commit(len(batch), self._loop.time() - proposed_at)
        for outcome in outcomes:
            if isinstance(outcome, RaftError):
                raise outcome
            assert isinstance(outcome, Answer), outcome
            if outcome.code is not Code.OK:
                return False
        return True

    async def _ensure_level(self, chunk: Chunk) -> bool:
        """Return whether the group supports a chunk's rows, raising its feature level if needed."""
        if chunk.level <= self._server.machine.level:
            return True
        levels = self._server.levels
        failure = "this replica cannot raise the feature level"
        if levels is not None:
            failure = await levels.ensure_level(chunk.level, is_in_use=True)
        if failure and failure != self._level_failure:  # log once, not for every shard and retry
            log.warning(
                "group %d cannot accept incoming shards yet because their rows require "
                "feature level %d: %s",
                self._server.gid, chunk.level, failure,
            )  # fmt: skip
        self._level_failure = failure
        return not failure

    async def _freeze_or_restart(self, freeze: Freeze) -> Freeze | RestartTransfer:
        """Return `freeze` if the destination is pulling this transfer, or else a restart.

        A transfer that cannot keep up with the write rate needs the freeze in order to finish. But
        if the destination is down or is pulling other shards first, a frozen shard would be
        unavailable until its turn came. In that case the transfer restarts instead, as often as
        necessary.
        """
        destination = self._server.machine.record(freeze.shard).peer
        # Query the known leader, then each member.
        for _ in range(len(self._feed.members(destination)) + 1):
            reply = await self._peers.query_takeover(destination, freeze.shard, freeze.number)
            if (
                reply is not None
                and reply.transfer_id == freeze.transfer_id
                and self._peers.has_leader(destination)
            ):
                return freeze
        return RestartTransfer(freeze.shard, freeze.number, freeze.transfer_id)

    async def _confirm_takeover(self, step: ConfirmTakeover) -> bool:
        """Query the shard's later owners, and propose `Drop` once one confirms the takeover.

        The direct destination and the current owner are queried first, because one of them almost
        always confirms and the history between them may be long. The history is also skipped while
        the direct destination has yet to install the shard: ownership passes from each owner to the
        next in order (S2), so no later owner can have it.
        """
        drop = encode(Drop(step.shard, step.number))
        first = await self._peers.query_takeover(step.owner, step.shard, step.number)
        if first is not None and first.taken_over:
            return await self._propose(drop)
        newest = await self._feed.config(ConfigNumber(self._feed.number))
        likely = [step.owner] if newest is None else [step.owner, newest.shards[step.shard]]
        if likely[-1] != step.owner and await self._has_any_taken_over(likely[1:], step):
            return await self._propose(drop)
        if first is not None and first.leader and first.config_number <= step.number:
            return False  # a live group reported this, not a leftover replica
        owners = await self._owners_since(step)
        others = [owner for owner in owners if owner not in likely]
        return await self._has_any_taken_over(others, step) and await self._propose(drop)

    async def _owners_since(self, step: ConfirmTakeover) -> Iterable[GroupId]:
        """Return the shard's owners since the migration, or nothing if the history is incomplete.

        The result is cached, so each configuration is scanned once however often an unresponsive
        owner is retried.
        """
        history = self._owner_histories.get(step.shard)
        if history is None or history.step != step:
            history = self._owner_histories[step.shard] = _OwnerHistory(step)
        while history.number <= self._feed.number:
            config = await self._feed.config(history.number)
            if config is None:
                return ()
            history.owners[config.shards[step.shard]] = None
            history.number = ConfigNumber(history.number + 1)
        return history.owners

    async def _has_any_taken_over(self, owners: Iterable[GroupId], step: ConfirmTakeover) -> bool:
        for owner in owners:
            if owner == self._server.gid:
                if self._server.machine.has_taken_over(step.shard, step.number):
                    return True
            elif owner != NO_GROUP:
                reply = await self._peers.query_takeover(owner, step.shard, step.number)
                if reply is not None and reply.taken_over:
                    return True
        return False

    async def _abandon_lost_peers(self) -> bool:
        machine = self._server.machine
        command = await plan_abandon(
            machine.gid,
            machine.config_number,
            machine.migrating,
            self._feed,
            self._applied_config_of,
        )
        return command is not None and await self._propose(encode(command))

    async def _applied_config_of(self, gid: GroupId) -> int:
        """Return the number of the configuration that a group has applied, or 0 without a reply."""
        reply = await self._peers.query_takeover(gid, ShardId(0), ConfigNumber(1))
        return 0 if reply is None else reply.config_number

    # Progress reporting

    def progress(self, shard: ShardId, record: ShardRecord) -> Progress:
        """Return an incoming transfer's progress. Only the pulling replica knows the rate."""
        meter = self._meters.get(shard)
        if meter is None or meter.transfer_id != record.transfer_id:
            meter = ProgressMeter(record.transfer_id, self._loop.time())
        return meter.progress(record.cursor, self._loop.time())

    def inflow(self) -> tuple[int, int]:
        """Return the group's progress as a whole. See `InflowMeter.measure`."""
        serves = self._server.machine.serves
        arriving = [meter for shard, meter in self._meters.items() if not serves(shard)]
        arrived = [meter for shard, meter in self._meters.items() if serves(shard)]
        return self._inflow.measure(arriving, arrived, self._loop.time())

    def _meter(self, shard: ShardId, transfer_id: TransferId) -> ProgressMeter:
        meter = self._meters.get(shard)
        if meter is None or meter.transfer_id != transfer_id:
            meter = self._meters[shard] = ProgressMeter(transfer_id, self._loop.time())
        return meter

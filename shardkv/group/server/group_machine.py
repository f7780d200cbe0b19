"""The replicated state machine of a store group, with notifications of applied changes."""

import asyncio
from collections.abc import Callable, Sequence
from typing import Protocol

from raft.host.batcher import Batcher
from raft.host.rsm import ReplicatedStateMachine
from raft.host.tracing import EntryTracer
from raft.ports import Reader, Rows, Write
from raft.types import Entry, Index
from shardkv.common.types import Row
from shardkv.group.server.directory_keeper import DirectoryKeeper
from shardkv.group.server.node_services import NodeServices
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.protocol.commands import ExpireKeys


class RowObserver(Protocol):
    """Keeps a copy of rows outside the replica (`embedded/shared/row_mirror.py`)."""

    def on_read(self, key: bytes, row: Row) -> None:
        """Called with the row that a get has just found in the applied state."""

    def on_batch(self, rows: Rows) -> None:
        """Called when a batch has been applied, before any reply or change event reveals it."""

    def on_reset(self) -> None:
        """Called when a snapshot replaces the rows, and when the replica stops."""


class GroupStateMachine(ReplicatedStateMachine):
    """Runs a `StoreMachine` on one replica and notifies listeners of what the log changes.

    Args:
        services: The node's services. If None, the defaults are used.
        tracer, batcher: See `ReplicatedStateMachine`.
    """

    def __init__(
        self,
        machine: StoreMachine,
        services: NodeServices | None = None,
        tracer: EntryTracer | None = None,
        batcher: Batcher | None = None,
    ) -> None:
        services = services or NodeServices()

        super().__init__(
            machine,
            yield_cpu=services.yield_cpu,
            tracer=tracer,
            batcher=batcher,
            clock=services.metrics.clock,
        )
        self._store = machine
        self._level = machine.level  # as last reported to listeners
        self._config_number = 0  # as last reported to listeners
        self._meter = services.metrics
        self._listeners: list[Callable[[], None]] = []
        self._clock_listeners: list[Callable[[], None]] = []
        self.on_applied: Callable[[Rows, Index], None] | None = None
        """Called with each batch's rows and last index while watched (`change_feed.py`)."""
        self.directory = DirectoryKeeper(machine, services.has_disk_space)
        self.row_observer: RowObserver | None = None
        self.on_chunks_applied: Callable[[float, int], object] | None = None
        """Called with the duration and the size in bytes of each batch that staged shard data."""
        self.measures_expiry = False
        """Whether to measure the time spent applying `ExpireKeys` commands."""
        self.expiry_seconds = 0.0
        """The total measured time spent applying `ExpireKeys` commands."""
        self.batch_waiters: list[asyncio.Future[None]] = []
        """Futures that resolve when the next batch has been applied."""

    def listen(self, listener: Callable[[], None]) -> None:
        """Call `listener` after each state change that may create background work."""
        self._listeners.append(listener)

    def listen_to_clocks(self, listener: Callable[[], None]) -> None:
        """Call `listener` when the log sets a shard's clock or a shard with a clock arrives.

        The affected shards are in `StoreMachine.clocks_set` and `StoreMachine.clocks_loaded`.
        """
        self._clock_listeners.append(listener)

    def apply(self, entries: Sequence[Entry], rows: Rows) -> int:
        started = self._meter.clock()
        chunks_before = self._store.chunks_staged
        count = super().apply(entries, rows)
        entries = entries[:count]
        if self.row_observer is not None:
            self.row_observer.on_batch(rows)
        self.directory.after_batch(rows)
        seconds = self._meter.clock() - started
        self._meter.apply.observe(seconds)
        if self._store.chunks_staged != chunks_before and self.on_chunks_applied is not None:
            self.on_chunks_applied(seconds, sum([len(entry.data) for entry in entries]))
        number = self._store.config_number
        if self._store.level != self._level or number != self._config_number:
            self._level, self._config_number = self._store.level, number
            self.notify_listeners()
        if self._store.clocks_set or self._store.clocks_loaded:
            self._notify_clock_listeners()
        if self.on_applied is not None:
            self.on_applied(rows, entries[-1].index)
        if self.batch_waiters:
            self._wake_batch_waiters()
        return count

    def _apply_commands(self, index: Index, commands: Sequence[object], rows: Rows) -> list[object]:
        if not self.measures_expiry:
            return super()._apply_commands(index, commands, rows)
        results: list[object] = []
        for command in commands:  # the entry may also contain client commands
            started = self._meter.clock()
            results += super()._apply_commands(index, (command,), rows)
            if isinstance(command, ExpireKeys):
                self.expiry_seconds += self._meter.clock() - started
        return results

    def _wake_batch_waiters(self) -> None:
        waiting, self.batch_waiters = self.batch_waiters, []
        for batch in waiting:
            if not batch.done():
                batch.set_result(None)

    def reload(self, rows: Reader) -> None:
        self._notify_reset()
        super().reload(rows)
        self.directory.reload(rows)
        self._notify_clock_listeners()

    def find_garbage(self, rows: Reader, rows_max: int) -> Sequence[Write]:
        return self.directory.background_writes(rows, rows_max)

    def _notify_reset(self) -> None:
        if self.row_observer is not None:
            self.row_observer.on_reset()

    def _notify_clock_listeners(self) -> None:
        for listener in self._clock_listeners:
            listener()

    def on_load_shed(self, commands: int) -> None:
        self._meter.count_rejected("group_late", commands)

    def on_leadership_change(self, is_leader: bool) -> None:
        super().on_leadership_change(is_leader)
        self.notify_listeners()

    def on_stop(self) -> None:
        super().on_stop()
        self._notify_reset()
        self.notify_listeners()

    def notify_listeners(self) -> None:
        """Notify the listeners that there may be new background work."""
        for listener in self._listeners:
            listener()

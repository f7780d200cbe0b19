"""The replicated state machine of a store group, with notifications of applied changes."""

import asyncio
from collections.abc import Callable, Sequence

from raft.host.batcher import Batcher
from raft.host.rsm import ReplicatedStateMachine
from raft.host.tracing import EntryTracer
from raft.ports import Reader, Rows
from raft.types import Entry, Index
from shardkv.limits import LATE_SECONDS
from shardkv.protocol.commands import Expire
from shardkv.server.node_services import NodeServices
from shardkv.statemachine.store_machine import StoreMachine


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
        give_way = services.give_way
        super().__init__(
            machine, late_seconds=LATE_SECONDS, give_way=give_way, tracer=tracer, batcher=batcher
        )
        self._store = machine
        self._level = machine.level  # as last reported to listeners
        self._is_configured = False  # as last reported to listeners
        self._meter = services.meter
        self._listeners: list[Callable[[], None]] = []
        self._times: list[Callable[[], None]] = []
        self.noted: Callable[[Rows, Index], None] | None = None
        """Called with each batch's rows and last index while watched (`change_feed.py`)."""
        self.times_ends = False
        """Whether to measure the time spent applying `Expire` commands."""
        self.ending_seconds = 0.0
        """The total measured time spent applying `Expire` commands."""
        self.next_batch: list[asyncio.Future[None]] = []
        """Futures that resolve when the next batch has been applied."""

    def listen(self, listener: Callable[[], None]) -> None:
        """Call `listener` after each state change that may create background work."""
        self._listeners.append(listener)

    def listen_to_time(self, listener: Callable[[], None]) -> None:
        """Call `listener` when the log sets a shard's clock or a shard with a clock arrives.

        The affected shards are in `StoreMachine.said` and `StoreMachine.came`.
        """
        self._times.append(listener)

    def apply(self, entries: Sequence[Entry], rows: Rows) -> None:
        begun = self._meter.clock()
        super().apply(entries, rows)
        self._meter.apply.observe(self._meter.clock() - begun)
        is_configured = self._store.config is not None
        if self._store.level != self._level or is_configured != self._is_configured:
            self._level, self._is_configured = self._store.level, is_configured
            self.changed()
        if self._store.said or self._store.came:
            self._tell_time()
        if self.noted is not None:
            self.noted(rows, entries[-1].index)
        if self.next_batch:
            self._end_batch()

    def _carry_out(self, index: Index, commands: Sequence[object], rows: Rows) -> list[object]:
        if not self.times_ends:
            return super()._carry_out(index, commands, rows)
        results: list[object] = []
        for command in commands:  # the entry may also contain client commands
            begun = self._meter.clock()
            results += super()._carry_out(index, (command,), rows)
            if isinstance(command, Expire):
                self.ending_seconds += self._meter.clock() - begun
        return results

    def _end_batch(self) -> None:
        waiting, self.next_batch = self.next_batch, []
        for batch in waiting:
            if not batch.done():
                batch.set_result(None)

    def reload(self, rows: Reader) -> None:
        super().reload(rows)
        self._tell_time()

    def _tell_time(self) -> None:
        for listener in self._times:
            listener()

    def turned_away(self, commands: int) -> None:
        self._meter.reject("group_late", commands)

    def leadership_changed(self, leads: bool) -> None:
        super().leadership_changed(leads)
        self.changed()

    def stopped(self) -> None:
        super().stopped()
        self.changed()

    def changed(self) -> None:
        """Notify the listeners that there may be new background work."""
        for listener in self._listeners:
            listener()

"""The CPU time that a simulated process spends, by the work that it does.

The costs of messages and bytes are about those of a real node. A row costs ten times as much, so
that a few thousand keys stand for a large store. No cost knows about admission control.
"""

import asyncio
from contextlib import ExitStack, contextmanager
from unittest.mock import patch

from shardkv.client.engine.operation import Pending
from shardkv.group.server.change_feed import RecentChanges
from shardkv.group.statemachine.indexes import ShardIndexes
from simulator.directory_checker import DirectoryChecker
from simulator.index_checker import IndexChecker
from simulator.spikes.service_rate import Cost, Costs, finite_service_rate
from simulator.store_invariants import StoreInvariants

COSTS = Costs(
    receive=Cost(40e-6, 1e-9),
    respond=Cost(0.0, 2e-9),
    decode=Cost(3e-6, 1e-9),
    run=Cost(5e-6, 0.0),
    apply=Cost(30e-6, 20e-9),
    read=Cost(5e-6, 0.0),
)
ROW = Cost(10e-6, 1e-9)
"""Reading a stored row, or examining a recent change."""
OPERATION = Cost(10e-6, 0.0)
"""Starting an operation in the client of a node or a gateway."""
PARSE = Cost(3e-6, 20e-9)
"""Parsing a record for its indexes."""
INDEX_ENTRY = Cost(5e-6, 0.0)
"""Computing an entry, and writing or deleting it."""
ENCODE = Cost(40e-6, 4e-9)
"""Encoding a response of HTTP, gRPC or Redis."""


def spend(cost, size):
    asyncio.get_running_loop().spend(cost.of(1, size))


class Reading:
    """Charges for rows, and adds up their bytes."""

    def __init__(self):
        self.total_bytes = 0
        self.is_free = False

    def for_free(self, function, is_free=True):
        """Return a version of a function whose reads are free, or are charged again."""

        def free(*arguments, **options):
            with patch.object(self, "is_free", is_free):
                return function(*arguments, **options)

        return free

    def charge(self, value):
        if self.is_free:
            return value
        size = len(value) if isinstance(value, bytes) else 0
        self.total_bytes += size
        spend(ROW, size)
        return value

    def charge_rows(self, rows):
        return ((key, self.charge(value)) for key, value in rows)


@contextmanager
def charging(processes, disk_class):
    """Make work take time in these processes for the duration of the block."""
    get, scan, changes_after = disk_class.get, disk_class.range, RecentChanges.changes_after
    new_pending, entries = Pending.__init__, ShardIndexes.entries
    reading = Reading()
    check_range_delete = reading.for_free(StoreInvariants._apply_delete_range)

    def charged_get(disk, key):
        return reading.charge(get(disk, key))

    def charged_range(disk, *bounds, **options):
        return reading.charge_rows(scan(disk, *bounds, **options))

    def charged_changes(recent, index):
        return reading.charge_rows(changes_after(recent, index))

    def charged_pending(pending, *arguments, **options):
        spend(OPERATION, 0)
        new_pending(pending, *arguments, **options)

    def charged_entries(shard, indexes, key, value):
        spend(PARSE, len(value or b""))
        found = entries(shard, indexes, key, value)
        asyncio.get_running_loop().spend(INDEX_ENTRY.of(sum(map(len, found)) or len(indexes), 0))
        return found

    def check_for_free(*arguments):
        *others, execute = arguments
        return check_range_delete(*others, reading.for_free(execute, is_free=False))

    with ExitStack() as stack:
        stack.enter_context(finite_service_rate(processes, COSTS))
        stack.enter_context(patch.object(disk_class, "get", charged_get))
        stack.enter_context(patch.object(disk_class, "range", charged_range))
        stack.enter_context(patch.object(RecentChanges, "changes_after", charged_changes))
        stack.enter_context(patch.object(Pending, "__init__", charged_pending))
        stack.enter_context(patch.object(ShardIndexes, "entries", charged_entries))
        # These checkers scan whole shards, but a real node does not run them.
        stack.enter_context(patch.object(StoreInvariants, "_apply_delete_range", check_for_free))
        for checker, name in (
            (IndexChecker, "before_command"),
            (IndexChecker, "after_command"),
            (DirectoryChecker, "_check"),
        ):
            free = reading.for_free(getattr(checker, name))
            stack.enter_context(patch.object(checker, name, free))
        yield reading

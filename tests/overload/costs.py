"""The CPU time that a simulated process spends, by the work that it does.

The costs of messages and bytes are about those of a real node. A row costs ten times as much, so
that a few thousand keys stand for a large store. No cost knows about admission control.
"""

import asyncio
from contextlib import ExitStack, contextmanager
from unittest.mock import patch

from shardkv.client.engine.operation import Pending
from shardkv.group.server.change_feed import RecentChanges
from simulator.spikes.service_rate import Cost, Costs, finite_service_rate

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
ENCODE = Cost(40e-6, 4e-9)
"""Encoding a response of HTTP, gRPC or Redis."""


def spend(cost, size):
    asyncio.get_running_loop().spend(cost.of(1, size))


class Reading:
    """Charges for rows, and adds up their bytes."""

    def __init__(self):
        self.total_bytes = 0

    def charge(self, value):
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
    new_pending = Pending.__init__
    reading = Reading()

    def charged_get(disk, key):
        return reading.charge(get(disk, key))

    def charged_range(disk, *bounds, **options):
        return reading.charge_rows(scan(disk, *bounds, **options))

    def charged_changes(recent, index):
        return reading.charge_rows(changes_after(recent, index))

    def charged_pending(pending, *arguments, **options):
        spend(OPERATION, 0)
        new_pending(pending, *arguments, **options)

    with ExitStack() as stack:
        stack.enter_context(finite_service_rate(processes, COSTS))
        stack.enter_context(patch.object(disk_class, "get", charged_get))
        stack.enter_context(patch.object(disk_class, "range", charged_range))
        stack.enter_context(patch.object(RecentChanges, "changes_after", charged_changes))
        stack.enter_context(patch.object(Pending, "__init__", charged_pending))
        yield reading

"""Limits the work that a leader has proposed and that its replicas have not applied yet.

A command's *weight* estimates that work in bytes of an entry. It is the sum of what its range
checks and its indexes (`index_costs.py`) cost, and is zero for most commands.

A check of a few bytes may read thousands of rows and megabytes of values, so the limits on the size
of entries do not bound the time that they take. The leader therefore counts the weight toward the
size of an entry, and limits the weight in flight. No result depends on it.

A check stops at the first key beyond those that it declares, so a false count does not make it
cheaper than it is. Only the internal rows that a check skips are not included in the estimate.
"""

import asyncio
from collections.abc import Sequence
from typing import Final

from raft.host.replica import Replica
from shardkv.common.limits import VALUE_BYTES_MAX
from shardkv.group.server.admission.index_costs import index_weight
from shardkv.group.statemachine.range_checks import BYTES_MAX
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.protocol.commands import (
    ClientRequest,
    Commit,
    IndexStep,
    Mutation,
    Prepare,
    RangeState,
    parts_of,
    unlocks_keys,
)
from shardkv.protocol.kv import FailureReason, Proposal, Result
from shardkv.protocol.wide_checks import shards_in

IN_FLIGHT_WEIGHT_MAX: Final = 1024 * 1024
"""The weight of 16 full entries, behind which any other write may have to wait."""
SEEK_ROWS: Final = 3
"""Finding a range in one shard takes as long as checking this many rows."""
ROW_WEIGHT: Final = 16
"""What a checked row counts toward the size of its entry, in bytes. An entry checks 4,096 rows."""
VALUE_WEIGHT: Final = 512
"""The same for a value, whose size is unknown. At worst, an entry reads 128 of the largest."""
INDEXED_ROW_WEIGHT: Final = 128
"""The same for a record that a step of an index's build examines."""
STEP_WEIGHT: Final = 16 * 1024
"""The same for the step itself. However few keys it may examine, one may have the largest value."""
VALUES_MAX: Final = BYTES_MAX // VALUE_BYTES_MAX
"""This many of the largest values exhaust what one command may read."""


def checked_rows(command: ClientRequest) -> tuple[int, int]:
    """Return the seeks that a command's checks need, and the keys that its ranges declare."""
    if not isinstance(command, Commit | Prepare) or not command.ticket:
        return 0, 0
    seeks = keys = 0
    for _, checks, _ in parts_of(command):
        seeks += len(checks)
        for _, _, state in checks:
            if isinstance(state, RangeState):
                keys += state.keys
                seeks += len(shards_in(state.shards)[1:])  # A replica may have no directory.
    return seeks, keys


def weight_of(command: ClientRequest) -> int:
    """Return what a command's checks count toward the size of its entry, in bytes."""
    if isinstance(command, IndexStep):
        return STEP_WEIGHT + INDEXED_ROW_WEIGHT * command.keys_max
    seeks, keys = checked_rows(command)
    if not seeks:
        return 0
    return ROW_WEIGHT * (SEEK_ROWS * seeks + keys) + VALUE_WEIGHT * min(keys + 1, VALUES_MAX)


def may_have_weight(machine: StoreMachine, proposals: Sequence[Proposal]) -> bool:
    """Return whether any of the commands may check a range or do much work for indexes."""
    for _, command in proposals:  # A generator would cost every frame more.
        if (type(command) is Commit or type(command) is Prepare) and command.ticket:
            return True
        if type(command) is Mutation and not machine.shards[command.shard].indexes.prefixes:
            continue  # the common case
        if type(command) is IndexStep or index_weight(machine, command, None):
            return True
    return False


class WeightLimit:
    """Rejects commands that have a weight while too much of it is in flight in their group.

    The admission queue cannot do this, because it learns of a burst's cost only after admitting it.
    """

    def __init__(self, machine: StoreMachine, replica: Replica) -> None:
        self._machine = machine
        self._replica = replica
        self._in_flight = 0

    def track[T](
        self, outcomes: "asyncio.Future[T]", weights: Sequence[int]
    ) -> "asyncio.Future[T]":
        """Count proposed commands until they have outcomes, even if the result is canceled."""
        weight = sum(weights)

        def release(_: object) -> None:
            self._in_flight -= weight

        self._in_flight += weight
        outcomes.add_done_callback(release)
        return asyncio.shield(outcomes)

    def admit(
        self, writes: list[int], proposals: list[Proposal], results: list[Result]
    ) -> tuple[list[int], list[Proposal], list[int]]:
        """Return the positions, proposals and weights of the admitted writes of a frame.

        Args:
            writes: The position of each proposal in the frame.
            results: The frame's results, in which those of the rejected writes are set.

        Raises:
            Refused: A command appends too much (`index_costs.py`).
        """
        admitted: list[int] = []
        kept: list[Proposal] = []
        weights: list[int] = []
        total = 0
        for at, proposal in zip(writes, proposals, strict=True):
            command = proposal.command
            fits = self._in_flight + total < IN_FLIGHT_WEIGHT_MAX or unlocks_keys(command)
            rows = self._replica.store.reader if fits else None  # A rejection reads nothing.
            weight = weight_of(command) + index_weight(self._machine, command, rows)
            if fits or not weight:
                admitted.append(at)
                kept.append(proposal)
                weights.append(weight)
                total += weight
            else:
                results[at] = FailureReason.BUSY
        return admitted, kept, weights

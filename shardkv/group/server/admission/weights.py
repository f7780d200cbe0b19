"""Limits the work that a leader has proposed and that its replicas have not applied yet.

A command's *weight* estimates that work in bytes of an entry. It is the sum of what its range
checks (`check_costs.py`) and its indexes (`index_costs.py`) cost, and is zero for most commands.
"""

import asyncio
from collections.abc import Sequence
from typing import Final, TypeVar

from raft.host.replica import Replica
from shardkv.group.server.admission.check_costs import weight_of
from shardkv.group.server.admission.index_costs import index_weight
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.protocol.commands import Commit, IndexStep, Mutation, Prepare, unlocks_keys
from shardkv.protocol.kv import FailureReason, Proposal, Result

T = TypeVar("T")

IN_FLIGHT_WEIGHT_MAX: Final = 1024 * 1024
"""The weight of 16 full entries, behind which any other write may have to wait."""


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

    def track(self, outcomes: "asyncio.Future[T]", weights: Sequence[int]) -> "asyncio.Future[T]":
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

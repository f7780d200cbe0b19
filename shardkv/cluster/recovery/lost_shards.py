"""Predict which shards would restart empty if a group were recovered from a survivor.

This module performs no I/O. A lagging survivor has missed shard migrations. After the recovery, it
applies each missed configuration in order (`statemachine/ownership.py`). There are three cases:

- *The shard had left the group.* If a later owner has received it, nothing is lost. Otherwise the
  transfer restarts from the survivor's data (`transitions.renew`).
- *The shard had arrived, and the source still has it.* The shard is transferred again.
- *The shard had arrived, and the source deleted it* after the lost replicas confirmed the transfer.
  Unless a later owner has received it from the group, its data no longer exists and it restarts
  empty. This loses every write ever made to the shard, not only those that the lost replicas alone
  acknowledged, so it is reported before the operator decides.

The survivor's state is evaluated as if its whole log were committed (`replay.py`), because a
recovery commits it. Other groups are evaluated by their leaders' applied state.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from raft.types import GroupId
from shardctrler.types import NO_GROUP, ConfigNumber, ShardConfig, ShardId
from shardkv.group.statemachine.phases import Phase
from shardkv.protocol.recovery import ShardState, ShardStates

OtherShardStates = Mapping[GroupId, ShardStates | None]
"""The shard states at each other group's leader, or None if no leader reported them.

Abandoned groups are omitted, since they hold nothing.
"""


class ForgottenShard(NamedTuple):
    """A shard that the group received in log entries that the survivor does not have."""

    shard: ShardId
    number: ConfigNumber  # the configuration that assigned it to the group
    source: GroupId  # the group that it came from


class ShardOutcomes(NamedTuple):
    """The shards that a recovery from one survivor would or might lose."""

    node: str
    at_config: int  # the configuration at the end of the survivor's log
    newest: int  # the controller's newest configuration
    emptied: tuple[ForgottenShard, ...]  # shards that will restart empty
    unsure: tuple[tuple[ForgottenShard, GroupId], ...]
    """Shards that may restart empty, each with the unresponsive group that would know."""


def shard_outcomes(
    gid: GroupId, survivor: ShardStates, history: Sequence[ShardConfig], others: OtherShardStates
) -> ShardOutcomes:
    """Return the outcome for each shard whose arrival the survivor has missed.

    Args:
        gid: The group to recover.
        history: All configurations after the survivor's, in ascending order.
        others: Every other group that may hold a shard.
    """
    records = _by_shard(survivor)
    known = {other: None if it is None else _by_shard(it) for other, it in others.items()}
    emptied: list[ForgottenShard] = []
    unsure: list[tuple[ForgottenShard, GroupId]] = []
    nshards = len(history[0].shards) if history else max(records, default=-1) + 1
    for number in range(nshards):
        shard = ShardId(number)
        outcome = _ShardTrace(gid, shard, known).follow(records.get(shard), history)
        if outcome is not None and outcome[1] is None:
            emptied.append(outcome[0])
        elif outcome is not None and outcome[1] is not None:
            unsure.append((outcome[0], outcome[1]))
    newest = history[-1].number if history else survivor.config_number
    return ShardOutcomes(
        survivor.node, survivor.config_number, newest, tuple(emptied), tuple(unsure)
    )


def _by_shard(shard_states: ShardStates) -> dict[int, ShardState]:
    return {one.shard: one for one in shard_states.shards}


_Outcome = tuple[ForgottenShard, GroupId | None]
"""A shard with None if it will restart empty, or with the group that would know if it may."""


class _ShardTrace:
    """A trace of one shard from the survivor's configuration to the newest."""

    def __init__(
        self,
        gid: GroupId,
        shard: ShardId,
        others: Mapping[GroupId, Mapping[int, ShardState] | None],
    ) -> None:
        self._gid = gid
        self._shard = shard
        self._others = others
        self._outcome: _Outcome | None = None

    def follow(self, record: ShardState | None, history: Iterable[ShardConfig]) -> _Outcome | None:
        left = 0  # the last configuration in which the shard left the group
        if record is not None and record.phase == Phase.ARRIVING:
            self._on_arrival(ConfigNumber(record.number), GroupId(record.peer), left)
        elif record is not None and record.phase in (Phase.MOVING, Phase.LEAVING):
            left = record.number
        for config in history:
            owner = config.shards[self._shard]
            source = config.previous[self._shard]
            if source == NO_GROUP:
                self._outcome = None  # The shard had no owner, or was already abandoned.
            elif owner == self._gid and source != self._gid:
                self._on_arrival(config.number, source, left)
            elif source == self._gid and owner not in (self._gid, NO_GROUP):
                left = config.number
                self._on_departure(left)
        return self._outcome

    def _on_arrival(self, number: ConfigNumber, source: GroupId, left: int) -> None:
        """Handle the shard's arrival from a source that may or may not still have it."""
        forgotten = ForgottenShard(self._shard, number, source)
        if source not in self._others:
            self._outcome = (forgotten, None)
            return
        shard_states = self._others[source]
        if shard_states is None:
            self._outcome = (forgotten, source)
            return
        at_source = self._record(shard_states)
        if at_source.number > number or (
            at_source.number == number and at_source.phase == Phase.ABSENT
        ):
            self._outcome = (forgotten, None)
        # Otherwise the source has yet to receive the shard that restarts empty here.
        elif at_source.taken_in >= left:
            self._outcome = None

    def _on_departure(self, number: int) -> None:
        """Handle the shard's departure. Nothing is lost if any later owner received it."""
        if self._outcome is None:
            return
        reports = [states for states in self._others.values() if states is not None]
        if any(self._record(states).taken_in >= number for states in reports):
            self._outcome = None
            return
        silent = next((gid for gid, states in self._others.items() if states is None), None)
        if silent is not None:
            self._outcome = (self._outcome[0], silent)

    def _record(self, shard_states: Mapping[int, ShardState]) -> ShardState:
        return shard_states.get(self._shard, ShardState(self._shard, Phase.ABSENT, 0, 0, 0))


def describe_shard_outcomes(found: ShardOutcomes) -> list[str]:
    """Return one line for each configuration and source from which forgotten shards came."""
    lines = []
    if found.at_config < found.newest:
        lines.append(
            f"{found.node} is out of date: its log ends at configuration {found.at_config}, "
            f"but the newest is {found.newest}"
        )
    for (number, source), shards in _group_by_source(found.emptied).items():
        lines.append(
            f"WILL RESTART EMPTY: {shards}, received from group {source} in configuration "
            f"{number}. No survivor has those log entries, and group {source} has since "
            "deleted the data, so every acknowledged write to the affected keys is lost"
        )
    silent = dict.fromkeys(group for _, group in found.unsure)
    for group in silent:
        affected = [one for one, reporter in found.unsure if reporter == group]
        for (number, source), shards in _group_by_source(affected).items():
            lines.append(
                f"MAY RESTART EMPTY: {shards}, received from group {source} in configuration "
                f"{number}. Group {group} has no leader, so it is unknown whether the data "
                "still exists. If that group has also lost its quorum, recover it first"
            )
    return lines


def _group_by_source(forgotten: Iterable[ForgottenShard]) -> dict[tuple[int, int], str]:
    """Return formatted shard lists, keyed by configuration number and source group."""
    found: dict[tuple[int, int], list[int]] = {}
    for shard, number, source in forgotten:
        found.setdefault((number, source), []).append(shard)
    return {
        key: ("shard " if len(shards) == 1 else "shards ") + ", ".join(map(str, shards))
        for key, shards in found.items()
    }

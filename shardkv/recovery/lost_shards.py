"""Which shards a group would begin anew, empty, if it were recovered from a survivor now (pure).

A survivor that was behind has missed moves of shards. After the recovery it comes to each
configuration that it missed, in turn (`statemachine/ownership.py`). Then it depends on the
shard what becomes of it:

- *It had left the group*, and a later owner has taken it: nothing is lost. If no later owner has,
  the copy begins again from what the survivor holds (`transitions.renew`).
- *It had come to the group*, and its source still has it: it is copied again.
- *It had come to the group, and its source has dropped it*, because the lost replicas said that it
  was in. Then nobody has its rows any more, unless a later owner took it over from the group, and
  it begins anew, empty. What is gone then is not only what the lost replicas alone had
  acknowledged, but every write to the shard, back to the first. So this is said before anybody
  decides.

What the survivor knows is judged as if its whole log were committed (`replay.py`), because a
recovery commits it. What others have is judged by the applied state of their leaders.
"""

from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

from raft.types import GroupId
from shardctrler.types import NO_GROUP, ConfigNumber, ShardConfig, ShardId
from shardkv.protocol.recovery import ShardState, ShardStates
from shardkv.statemachine.phases import Phase

Others = Mapping[GroupId, ShardStates | None]
"""How shards stand at the other groups' leaders; None: no leader says so. A group that was given up
for lost is not in it, since it has nothing."""


class ForgottenShard(NamedTuple):
    """A shard that came to the group by entries that the survivor does not have."""

    shard: ShardId
    number: ConfigNumber  # of the configuration that brought it
    source: GroupId  # the group that it came from


class ShardOutcomes(NamedTuple):
    """What the survivor has forgotten."""

    node: str
    stands_at: int  # the configuration that its log ends in
    newest: int  # the controller's
    anew: tuple[ForgottenShard, ...]  # begin anew, empty
    unsure: tuple[tuple[ForgottenShard, GroupId], ...]
    """Shards that may begin anew, each with the group that would know and does not answer."""


def shard_outcomes(
    gid: GroupId, survivor: ShardStates, history: Sequence[ShardConfig], others: Others
) -> ShardOutcomes:
    """What becomes of each shard that the survivor does not know to have come.

    Args:
        gid: The group to be recovered.
        history: The configurations after the survivor's, ascending and without a gap, to the
            newest.
        others: Every other group that may hold a shard.
    """
    records = _by_shard(survivor)
    known = {other: None if it is None else _by_shard(it) for other, it in others.items()}
    anew: list[ForgottenShard] = []
    unsure: list[tuple[ForgottenShard, GroupId]] = []
    nshards = len(history[0].shards) if history else max(records, default=-1) + 1
    for number in range(nshards):
        shard = ShardId(number)
        fate = _Walk(gid, shard, known).along(records.get(shard), history)
        if fate is not None and fate[1] is None:
            anew.append(fate[0])
        elif fate is not None and fate[1] is not None:
            unsure.append((fate[0], fate[1]))
    newest = history[-1].number if history else survivor.config_number
    return ShardOutcomes(survivor.node, survivor.config_number, newest, tuple(anew), tuple(unsure))


def _by_shard(stands: ShardStates) -> dict[int, ShardState]:
    return {one.shard: one for one in stands.shards}


_Fate = tuple[ForgottenShard, GroupId | None]
"""A shard that begins anew, and None; or one that may, and the group that would know."""


class _Walk:
    """Follows one shard from the survivor's configuration to the newest."""

    def __init__(
        self,
        gid: GroupId,
        shard: ShardId,
        others: Mapping[GroupId, Mapping[int, ShardState] | None],
    ) -> None:
        self._gid, self._shard, self._others = gid, shard, others
        self._fate: _Fate | None = None

    def along(self, record: ShardState | None, history: Iterable[ShardConfig]) -> _Fate | None:
        left = 0  # the configuration by which the group gave the shard away last
        if record is not None and record.phase == Phase.ARRIVING:
            self._comes(ConfigNumber(record.number), GroupId(record.peer), left)
        elif record is not None and record.phase in (Phase.MOVING, Phase.LEAVING):
            left = record.number
        for config in history:
            owner, source = config.shards[self._shard], config.previous[self._shard]
            if source == NO_GROUP:
                self._fate = None  # nobody had it, or it was given up for lost before
            elif owner == self._gid and source != self._gid:
                self._comes(config.number, source, left)
            elif source == self._gid and owner not in (self._gid, NO_GROUP):
                left = config.number
                self._goes(left)
        return self._fate

    def _comes(self, number: ConfigNumber, source: GroupId, left: int) -> None:
        """The shard comes to the group, from a source that may still have it or not."""
        forgotten = ForgottenShard(self._shard, number, source)
        if source not in self._others:
            self._fate = (forgotten, None)
            return
        stands = self._others[source]
        if stands is None:
            self._fate = (forgotten, source)
            return
        there = self._record(stands)
        if there.number > number or (there.number == number and there.phase == Phase.ABSENT):
            self._fate = (forgotten, None)
        elif there.taken >= left:  # else it is still to take over what begins anew here
            self._fate = None

    def _goes(self, number: int) -> None:
        """The shard goes on to another group. If that one or a later owner took it
        over, nothing is lost."""
        if self._fate is None:
            return
        told = [stands for stands in self._others.values() if stands is not None]
        if any(self._record(stands).taken >= number for stands in told):
            self._fate = None
            return
        silent = next((gid for gid, stands in self._others.items() if stands is None), None)
        if silent is not None:
            self._fate = (self._fate[0], silent)

    def _record(self, stands: Mapping[int, ShardState]) -> ShardState:
        return stands.get(self._shard, ShardState(self._shard, Phase.ABSENT, 0, 0, 0))


def describe_shard_outcomes(found: ShardOutcomes) -> list[str]:
    """In words: a line for each configuration and source from which forgotten shards had come."""
    lines = []
    if found.stands_at < found.newest:
        lines.append(
            f"{found.node} is out of date: its log ends at configuration {found.stands_at}, "
            f"but the newest is {found.newest}"
        )
    for (number, source), shards in _gathered(found.anew).items():
        lines.append(
            f"WILL RESTART EMPTY: {shards}, received from group {source} in configuration "
            f"{number}. No survivor has those log entries, and group {source} has since "
            "deleted the data, so every acknowledged write to the affected keys is lost"
        )
    silent = dict.fromkeys(group for _, group in found.unsure)
    for group in silent:
        of_it = [one for one, told_by in found.unsure if told_by == group]
        for (number, source), shards in _gathered(of_it).items():
            lines.append(
                f"MAY RESTART EMPTY: {shards}, received from group {source} in configuration "
                f"{number}. Group {group} has no leader, so it is unknown whether the data "
                "still exists. If that group has also lost its quorum, recover it first"
            )
    return lines


def _gathered(forgotten: Iterable[ForgottenShard]) -> dict[tuple[int, int], str]:
    """The shards in words, by the configuration and the source that they came by."""
    found: dict[tuple[int, int], list[int]] = {}
    for shard, number, source in forgotten:
        found.setdefault((number, source), []).append(shard)
    return {
        key: ("shard " if len(shards) == 1 else "shards ") + ", ".join(map(str, shards))
        for key, shards in found.items()
    }

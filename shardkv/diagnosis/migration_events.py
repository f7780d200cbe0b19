"""Summarize the shard migration of each configuration in one event. This module performs no I/O.

A shard counts as migrated once its new group serves it. The old group deletes its data afterwards,
which clients do not notice.
"""

from collections.abc import Collection, Mapping, Sequence
from typing import Final, NamedTuple

from shardctrler.types import NO_GROUP, ShardConfig
from shardkv.diagnosis.events import Event, unique_event
from shardkv.protocol.admin import ReplicaStatus, ShardStatus, Statuses, leader_of
from shardkv.protocol.monitoring import SentBytes
from shardkv.util.text import byte_size, duration_text, plural

STALLED_SECONDS: Final = 60.0
"""A migration is reported as stalled if none of its transfers has advanced for this long."""
SHARD_SECONDS_MAX: Final = 600.0
"""It is also reported if no shard has arrived for this long, since transfers may be restarting."""
UNOBSERVED_SECONDS_MAX: Final = 60.0
"""How long after its start a migration that is found finished still gets a summary.

After that, the time at which it finished is too uncertain.
"""
LISTED_MAX: Final = 8
"""The maximum number of groups that an event names on either side."""


class ShardMove(NamedTuple):
    """A shard whose data has to migrate from one group to another."""

    shard: int
    source: int
    destination: int


def moves_of(config: ShardConfig) -> tuple[ShardMove, ...]:
    """Return the migrations that a configuration requires."""
    return tuple(
        ShardMove(shard, source, destination)
        for shard, (source, destination) in enumerate(
            zip(config.previous, config.shards, strict=True)
        )
        if NO_GROUP not in (source, destination)
        and source != destination
        and shard not in config.lost
    )


def unfinished_moves(
    number: int, moves: Sequence[ShardMove], seen: Statuses
) -> dict[ShardMove, ShardStatus | None]:
    """Return the moves of configuration `number` whose shard is not known to have arrived.

    Each has the state of its transfer, or None if the destination has not started it.
    """
    gids = sorted({move.destination for move in moves})
    replicas = {gid: newest_replica(gid, seen) for gid in gids}
    shards = {
        gid: {shard.shard: shard for shard in replica.shards}
        for gid, replica in replicas.items()
        if replica is not None
    }
    found: dict[ShardMove, ShardStatus | None] = {}
    for move in moves:
        replica = replicas[move.destination]
        if replica is None or replica.config_number < number:
            found[move] = None
        elif replica.config_number == number:  # A group advances only after its migrations.
            shard = shards[move.destination].get(move.shard)
            if shard is not None and shard.phase == "arriving":
                found[move] = shard
    return found


def newest_replica(gid: int, seen: Statuses) -> ReplicaStatus | None:
    """Return a group's leader or, without one, the replica that has applied the most entries."""
    if (leader := leader_of(gid, seen)) is not None:
        return leader[1]
    replicas = [status.replica(gid) for status in seen.values() if status is not None]
    current = [replica for replica in replicas if replica is not None and not replica.superseded]
    return max(current, key=lambda replica: replica.applied, default=None)


class Migration:
    """The migration of one configuration, as one node has observed it.

    Args:
        started_at: When the configuration appeared, or None if that was before the node started.
    """

    def __init__(self, config: ShardConfig, started_at: float | None) -> None:
        self.number = int(config.number)
        self.moves = moves_of(config)
        self.sources = sorted({move.source for move in self.moves})
        self.destinations = sorted({move.destination for move in self.moves})
        self.end_id = f"migration/{self.number}"
        """The ID of the event that ends this migration."""
        self.started_at = started_at
        self._unfinished: Mapping[ShardMove, ShardStatus | None] = {}
        self._advanced_at = self._arrived_at = 0.0

    def observe(self, seen: Statuses, now: float) -> bool:
        """Record the groups' current state, and return whether all shards have arrived."""
        unfinished = {
            # The rate also changes while a transfer is stalled.
            move: shard and shard._replace(bytes_per_second=0)
            for move, shard in unfinished_moves(self.number, self.moves, seen).items()
        }
        if not unfinished:
            return True
        if self._unfinished:  # A shard that has arrived stays so, even if its group goes down.
            unfinished = {move: unfinished[move] for move in unfinished if move in self._unfinished}
            if not unfinished:
                return True
        if len(unfinished) != len(self._unfinished):
            self._arrived_at = now
        if unfinished != self._unfinished:
            self._unfinished, self._advanced_at = unfinished, now
        return False

    def is_worth_reporting(self, now: float) -> bool:
        """Return whether a migration that has finished is known to have done so recently."""
        is_recent = self.started_at is not None and now - self.started_at < UNOBSERVED_SECONDS_MAX
        return is_recent or bool(self._unfinished)

    def summary(self, sent: SentBytes, now: float) -> Event:
        """Return the event for the finished migration."""
        seconds = None if self.started_at is None else max(1, round(now - self.started_at))
        size = f"{'' if sent.is_complete else 'at least '}{byte_size(sent.size)}"
        text = (
            f"configuration {self.number} migrated {_shard_count(len(self.moves))}"
            + (f" ({size})" if sent.size else "")
            + f" {self._route()}"
            + ("" if seconds is None else f" in {duration_text(seconds)}")
        )
        details = self._details("finished", self.moves) | {"bytes": sent.size, "seconds": seconds}
        return unique_event(self.end_id, "shard", text, details)

    def stall(self, seen: Statuses, now: float) -> Event | None:
        """Return an event if the migration is stalled. It is the same until a shard arrives."""
        waited = now - self._arrived_at
        if now - self._advanced_at < STALLED_SECONDS and waited < SHARD_SECONDS_MAX:
            return None
        left = list(self._unfinished)
        gids = sorted({gid for move in left for gid in (move.source, move.destination)})
        leaderless = [gid for gid in gids if leader_of(gid, seen) is None]
        cause = "`shardkv status` shows the transfers"
        if leaderless:
            cause = f"{_groups(leaderless)} {'has' if len(leaderless) == 1 else 'have'} no leader"
        text = (
            f"the migration of configuration {self.number} {self._route()} is stalled with "
            f"{len(left)} of {_shard_count(len(self.moves))} left, and none has arrived for "
            f"{duration_text(round(waited))}: {cause}"
        )
        return unique_event(
            f"{self.end_id}/stalled/{len(left)}", "shard", text, self._details("stalled", left)
        )

    def abandonment(self, abandoned: Collection[int]) -> Event | None:
        """Return the event that ends the migration if one of its groups has been abandoned."""
        lost = [gid for gid in sorted({*self.sources, *self.destinations}) if gid in abandoned]
        if not lost:
            return None
        text = (
            f"the migration of configuration {self.number} {self._route()} ended because "
            f"{_groups(lost)} {'was' if len(lost) == 1 else 'were'} abandoned"
        )
        return unique_event(self.end_id, "shard", text, self._details("abandoned", self.moves))

    def _route(self) -> str:
        return f"from {_groups(self.sources)} to {_groups(self.destinations)}"

    def _details(self, outcome: str, moves: Sequence[ShardMove]) -> dict[str, object]:
        return {
            "is": outcome,
            "config": self.number,
            "shards": [move.shard for move in moves],
            "from": self.sources,
            "to": self.destinations,
            # These fields have been in shard events since they described a single group.
            "gid": self.destinations[0],
            "other": next(iter(self.sources), None),
            "phase": "serving" if outcome == "finished" else "arriving",
        }


def _groups(gids: Sequence[int]) -> str:
    if len(gids) > LISTED_MAX:
        return f"{len(gids)} groups"
    return f"{plural('group', len(gids))} {', '.join(map(str, gids))}"


def _shard_count(count: int) -> str:
    return f"{count} {plural('shard', count)}"

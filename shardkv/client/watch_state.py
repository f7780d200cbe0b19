"""The state machine of a watch: the known key versions, and which changes to report.

`watches.py` performs the I/O. This module decides what to do next for each shard and which
responses contain new changes. Each shard is in one stage at a time:

- LOST: Ask the leader for its current position. The leader retains changes from then on.
- LIST: List the shard's keys.
- CHECK: Request the changes since that position, including all acknowledged writes.
- FOLLOW: Long-poll for the changes since the last response.

**No change is missed.** The leader starts retaining changes before the listing starts. Any later
change is either in its history, or the leader responds with `HistoryLost`. In that case the shard
returns to LOST, and the next listing finds every difference from the reported state.

**Each key's events are monotonic.** No response reflects an earlier state than the previous one:
listings and reads are linearizable, a CHECK response includes all acknowledged writes, and each
later response continues from the last. The next event for a key is therefore always newer than the
previous one. An older value can reappear only if acknowledged writes were lost (`ctl recover`).

Intermediate states may be skipped, because a watch reports only the latest state of each changed
key.
"""

from collections.abc import Callable, Iterable, Sequence
from enum import Enum, auto
from typing import Final

from shardctrler.types import ShardId
from shardkv.client.change_feed import FeedResponse
from shardkv.common.coordination import Change
from shardkv.common.types import KeyVersion
from shardkv.errors import InvalidArgument
from shardkv.protocol.causal_tokens import ShardPosition
from shardkv.protocol.change_feed import (
    REPLY_ROWS_MAX,
    CaughtUp,
    HistoryLost,
    ShardChanges,
    Shards,
    WatchPosition,
)
from shardkv.protocol.lists import ListEntry

KEYS_MAX: Final = 1_000_000
"""Maximum number of keys that a watch tracks. Each takes about 100 bytes plus the key itself."""
GONE: Final = KeyVersion(0)
_new: Final = tuple.__new__  # Half the cost of a NamedTuple's constructor.


class Stage(Enum):
    """The next step for a shard. See the module docstring."""

    LOST = auto()
    LIST = auto()
    CHECK = auto()
    FOLLOW = auto()


class _Position:
    """The stage and position that a set of shards have in common.

    Most shards follow the same leader and advance together, so a response updates one object
    instead of each shard.
    """

    __slots__ = ("seen", "shards", "stage")

    def __init__(self, shards: Shards, stage: Stage, seen: ShardPosition | None) -> None:
        self.shards = shards
        self.stage = stage
        self.seen = seen


class _Shard:
    __slots__ = ("known", "listed", "listing", "position")

    def __init__(self, position: _Position) -> None:
        self.position = position
        self.known: dict[bytes, KeyVersion] = {}  # Versions that were reported or found initially.
        self.listed = False  # Whether the shard has been listed at least once.
        self.listing: dict[bytes, KeyVersion] = {}  # Versions found by the current listing.


def too_many_keys_error(limit: int) -> InvalidArgument:
    return InvalidArgument(f"a watch can track at most {limit} keys; watch a longer prefix")


class WatchState:
    """The state of all shards of one watch.

    Args:
        shards: The shards that may contain watched keys.
        shard_of: Maps a key to its shard.
        existing: Whether to report the keys that exist when the watch starts.
    """

    def __init__(
        self,
        shards: Iterable[ShardId],
        shard_of: Callable[[bytes], ShardId],
        *,
        existing: bool,
        keys_max: int = KEYS_MAX,
    ) -> None:
        self._shards = {shard: _Shard(_Position((shard,), Stage.LOST, None)) for shard in shards}
        self._shard_of = shard_of
        self._existing = existing
        self._keys_max = self._keys_left = self._list_left = keys_max

    @property
    def shards(self) -> Sequence[ShardId]:
        return tuple(self._shards)

    @property
    def is_established(self) -> bool:
        """Whether every later change is guaranteed to be reported.

        With `existing`, this holds as soon as the leaders retain changes, because the initial
        listing is reported too.
        """
        return all(
            shard.listed or (self._existing and shard.position.seen is not None)
            for shard in self._shards.values()
        )

    def stage(self, shard: ShardId) -> Stage:
        return self._shards[shard].position.stage

    def all_in_stage(self, shards: Shards, stage: Stage) -> bool:
        """Return whether all of these shards are in the given stage."""
        position = self._shards[shards[0]].position
        if position.shards == shards:
            return position.stage is stage
        return all(self._shards[shard].position.stage is stage for shard in shards)

    def positions(self, shards: Shards) -> tuple[WatchPosition, ...]:
        """Return the positions from which to request changes for these shards."""
        position = self._shards[shards[0]].position
        if position.shards == shards:
            return (WatchPosition(shards, position.seen),)
        by_seen: dict[ShardPosition | None, list[ShardId]] = {}
        for shard in shards:
            by_seen.setdefault(self._shards[shard].position.seen, []).append(shard)
        return tuple([WatchPosition(tuple(sorted(some)), seen) for seen, some in by_seen.items()])

    def reports_listing(self, shards: Iterable[ShardId]) -> bool:
        """Return whether a listing of these shards is reported directly, and so needs values."""
        return self._existing and not any(self._shards[shard].listed for shard in shards)

    # Responses from the leader

    def apply_response(self, part: ShardChanges, applied: int, rows: int) -> None:
        """Advance some shards according to a response that has `rows` rows in total.

        A full response ends at an earlier position than the state that its rows reflect. The next
        request must then be a CHECK, so that its response is at least as new as those rows.
        """
        shards, status = part
        if isinstance(status, HistoryLost):
            self._set_position(shards, Stage.LOST, None)
        elif isinstance(status, CaughtUp):
            following = Stage.FOLLOW if rows < REPLY_ROWS_MAX else Stage.CHECK
            first = self._shards[shards[0]].position  # A request's shards are in the same stage.
            stage = Stage.LIST if first.stage is Stage.LOST else following
            self._set_position(shards, stage, ShardPosition(status.epoch, applied))

    def try_advance(self, shards: Shards, after: WatchPosition, changes: int) -> bool:
        """Advance the shards on the fast path, and return whether that was possible.

        This is equivalent to `apply_response` if all shards keep following together and the
        response contains only changes.
        """
        position = self._shards[shards[0]].position
        if position.stage is not Stage.FOLLOW or not position.shards == shards == after.shards:
            return False
        if changes > self._keys_left:
            return False  # The changes may exceed the key limit.
        position.seen = after.seen
        return True

    def _set_position(self, shards: Shards, stage: Stage, seen: ShardPosition | None) -> None:
        position = self._shards[shards[0]].position
        if position.shards == shards:
            position.stage, position.seen = stage, seen
            return
        self._move(_Position(shards, stage, seen))

    def _move(self, position: _Position) -> None:
        """Move shards to a new position, and invalidate the shard set of their old positions."""
        for shard in position.shards:
            state = self._shards[shard]
            state.position.shards = ()
            state.position = position

    def record_row(self, row: ListEntry) -> Change | None:
        """Record a key's state from the leader or a read.

        Returns:
            The change to report, or None if this version is already known.
        """
        key, version, value = row
        state = self._shards[self._shard_of(key)]
        if state.known.get(key, GONE) == version:
            return None
        self._set_version(state, key, version)
        return Change(key, value, version)

    def record_changes(self, response: FeedResponse) -> Sequence[Change]:
        """Record the changes in a response, and return those that are new.

        This is a bulk version of `record_row`. It does minimal work per watch, because a hundred
        watches may share one response.
        """
        shards, known_already = self._shards, set()
        for shard, key, version in response.versions(self._shard_of):
            state = shards[shard]
            known = state.known
            before = known.get(key, GONE)
            if before == version:
                known_already.add(key)
            elif before and version:
                known[key] = version
            else:
                self._set_version(state, key, version)
        if not known_already:
            return response.changes
        return [change for change in response.changes if change.key not in known_already]

    def is_change(self, key: bytes, version: KeyVersion) -> bool:
        """Return whether this version differs from the known one.

        If the response omitted the value, the caller must read it and pass it to `record_row`. The
        next request is then a CHECK (see `record_read`).
        """
        return self._shards[self._shard_of(key)].known.get(key, GONE) != version

    def record_read(self, key: bytes) -> None:
        """Record that a key was read, possibly at a later state than the last response."""
        position = self._shards[self._shard_of(key)].position
        if position.stage is Stage.FOLLOW:
            position.stage = Stage.CHECK

    # Listings

    def begin_list(self, shards: Iterable[ShardId]) -> None:
        """Start a listing of these shards. Only one listing runs at a time."""
        self._list_left = self._keys_max
        for shard in shards:
            self._shards[shard].listing = {}

    def record_listed(self, rows: Sequence[ListEntry], *, reports: bool = False) -> list[Change]:
        """Record listed rows. `end_list` detects changes, unless the rows are reported directly.

        Returns:
            With `reports`, the changes that `record_row` would return.
        """
        self._list_left -= len(rows)
        if self._list_left < 0:
            raise too_many_keys_error(self._keys_max)
        shards, shard_of = self._shards, self._shard_of
        changes: list[Change] = []
        for key, version, value in rows:
            state = shards[shard_of(key)]
            state.listing[key] = version
            if reports and state.known.get(key) != version:
                self._set_version(state, key, version)
                changes.append(_new(Change, (key, value, version)))
        return changes

    def end_list(self, shards: Iterable[ShardId]) -> tuple[list[Change], list[bytes]]:
        """Finish a listing, and return the deletions and the keys that must be read.

        Without `existing`, the keys found by the initial listing are not changes.
        """
        gone: list[Change] = []
        differ: list[bytes] = []
        for shard in shards:
            state = self._shards[shard]
            new, state.listing = state.listing, {}
            for key in [key for key in state.known if key not in new]:
                self._set_version(state, key, GONE)
                gone.append(Change(key, None, GONE))
            if state.listed or self._existing:
                differ += [key for key, version in new.items() if state.known.get(key) != version]
            else:
                for key, version in new.items():
                    self._set_version(state, key, version)
            state.listed = True
            self._move(_Position((shard,), Stage.CHECK, state.position.seen))
        return gone, differ

    def _set_version(self, state: _Shard, key: bytes, version: KeyVersion) -> None:
        if version == GONE:
            if state.known.pop(key, None) is not None:
                self._keys_left += 1
            return
        if key not in state.known:
            if not self._keys_left:
                raise too_many_keys_error(self._keys_max)
            self._keys_left -= 1
        state.known[key] = version

"""What a watch knows of the keys that it follows, and what it tells its program (pure).

`watches.py` asks and waits; here it is decided what is to be done with each shard, and which answer
is news. One thing at a time is done for a shard:

=======  ===========================================================================
stage    what is due
=======  ===========================================================================
LOST     ask its leader *from now on*: from that answer on the leader remembers
LIST     list its keys
CHECK    ask for what changed behind the first answer, with everything acknowledged
FOLLOW   ask for what changed behind the last answer, and wait for it
=======  ===========================================================================

**Nothing is missed.** The leader remembers from before the list on. What changes later is in its
memory, or it says FORGOTTEN: then the shard is LOST, and the next list finds every difference to
what was told.

**No key goes back.** Each answer shows a state that is not before the one that was shown last:
a list and a read are linearizable, the answer to a CHECK holds all that was acknowledged, and each
further one is behind the last. So whatever the program has been told of a key, what it hears next
is newer. Only where acknowledged writes were lost (`ctl recover`) may it hear an older value again.

States in between may be skipped: a watch tells the newest state of each key that changed.
"""

from collections.abc import Callable, Iterable, Sequence
from enum import Enum, auto
from typing import Final

from shardctrler.types import ShardId
from shardkv.client.change_feed import FeedResponse
from shardkv.coordination import Change
from shardkv.errors import InvalidArgument
from shardkv.protocol.causal_tokens import Mark
from shardkv.protocol.change_feed import (
    ROWS,
    CaughtUp,
    HistoryLost,
    ShardChanges,
    Shards,
    WatchPosition,
)
from shardkv.protocol.lists import Listed
from shardkv.types import Version

KEYS_MAX: Final = 1_000_000
"""Keys that one watch remembers, at some 100 bytes and the key itself."""
GONE: Final = Version(0)


class Stage(Enum):
    """What is due for a shard."""

    LOST = auto()
    LIST = auto()
    CHECK = auto()
    FOLLOW = auto()


class _Position:
    """Where some shards stand, all alike. Most follow one leader, and go on together: so an answer
    about all of them changes one of these, and not each shard."""

    __slots__ = ("mark", "shards", "stage")

    def __init__(self, shards: Shards, stage: Stage, mark: Mark | None) -> None:
        self.shards = shards
        self.stage = stage
        self.mark = mark


class _Shard:
    __slots__ = ("known", "listed", "new", "place")

    def __init__(self, place: _Position) -> None:
        self.place = place
        self.known: dict[bytes, Version] = {}  # as the program was told, or found by itself
        self.listed = False  # once at least
        self.new: dict[bytes, Version] = {}  # what the present list has shown


def too_many(most: int) -> InvalidArgument:
    return InvalidArgument(f"a watch can track at most {most} keys; watch a longer prefix")


class WatchState:
    """The shards of one watch.

    Args:
        shards: Those that may hold its keys.
        shard_of: Key to shard.
        existing: Whether the keys that are there at the beginning are told, too.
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
    def has_begun(self) -> bool:
        """Whether every later change will be told. With `existing` it is so as soon as the leaders
        remember: the list that follows is told, too."""
        return all(
            shard.listed or (self._existing and shard.place.mark is not None)
            for shard in self._shards.values()
        )

    @property
    def has_listed(self) -> bool:
        """Whether all keys that were there have been found."""
        return all(shard.listed for shard in self._shards.values())

    def stage(self, shard: ShardId) -> Stage:
        return self._shards[shard].place.stage

    def are_all(self, shards: Shards, stage: Stage) -> bool:
        """Whether the same is due for all of these."""
        place = self._shards[shards[0]].place
        if place.shards == shards:
            return place.stage is stage
        return all(self._shards[shard].place.stage is stage for shard in shards)

    def places(self, shards: Shards) -> tuple[WatchPosition, ...]:
        """Behind what to ask for news."""
        place = self._shards[shards[0]].place
        if place.shards == shards:
            return (WatchPosition(shards, place.mark),)
        alike: dict[Mark | None, list[ShardId]] = {}
        for shard in shards:
            alike.setdefault(self._shards[shard].place.mark, []).append(shard)
        return tuple([WatchPosition(tuple(sorted(some)), mark) for mark, some in alike.items()])

    def tells(self, shards: Iterable[ShardId]) -> bool:
        """Whether a list of these shards is told as it is, and so needs the values."""
        return self._existing and not any(self._shards[shard].listed for shard in shards)

    # What the leader answers

    def heard(self, part: ShardChanges, applied: int, rows: int) -> None:
        """The leader's answer for some shards, which has so many rows in all. An answer that is
        full ends before the state that its rows show: so the next must hold what these have."""
        shards, said = part
        if isinstance(said, HistoryLost):
            self._stand(shards, Stage.LOST, None)
        elif isinstance(said, CaughtUp):
            following = Stage.FOLLOW if rows < ROWS else Stage.CHECK
            first = self._shards[shards[0]].place  # all that were asked are at its stage
            is_lost = first.stage is Stage.LOST
            self._stand(shards, Stage.LIST if is_lost else following, Mark(said.epoch, applied))

    def goes_on(self, shards: Shards, behind: WatchPosition, changes: int) -> bool:
        """Whether these shards go on behind an answer with so many changes, as if it was `heard`:
        all of them alike, as before, and nothing but its changes is to be learnt."""
        place = self._shards[shards[0]].place
        if place.stage is not Stage.FOLLOW or not place.shards == shards == behind.shards:
            return False
        if changes > self._keys_left:
            return False  # they may be too many
        place.mark = behind.mark
        return True

    def _stand(self, shards: Shards, stage: Stage, mark: Mark | None) -> None:
        place = self._shards[shards[0]].place
        if place.shards == shards:
            place.stage, place.mark = stage, mark
            return
        self._move(_Position(shards, stage, mark))

    def _move(self, place: _Position) -> None:
        """Let shards stand there. Where they stood before, those that stay are no whole place."""
        for shard in place.shards:
            held = self._shards[shard]
            held.place.shards = ()
            held.place = place

    def changed(self, row: Listed) -> Change | None:
        """A key as its leader, a read or the first list shows it; None: that is known."""
        key, version, value = row
        held = self._shards[self._shard_of(key)]
        if held.known.get(key, GONE) == version:
            return None
        self._know(held, key, version)
        return Change(key, value, version)

    def learn_all(self, heard: FeedResponse) -> Sequence[Change]:
        """These keys have changed; returns what is news, and remembers it. As `changed`, for a
        hundred watches that hear the same: next to nothing is done for each of them."""
        shards, known_already = self._shards, set()
        for shard, key, version in heard.versions(self._shard_of):
            held = shards[shard]
            known = held.known
            before = known.get(key, GONE)
            if before == version:
                known_already.add(key)
            elif before and version:
                known[key] = version
            else:
                self._know(held, key, version)
        if not known_already:
            return heard.changes
        return [change for change in heard.changes if change.key not in known_already]

    def is_change(self, key: bytes, version: Version) -> bool:
        """Whether that differs from what is known. Where it came without the key's value that is to
        be read, and `changed` told; then the next question is a CHECK (`read`)."""
        return self._shards[self._shard_of(key)].known.get(key, GONE) != version

    def read(self, key: bytes) -> None:
        """A key was read, perhaps as of a later state than that of the last answer."""
        place = self._shards[self._shard_of(key)].place
        if place.stage is Stage.FOLLOW:
            place.stage = Stage.CHECK

    # Lists

    def begin_list(self, shards: Iterable[ShardId]) -> None:
        """One list is made at a time."""
        self._list_left = self._keys_max
        for shard in shards:
            self._shards[shard].new = {}

    def listed(self, row: Listed) -> None:
        """A row of the list. Whether it is news is seen at the end, or at once if it is told."""
        self._list_left -= 1
        if self._list_left < 0:
            raise too_many(self._keys_max)
        self._shards[self._shard_of(row.key)].new[row.key] = row.version

    def end_list(self, shards: Iterable[ShardId]) -> tuple[list[Change], list[bytes]]:
        """The list has come to its end. Returns what is gone, and the keys that are to be read:
        what a watch finds at its beginning is no news."""
        gone: list[Change] = []
        differ: list[bytes] = []
        for shard in shards:
            held = self._shards[shard]
            new, held.new = held.new, {}
            for key in [key for key in held.known if key not in new]:
                self._know(held, key, GONE)
                gone.append(Change(key, None, GONE))
            if held.listed or self._existing:
                differ += [key for key, version in new.items() if held.known.get(key) != version]
            else:
                for key, version in new.items():
                    self._know(held, key, version)
            held.listed = True
            self._move(_Position((shard,), Stage.CHECK, held.place.mark))
        return gone, differ

    def _know(self, held: _Shard, key: bytes, version: Version) -> None:
        if version == GONE:
            self._keys_left += held.known.pop(key, None) is not None
            return
        if key not in held.known:
            if not self._keys_left:
                raise too_many(self._keys_max)
            self._keys_left -= 1
        held.known[key] = version

"""Seeded model tests for watches under shard migration, leader changes and lost history.

The leader's real `RecentChanges` and the client's real `WatchState` run against a model of one
shard, whose replicas apply the log at different speeds. Once the model is quiescent, the delivered
events must match the store. No key may revert to an older version unless data was lost.
"""

from collections.abc import Callable
from random import Random

import pytest

from raft.types import Index
from shardctrler.types import ShardId
from shardkv.client.watch_state import Stage, WatchState
from shardkv.common.coordination import Change
from shardkv.common.types import KeyVersion
from shardkv.group.server.change_feed import RecentChanges
from shardkv.protocol.causal_tokens import ShardPosition
from shardkv.protocol.change_feed import CaughtUp, HistoryLost, ShardChanges, WatchPosition
from shardkv.protocol.lists import ListEntry

S = ShardId(0)
REPLICAS = 3
KEPT = 4


class World:
    """One shard and one watch of all its keys.

    Args:
        existing: Whether the watch reports the keys that exist when it starts.
    """

    def __init__(self, seed: int, *, existing: bool = True) -> None:
        self.random = Random(seed)
        self.rows: list[dict[bytes, int]] = [{}]  # the state after each log entry, by index
        self.changed: list[bytes] = [b""]
        self.epoch, self.highest = 1, 0
        self.watch = WatchState([S], lambda _: S, existing=existing)
        self.delivered: dict[bytes, int] = {}
        self.back = self.lists = self.feed_replies = 0
        self.lost = False
        self.begin()

    def begin(self) -> None:
        """Bring all replicas up to date, with no change history."""
        self.applied = [len(self.rows) - 1] * REPLICAS
        self.memories: list[RecentChanges | None] = [None] * REPLICAS

    # The store

    def write(self) -> None:
        rows, key = dict(self.rows[-1]), b"%d" % self.random.randrange(5)
        if self.random.random() < 0.3:
            rows.pop(key, None)
        else:
            self.highest += 1
            rows[key] = self.highest
        self.rows.append(rows)
        self.changed.append(key)

    def some_writes(self) -> None:
        for _ in range(self.random.choice((0, 0, 1, 3))):
            self.write()

    def apply(self, replica: int, index: int) -> None:
        """Apply a batch of entries. Its changes are recorded under its last index."""
        first = self.applied[replica] + 1
        if index >= first:
            self.applied[replica] = index
            memory = self.memories[replica]
            if memory is not None:
                memory.record(Index(index), [(S, key) for key in self.changed[first : index + 1]])

    def move(self) -> None:
        """Migrate the shard to another group, which has a different log and different indexes."""
        last = self.rows[-1]
        self.rows = [last] * self.random.randint(1, 40)
        self.changed = [b""] * len(self.rows)
        self.epoch += 2
        self.begin()

    def recover(self) -> None:
        """Recover the group from a survivor that lacks the newest entries."""
        del self.rows[-2:], self.changed[-2:]
        self.epoch, self.highest, self.lost = self.epoch + 1, self.highest + 1_000, True
        self.begin()

    # The leader

    def remember(self, replica: int) -> RecentChanges:
        memory = self.memories[replica]
        if memory is None:
            memory = self.memories[replica] = RecentChanges(
                Index(self.applied[replica]), keys_max=KEPT
            )
        return memory

    def forgot(self, memory: RecentChanges, seen: ShardPosition) -> bool:
        return seen.epoch != self.epoch or seen.index < memory.since

    def answer(
        self, place: WatchPosition, barrier: bool
    ) -> tuple[CaughtUp | HistoryLost, int, list[ListEntry]]:
        """Answer like `ChangeFeed.poll`, from a random replica, because leadership keeps
        changing."""
        replica = self.random.randrange(REPLICAS)
        seen = place.seen
        if barrier or (seen is not None and seen.index > self.applied[replica]):
            self.apply(replica, len(self.rows) - 1)
        memory, applied = self.remember(replica), self.applied[replica]
        if seen is None:
            return CaughtUp(self.epoch), applied, []
        if self.forgot(memory, seen):
            return HistoryLost(), applied, []
        now = self.rows[applied]
        keys = [key for (_, key), _ in memory.changes_after(Index(seen.index))]
        rows = [
            ListEntry(key, KeyVersion(now.get(key, 0)), b"" if key in now else None) for key in keys
        ]
        return CaughtUp(self.epoch), applied, rows

    # The watch

    def deliver(self, change: Change | None) -> None:
        if change is None:
            return
        known = self.delivered.pop(change.key, 0)
        if change.version:
            self.back += change.version < known and not self.lost
            self.delivered[change.key] = change.version

    def step(self) -> None:
        """Run the watch's next step for the shard."""
        stage = self.watch.stage(S)
        if stage is Stage.LIST:
            self.list()
            return
        (place,) = self.watch.positions([S])
        part, applied, rows = self.answer(place, barrier=stage is not Stage.FOLLOW)
        self.watch.apply_response(ShardChanges((S,), part), applied, len(rows))
        for row in rows:
            self.feed_replies += 1
            self.deliver(self.watch.record_row(row))

    def list(self) -> None:
        """List the shard in two pages, with concurrent writes in between."""
        self.lists += 1
        self.watch.begin_list([S])
        for page in (b"012", b"34"):
            self.some_writes()
            for key, version in sorted(self.rows[-1].items()):
                if key in page:
                    self.watch.record_listed([ListEntry(key, KeyVersion(version))])
        gone, differ = self.watch.end_list([S])
        for change in gone:
            self.deliver(change)
        for key in differ:
            self.some_writes()
            self.watch.record_read(key)
            now = self.rows[-1].get(key, 0)
            self.deliver(
                self.watch.record_row(ListEntry(key, KeyVersion(now), b"" if now else None))
            )
        self.lost = False

    def run(self, steps: int) -> bool:
        """Run the model, and return whether the reported state differs from the store at
        quiescence."""
        random = self.random
        for _ in range(steps):
            x = random.random()
            if x < 0.4:
                self.write()
            elif x < 0.7:
                replica = random.randrange(REPLICAS)
                self.apply(replica, random.randint(self.applied[replica], len(self.rows) - 1))
            elif x < 0.72:  # a replica restarts or loses leadership
                self.memories[random.randrange(REPLICAS)] = None
            elif x < 0.73:
                self.move()
            elif x < 0.735 and len(self.rows) > 3:
                self.recover()
            else:
                self.step()
        self.some_writes = lambda: None  # type: ignore[method-assign]
        for _ in range(40):
            for replica in range(REPLICAS):
                self.apply(replica, len(self.rows) - 1)
            self.step()
        return self.delivered != self.rows[-1]


def is_right(world: Callable[[int], World], seeds: int = 300) -> bool:
    """Return whether, in every run, the watch converges to the store and no key's version
    decreases."""
    for seed in range(seeds):
        one = world(seed)
        if one.run(300) or one.back:
            return False
    return True


def test_watch_converges_to_store_contents() -> None:
    assert is_right(World, seeds=100)


def test_watch_model_exercises_relists_and_change_events() -> None:
    world = World(1)
    world.run(3_000)

    assert world.lists > 20
    assert world.feed_replies > 200


class EpochsAreNotCompared(World):
    def forgot(self, memory: RecentChanges, seen: ShardPosition) -> bool:
        return seen.index < memory.since


class TrimmedChangesAreMissed(World):
    def remember(self, replica: int) -> RecentChanges:
        memory = super().remember(replica)
        memory.since = Index(0)
        return memory


class ListsBeforeTheFirstRequest(World):
    """A faulty watch that lists first, so that the leader's change history starts only
    afterwards."""

    def step(self) -> None:
        if self.watch.stage(S) is Stage.LOST:
            self.watch.apply_response(ShardChanges((S,), CaughtUp(self.epoch)), 0, 0)
            self.list()
            self.some_writes()
            shard = self.watch._shards[S].position
            shard.stage, shard.seen = Stage.LOST, None
            (place,) = self.watch.positions([S])
            part, applied, _ = self.answer(place, barrier=True)
            shard.stage = Stage.CHECK
            self.watch.apply_response(ShardChanges((S,), part), applied, 0)
            return
        super().step()


class ReadBarrierIsSkipped(World):
    def answer(
        self, place: WatchPosition, barrier: bool
    ) -> tuple[CaughtUp | HistoryLost, int, list[ListEntry]]:
        return super().answer(place, barrier=False)


@pytest.mark.parametrize(
    "broken",
    [
        EpochsAreNotCompared,
        TrimmedChangesAreMissed,
        ListsBeforeTheFirstRequest,
        ReadBarrierIsSkipped,
    ],
)
def test_watch_model_detects_broken_watch_variants(broken: type[World]) -> None:
    assert not is_right(broken)

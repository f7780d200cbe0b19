"""Tests for the key directory of one replica, under migrations, crashes and a build (S13)."""

from collections import Counter
from random import Random

import pytest

from shardkv.group.server.directory_keeper import FIRST_STEP_ROWS
from shardkv.group.statemachine.digests import DirectoryMismatch, digests
from shardkv.group.statemachine.rows import DERIVED, DIRECTORY, RowDamaged, after_prefix
from shardkv.protocol.commands import (
    Batch,
    Chunk,
    Drop,
    Freeze,
    Install,
    Mutation,
    OpenSession,
    RaiseFeatureLevel,
)
from shardkv.protocol.migration import PullRequest
from tests.support import migration_model
from tests.support.kept_replica import KeptReplica
from tests.support.seeds import some
from tests.support.stores import S0, A, B, configures, delete, put


class Replica(KeptReplica):
    def directory(self):
        return [(key[1:], row) for key, row in self.rows.range(*DIRECTORY)]

    def scanned(self):
        """Return each live key with its row's format, version and size."""
        return sorted(
            (key[12:], row[:9] + len(row).to_bytes(4))
            for held in self.machine.shards
            if held.record.generation
            for key, row in self.rows.range(held.data_prefix, after_prefix(held.data_prefix))
        )

    def fails_audit(self):
        found = digests(self.rows, self.gid, checks_indexes=True)
        return any(isinstance(each, DirectoryMismatch) for each in found)


def with_keys_of_its_shard(command):
    """The migration model uses the same keys in every shard, which no routing would."""
    if not isinstance(command, Mutation | Batch | Chunk):
        return command
    suffix = b"%d" % command.shard
    if isinstance(command, Mutation):
        return command._replace(key=command.key + suffix)
    if isinstance(command, Batch):
        writes = tuple(w._replace(key=w.key + suffix) for w in command.writes)
        return command._replace(writes=writes)
    rows = [(key + suffix if key[:1] == b"d" else key, row) for key, row in command.rows]
    return command._replace(rows=tuple(rows))


def replay(gid, log, rng, seen):
    replica, raised_at = Replica(gid), rng.randrange(len(log) // 2)
    entries = [[*map(with_keys_of_its_shard, commands)] for commands in log]
    for commands in entries[raised_at:]:
        commands.append(RaiseFeatureLevel(9))
    while replica.index < len(entries):
        replica.apply(*entries[replica.index : replica.index + rng.randint(1, 4)])
        for _ in range(rng.choice([0, 1, 8])):
            replica.work(rng.randint(1, 9))
            if rng.random() < 0.05:
                replica.restart()
        if replica.machine.is_directory_exact:
            assert replica.directory() == replica.scanned()
            assert not replica.fails_audit()
            seen["compared during a migration" if replica.machine.migrating else "compared"] += 1
            if rng.random() < 0.1:
                replica.keeper.rebuild()
        elif replica.machine.level < 9:
            assert not list(replica.rows.range(*DERIVED)), "an older release could run this replica"
        else:
            seen["garbage" if replica.machine.has_garbage else "building"] += 1
    replica.finish_work()
    assert replica.machine.is_directory_exact
    assert replica.directory() == replica.scanned()


@pytest.mark.parametrize("seed", some(range(9)))
def test_a_directory_in_use_equals_a_scan_under_migrations_crashes_and_builds(seed):
    world, rng, seen = migration_model.run(f"directory/{seed}", 1200), Random(seed), Counter()

    for gid, group in world.groups.items():
        for _ in range(3):
            replay(gid, group.log, rng, seen)

    assert len(seen) == 4, seen


def replica_with_keys(count):
    replica = Replica()
    replica.apply([configures([A] * 4)[0], OpenSession(S0)])
    replica.apply([put(1, n, b"key%05d" % n, b"value", floor=n) for n in range(1, count + 1)])
    return replica


def test_a_small_group_gets_its_directory_with_its_feature_level():
    replica = replica_with_keys(10)

    replica.apply([RaiseFeatureLevel(9), delete(1, 11, b"key00001", floor=11)])

    assert replica.machine.is_directory_exact
    assert replica.directory() == replica.scanned()
    assert len(replica.directory()) == 9


def test_the_garbage_of_a_shard_that_has_returned_leaves_its_live_keys_listed():
    replica, other = replica_with_keys(3), Replica(B)
    start, away, back = configures([A] * 4, [B, A, A, A], [A] * 4)
    replica.apply([RaiseFeatureLevel(9), away])
    other.apply([start, RaiseFeatureLevel(9), away])

    move(replica, other, 2)
    other.apply([delete(1, 4, b"key00002", floor=4), back])
    replica.apply([back])
    move(other, replica, 3)
    replica.finish_work()

    assert [key for key, _ in replica.directory()] == [b"key00001", b"key00003"]


def move(source, destination, number):
    transfer = source.machine.record(S0).transfer_id
    source.apply([Freeze(S0, number, transfer)])
    pulled = source.machine.pull(source.rows, PullRequest(source.gid, S0, number, cursor=b""))
    destination.apply([pulled.chunk, Install(S0, number, transfer, 0)])
    source.apply([Drop(S0, number)])


def test_a_build_takes_bounded_steps_and_continues_after_each_crash():
    replica = replica_with_keys(FIRST_STEP_ROWS + 500)
    replica.apply([RaiseFeatureLevel(9)])
    sizes = [len(replica.directory())]

    while not replica.machine.is_directory_exact:
        replica.work(100)
        replica.restart()
        sizes.append(len(replica.directory()))

    assert sizes == [*range(FIRST_STEP_ROWS, FIRST_STEP_ROWS + 501, 100), FIRST_STEP_ROWS + 500]
    assert replica.directory() == replica.scanned()


def test_the_directory_is_not_used_before_its_last_step_is_stored():
    replica = replica_with_keys(FIRST_STEP_ROWS + 1)
    replica.apply([RaiseFeatureLevel(9)])

    last_step = replica.keeper.background_writes(replica.rows, 100)

    assert not replica.machine.is_directory_exact
    replica.rows.write(last_step)
    assert not replica.work(100) and replica.machine.is_directory_exact


def test_a_build_waits_for_disk_space():
    replica = replica_with_keys(10)
    replica.has_disk_space = False

    replica.apply([RaiseFeatureLevel(9)])

    assert not replica.work(100) and not replica.machine.is_directory_exact
    replica.has_disk_space = True
    replica.finish_work()
    assert replica.machine.is_directory_exact


@pytest.mark.parametrize(
    "damage",
    [(b"kkey00003", None), (b"kkey00003", b"\1" + bytes(8)), (b"kother", b"\1" + bytes(8))],
    ids=["a missing key", "a wrong version", "an extra key"],
)
def test_the_audit_finds_damage_and_a_rebuild_repairs_it(damage):
    replica = replica_with_keys(10)
    replica.apply([RaiseFeatureLevel(9)])
    replica.rows.write([damage])
    assert replica.fails_audit()

    replica.keeper.rebuild()

    assert not replica.machine.is_directory_exact
    replica.finish_work()
    assert replica.machine.is_directory_exact and not replica.fails_audit()
    assert replica.directory() == replica.scanned()


@pytest.mark.parametrize("row", [b"", b"\2t", b"\1a", b"\1u"])
def test_a_malformed_cursor_stops_the_replica(row):
    replica = replica_with_keys(1)
    replica.apply([RaiseFeatureLevel(9)])
    replica.rows.write([(b"j", row)])

    with pytest.raises(RowDamaged):
        replica.restart()

"""Tests for a group's ownership state: pulls, takeovers, feature levels, reloads and garbage."""

from itertools import product

import pytest

from shardkv.common.limits import CHUNK_BYTES_MAX, GARBAGE_BYTES_MAX, SLOTS
from shardkv.common.types import Answer, Code
from shardkv.group.statemachine.change_log import LATEST_BYTES_MAX
from shardkv.group.statemachine.rows import changes_prefix, generation_prefix
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.group.statemachine.transitions import TRANSFER_MISMATCH
from shardkv.protocol import commands as c
from shardkv.protocol.command_codec import NEWEST_FORMAT
from shardkv.protocol.migration import PullRequest
from tests.support.memory_rows import MemoryRows
from tests.support.shard_states import (
    NOT_SERVED,
    SERVED,
    apply_all,
    freeze,
    group_with_shard,
    new_group,
    puts,
    sole_owner,
    timed,
)
from tests.support.stores import (
    S0,
    S1,
    S2,
    S3,
    A,
    B,
    Group,
    History,
    append,
    configure,
    delete,
    in_memory_state,
    put,
)

STATES = (*SERVED, *NOT_SERVED)


@pytest.mark.parametrize("nshards", [1, SLOTS])
def test_the_smallest_and_largest_shard_counts_are_accepted(nshards):
    assert len(StoreMachine(A, nshards).status.records) == nshards


def test_a_new_machine_reports_no_writes_and_no_recovery():
    machine = StoreMachine(A, 4)

    assert (machine.client_writes, machine.parts_prepared) == (0, 0)
    assert machine.is_named
    assert machine.epoch(S0) == 1


def test_a_configured_group_rejects_another_shard_count():
    group, _ = sole_owner()
    other = History(3)

    for _ in range(3):
        assert group.apply(configure(other.then(A, A, A))).code is Code.BAD_COMMAND


# Migration steps


def test_a_later_chunk_replaces_staged_keys_and_sessions_that_were_already_read():
    source, destination = group_with_shard("moving"), group_with_shard("arriving")
    command = append(2, 1, b"log", b"once")
    assert destination.machine.is_fresh(destination.rows, command)
    first, _ = source.entry(command, delete(2, 2, b"c"))
    freeze(source)
    chunk, end, _ = source.pulled(S0, 2, c.ROWS_DONE)

    destination.machine.apply(destination.index, chunk, destination.rows)
    apply_all(destination, c.Install(S0, 2, chunk.transfer_id, end))

    assert destination.apply(command) == first
    assert destination.copy(S0) == source.copy(S0)


@pytest.mark.parametrize("state", ["moving", "frozen", "arriving"])
def test_a_step_of_another_configuration_changes_nothing(state):
    group = group_with_shard(state)
    transfer_id, before = group.machine.record(S0).transfer_id, dict(group.rows.map)

    for number, expected in ((1, Answer(Code.STALE_CONFIG, (2,))), (3, TRANSFER_MISMATCH)):
        for step in (
            c.Chunk(S0, number, transfer_id, c.ROWS_DONE, c.changes_cursor(1), ((b"dk", None),)),
            c.Install(S0, number, transfer_id, 0),
            c.Freeze(S0, number, transfer_id),
            c.RestartTransfer(S0, number, transfer_id),
            c.RecoverMigration(S0, number, 5, arriving=state == "arriving"),
            c.Drop(S0, number),
        ):
            assert (group.apply(step), group.rows.map) == (expected, before), step


@pytest.mark.parametrize("state", STATES)
def test_a_pull_is_stale_only_if_the_source_is_past_its_transfer(state):
    """A recovered destination that gets STALE_CONFIG restarts the shard empty."""
    group = group_with_shard(state)
    current = group.machine.record(S0).number

    for number in range(1, 5):
        if number == 2 and state in ("moving", "frozen"):
            assert group.pulled(S0, number).end == (0 if state == "frozen" else None)
            continue
        is_past = number < current or (state, number) == ("dropped", 2)
        expected = Answer(Code.STALE_CONFIG, (current,)) if is_past else TRANSFER_MISMATCH
        request = PullRequest(group.gid, S0, number, cursor=c.ROWS_DONE)
        assert group.machine.pull(group.rows, request) == expected, number


def test_a_group_that_never_had_a_shard_claims_neither_a_drop_nor_a_takeover():
    group = Group(A)

    for shard, number in product((-1, S0, S3, 4), (0, 1)):
        expected = Code.TRANSFER_MISMATCH if shard in (S0, S3) else Code.BAD_COMMAND
        assert group.pull_result(shard, number).code is expected, (shard, number)
        assert not group.machine.has_taken_over(shard, number), (shard, number)


def test_a_pull_cannot_exceed_the_chunk_size_limit():
    group, history = sole_owner()
    value = bytes(CHUNK_BYTES_MAX // 2)
    apply_all(group, put(1, 1, b"a", value), put(1, 2, b"b", value))
    apply_all(group, configure(history.then(B, A, A, A)))

    assert group.pull(S0, 2, bytes_max=10 * CHUNK_BYTES_MAX).next_cursor == b"db"


@pytest.mark.parametrize(
    ("state", "taken_in", "epoch"),
    [
        ("arriving", 0, 1),
        ("serving", 1, 3),
        ("frozen", 1, 3),
        ("dropped", 1, 3),
        ("installed", 2, 5),
        ("before its epoch", 2, 6),
        ("returned", 3, 7),
    ],
)
def test_confirmations_and_causal_epochs_follow_the_latest_takeover(state, taken_in, epoch):
    machine = group_with_shard(state).machine

    confirmed = [number for number in range(5) if machine.has_taken_over(S0, number)]

    assert confirmed == list(range(1, taken_in + 1))
    assert machine.epoch(S0) == epoch


# Feature levels


def test_the_feature_level_needs_a_configuration_and_never_decreases():
    group, history = Group(A), History()

    for command, level in (
        (c.RaiseFeatureLevel(3), 1),
        (configure(history.then(A, A, A, A)), 1),
        (c.RaiseFeatureLevel(4), 4),
        (c.RaiseFeatureLevel(3), 4),
        (configure(history.then(A, A, A, A)), 4),
    ):
        apply_all(group, command)
        assert group.machine.level == level, command
        group.restart()
        assert group.machine.level == level, command


def test_a_destination_needs_the_level_of_its_source_from_level_3_on():
    for level in range(1, NEWEST_FORMAT + 1):
        source, history = sole_owner(level)
        destination = new_group(history.configs[1], B, level - 1)
        move = configure(history.then(B, A, A, A))
        apply_all(source, move)
        apply_all(destination, move)
        chunk = source.pull(S0, 2)
        assert chunk.level == (level if level >= 3 else 1)

        if level >= 3:
            assert destination.apply(chunk) == Answer(Code.FEATURE_LEVEL_TOO_LOW, (level - 1,))
            assert destination.copy(S0) == {}
            apply_all(destination, c.RaiseFeatureLevel(level))
        apply_all(destination, chunk, chunk)

        assert destination.copy(S0) == source.copy(S0)
        assert destination.machine.chunks_staged == 1


# Derived state


def test_a_snapshot_replaces_all_state_whatever_the_replica_held_before():
    snapshots = {state: group_with_shard(state).rows for state in STATES} | {"empty": MemoryRows()}

    def state_after(*names):
        machine = StoreMachine(A, 4)
        for name in names:
            machine.reload(snapshots[name])
        garbage = machine.find_garbage(snapshots[names[-1]], 1000)
        return in_memory_state(machine), machine.level, machine.clocks_loaded, garbage

    for old, new in product(snapshots, repeat=2):
        assert state_after(old, new) == state_after(new), (old, new)


def test_a_shard_caches_no_versions_outside_the_serving_phases():
    groups = map(group_with_shard, ("arriving", "frozen", "dropped", "parked"))

    for group in (Group(A), *groups):
        held = group.machine.shards[S0]
        assert (held.highest, held.highest_deleted, held.epoch_start) == (0, 0, 0), held.record


def test_outgoing_shards_share_the_memory_budget_also_after_a_restart():
    group, history = sole_owner()
    apply_all(group, configure(history.then(A, B, B, B)))

    for _ in range(2):
        budgets = [held.changes.bytes_max for held in group.machine.shards[1:]]
        assert budgets == [LATEST_BYTES_MAX // 3] * 3
        group.restart()


def test_a_clock_is_announced_only_when_its_shard_starts_being_served():
    group, history = sole_owner()
    apply_all(group, c.ExpireKeys(S1, 1000, 0, 0), c.ExpireKeys(S2, 1000, 0, 0))

    for owner, announced in ((A, []), (0, []), (A, [S1, S2]), (B, [])):
        apply_all(group, configure(history.then(*[owner] * 4)))
        assert list(group.machine.clocks_loaded) == announced, history.configs[-1].number
        group.machine.clocks_loaded.clear()
    freeze(group, S1)
    group.restart()

    assert list(group.machine.clocks_loaded) == [S2]


def test_recent_lock_claims_are_remembered_only_while_the_shard_stays_served():
    claim = b"{jobs}/lock/1"
    write = timed(c.Commit(S0, 1, 1, 1, (c.Participant(S0, (), puts(claim, ttl_ms=5000)),)))
    for owners, remembered in (([B], [claim]), ([0, A], [])):
        group, history = sole_owner()

        apply_all(group, write, *(configure(history.then(owner, A, A, A)) for owner in owners))

        assert list(group.machine.ttl_table(S0).claims) == remembered, owners


# Garbage


def group_with_garbage(value):
    """Return a restarted group with two rows under each of four dead prefixes, and their keys."""
    group = group_with_shard("moving")
    apply_all(group, c.OpenSession(S0))
    kinds = product((changes_prefix, generation_prefix), (S0, S2), (b"a", b"b"))
    keys = [prefix(shard, 2) + key for prefix, shard, key in kinds]
    group.rows.write([(key, value) for key in keys])
    group.machine.reload(group.rows)
    return group, keys


@pytest.mark.parametrize("limit", ["rows", "bytes"])
def test_garbage_is_returned_in_full_batches_and_never_scanned_twice(limit):
    """The deletes are not written, so a scan that starts over would return a row again."""
    for size in (1, 2, 3, 4, 9):
        value_bytes = -(-GARBAGE_BYTES_MAX // size) if limit == "bytes" else 1
        group, keys = group_with_garbage(bytes(value_bytes))

        for start in range(0, len(keys) + size, size):
            deletes = group.machine.find_garbage(group.rows, size if limit == "rows" else 100)
            assert deletes == [(key, None) for key in keys[start : start + size]], (size, start)


def test_a_batch_of_garbage_continues_one_byte_below_its_limit():
    group, keys = group_with_garbage(bytes(GARBAGE_BYTES_MAX - 1))

    assert group.machine.find_garbage(group.rows, 100) == [(key, None) for key in keys[:2]]

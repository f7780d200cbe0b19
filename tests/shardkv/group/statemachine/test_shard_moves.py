"""Tests that each shard migration step is applied only in the state in which it is valid.

`test_live_transfer.py` covers writes during a transfer.
"""

from collections.abc import Sequence

import pytest

from raft.types import GroupId
from shardctrler.types import ConfigNumber, ShardId
from shardkv.common.limits import VALUE_BYTES_MAX
from shardkv.common.types import ABSENT, DONE, Answer, Code, Generation, SessionId, TransferId
from shardkv.group.statemachine.chunks import PullResult
from shardkv.group.statemachine.phases import Phase
from shardkv.group.statemachine.rows import ShardRecord
from shardkv.protocol.commands import (
    ROWS_DONE,
    Chunk,
    Configure,
    Drop,
    ExpireSessions,
    Freeze,
    Install,
    OpenSession,
    cursor_counter,
)
from tests.support.stores import (
    S0,
    S1,
    S3,
    A,
    B,
    C,
    Group,
    append,
    configures,
    delete,
    ok,
    put,
    row,
)

TRANSFER_MISMATCH = Answer(Code.TRANSFER_MISMATCH)
N1, N2, N3, N4 = (ConfigNumber(n) for n in (1, 2, 3, 4))


class Cluster:
    """Groups A, B and C and a history. Each applies the next configuration when the test says
    so."""

    def __init__(self, *rows: Sequence[int]) -> None:
        self.history: list[Configure] = configures(*rows)
        self.groups = {gid: Group(gid) for gid in (A, B, C)}

    def __getitem__(self, gid: GroupId) -> Group:
        return self.groups[gid]

    def configure(self, number: int, *gids: GroupId) -> None:
        for gid in gids or (A, B, C):
            assert self[gid].apply(self.history[number - 1]) == DONE, (gid, number)

    def copy(
        self, shard: ShardId, number: int, source: Group, target: Group, **limits: int
    ) -> Install:
        """Freeze the shard and stage all its chunks at the destination. Return the `Install`
        command."""
        transfer_id = source.machine.record(shard).transfer_id
        assert source.apply(Freeze(shard, ConfigNumber(number), transfer_id)) == DONE
        cursor = b""
        while (chunk := source.pulled(shard, number, cursor, **limits).chunk) is not None:
            assert target.apply(chunk) == DONE
            cursor = chunk.next_cursor
        return Install(shard, ConfigNumber(number), transfer_id, cursor_counter(cursor) or 0)

    def freeze(self, shard: ShardId, *gids: GroupId) -> None:
        for gid in gids:
            record = self[gid].machine.record(shard)
            assert self[gid].apply(Freeze(shard, record.number, record.transfer_id)) == DONE

    def hand_over(self, shard: ShardId, number: int, source: GroupId, target: GroupId) -> None:
        """Run a whole migration, including the drop."""
        assert self[target].apply(self.copy(shard, number, self[source], self[target])) == DONE
        assert self[target].machine.has_taken_over(shard, ConfigNumber(number))
        assert self[source].apply(Drop(shard, ConfigNumber(number))) == DONE


def phase(group: Group, shard: ShardId = S0) -> Phase:
    return group.machine.record(shard).phase


@pytest.fixture
def cluster() -> Cluster:
    """Shard 0 belongs to A in configuration 1 and to B in 2, and has rows, versions and sessions.

    All groups have applied configuration 2. A has frozen the shard, and nothing is transferred yet.
    """
    cluster = Cluster([A, A, B, B], [B, A, B, B], [B, A, C, B], [A, A, B, B])
    cluster.configure(1)
    group = cluster[A]
    group.open(), group.open()
    group.entry(
        put(1, 1, b"a", b"1"),
        append(1, 2, b"b", b"2"),
        put(2, 5, b"gone", b"", floor=4),
        delete(2, 6, b"gone", floor=4),
    )
    cluster.configure(2)
    cluster.freeze(S0, A)
    return cluster


# A complete migration


def test_installed_shard_equals_the_frozen_shard(cluster: Cluster) -> None:
    """S3, S4: this covers data, versions, recorded results, session floors and the counter."""
    frozen = cluster[A].copy(S0)

    cluster.hand_over(S0, 2, A, B)

    assert cluster[B].copy(S0) == frozen
    assert cluster[B].get(b"a") == row(b"1", 1)
    assert cluster[B].apply(append(1, 2, b"b", b"2")) == ok(1)  # C5: the result that A returned
    assert cluster[B].apply(put(2, 3, b"a", b"late")) == Answer(Code.SEQUENCE_STALE)
    gone = put(2, 7, b"gone", b"new", if_version=0, floor=4)
    assert cluster[B].apply(gone) == ok(3)  # above the deleted version
    assert cluster[B].open() == 3


def test_each_phase_returns_the_right_redirect(cluster: Cluster) -> None:
    """S1: the phase alone decides which group serves the shard. Other shards are always served."""
    a, b = cluster[A], cluster[B]
    install = cluster.copy(S0, 2, a, b)
    assert (phase(a), phase(b)) == (Phase.LEAVING, Phase.ARRIVING)
    assert a.get(b"a") == Answer(Code.WRONG_GROUP, (2,))
    assert b.get(b"a") == Answer(Code.NOT_READY, (2, A))
    assert b.apply(put(1, 3, b"a", b"x")) == Answer(Code.NOT_READY, (2, A))
    assert a.get(b"a", S1) == ABSENT

    b.apply(install)

    assert b.get(b"a") == row(b"1", 1)
    assert a.get(b"a") == Answer(Code.WRONG_GROUP, (2,))


def test_write_applied_after_freeze_is_rejected_and_retryable(cluster: Cluster) -> None:
    """S9. The rejection is not recorded, so the new owner can apply the write once (S4)."""
    late = append(1, 3, b"b", b"!")
    frozen = cluster[A].copy(S0)

    assert (
        cluster[A].entry(late, OpenSession(S0), ExpireSessions(S0, ((SessionId(1), 2),)))
        == [Answer(Code.WRONG_GROUP, (2,))] * 3
    )

    assert cluster[A].copy(S0) == frozen
    cluster.hand_over(S0, 2, A, B)
    assert cluster[B].apply(late) == ok(2)
    assert cluster[B].get(b"b") == row(b"2!", 2)


def test_a_write_and_the_freeze_in_one_entry_are_taken_in_order() -> None:
    cluster = Cluster([A, A, A, A], [B, A, A, A])
    cluster.configure(1)
    a = cluster[A]
    a.open()

    transfer_id = TransferId(a.index + 1)
    answers = a.entry(
        put(1, 1, b"k", b"v"),
        cluster.history[1],
        put(1, 2, b"k", b"in time"),
        Freeze(S0, N2, transfer_id),
        put(1, 3, b"k", b"late"),
    )

    assert answers == [ok(1), DONE, ok(2), DONE, Answer(Code.WRONG_GROUP, (2,))]
    assert a.copy(S0)[b"dk"].endswith(b"in time")
    assert a.machine.change_count(S0) == 3  # the highest version, the row and the session


def test_previously_unowned_shard_is_served_at_once() -> None:
    cluster = Cluster([A, A, B, B])
    cluster.configure(1, A)

    assert cluster[A].machine.record(S0) == ShardRecord(
        Phase.SERVING, N1, taken_in=N1, generation=Generation(1)
    )
    assert phase(cluster[A], S3) is Phase.ABSENT
    assert cluster[A].machine.migrating == ()


# Configurations


def test_configurations_are_taken_one_by_one_and_in_order(cluster: Cluster) -> None:
    """S5, S7."""
    c = cluster[C]
    before = dict(c.rows.map)

    assert c.apply(cluster.history[3]) == Answer(Code.CONFIG_OUT_OF_ORDER, (2,))
    assert c.apply(cluster.history[1]) == DONE  # a retry
    assert c.apply(cluster.history[0]) == Answer(Code.STALE_CONFIG, (2,))

    assert c.rows.map == before


@pytest.mark.parametrize("gid", [A, B])
def test_next_config_waits_for_migrating_shards(cluster: Cluster, gid: GroupId) -> None:
    """S5: the source waits until it has dropped the shard, the destination until it has installed
    it."""
    group, third = cluster[gid], cluster.history[2]
    unsettled = Answer(Code.MIGRATION_IN_PROGRESS, (2,))

    assert group.apply(third) == unsettled
    install = cluster.copy(S0, 2, cluster[A], cluster[B])
    assert group.apply(third) == unsettled
    cluster[B].apply(install)
    assert group.apply(third) == (DONE if gid == B else unsettled)
    cluster[A].apply(Drop(S0, N2))
    assert group.apply(third) == DONE


def test_a_configuration_that_moves_nothing_here_changes_only_the_number(cluster: Cluster) -> None:
    cluster.hand_over(S0, 2, A, B)
    a = cluster[A]
    records = a.machine.status.records

    cluster.configure(3, A)

    assert a.machine.config_number == 3
    assert a.machine.status.records == records


# Chunks


def test_each_chunk_resumes_at_the_previous_cursor(cluster: Cluster) -> None:
    a, b = cluster[A], cluster[B]
    cursors = [b""]
    while True:
        chunk = a.pull(S0, 2, cursors[-1], bytes_max=1)
        assert len(chunk.rows) == 1  # only a single row may exceed the requested size
        assert b.apply(chunk) == DONE
        b.restart()  # the cursor is stored, so it survives a snapshot, a crash or a new leader
        cursors.append(chunk.next_cursor)
        assert b.machine.record(S0).cursor == chunk.next_cursor
        if chunk.next_cursor == ROWS_DONE:
            break

    assert cursors == sorted(cursors)
    assert len(cursors) == len(a.copy(S0)) + 1
    assert b.copy(S0) == a.copy(S0)


def test_chunks_are_filled_up_to_the_size_limit() -> None:
    cluster = Cluster([A, A, A, A], [B, A, A, A])
    cluster.configure(1)
    a = cluster[A]
    a.open()
    for seq in range(1, 8):
        a.apply(put(1, seq, b"k%d" % seq, b"v" * 100_000, floor=seq))
    a.apply(put(1, 8, b"k8", b"v" * 2**20))
    cluster.configure(2)

    sizes, cursor = [], b""
    while cursor != ROWS_DONE:
        chunk = a.pull(S0, 2, cursor)
        sizes.append(sum(len(key) + len(value) for key, value in chunk.rows))
        assert sizes[-1] <= 256 * 1024 or len(chunk.rows) == 1
        assert cluster[B].apply(chunk) == DONE
        cursor = chunk.next_cursor

    assert len(sizes) == 6  # 2 + 2 + 2 + 1 values, the large one, the sessions
    assert cluster[B].copy(S0) == a.copy(S0)


def test_an_empty_shard_is_one_chunk_without_rows() -> None:
    cluster = Cluster([A, A, A, A], [B, A, A, A])
    cluster.configure(1)
    cluster.configure(2)

    chunk = cluster[A].pull(S0, 2)

    assert chunk == Chunk(S0, N2, chunk.transfer_id, b"", ROWS_DONE, ())
    assert cluster[B].entry(chunk, Install(S0, N2, chunk.transfer_id, 0)) == [DONE, DONE]
    assert phase(cluster[B]) is Phase.SERVING


def test_chunk_must_match_the_cursor_and_transfer_id(cluster: Cluster) -> None:
    """Safeguard H02, invariant S3."""
    a, b = cluster[A], cluster[B]
    first = a.pull(S0, 2, bytes_max=1)
    second = a.pull(S0, 2, first.next_cursor, bytes_max=1)
    third = a.pull(S0, 2, second.next_cursor, bytes_max=1)
    assert b.apply(second) == TRANSFER_MISMATCH  # before the first chunk
    assert b.apply(first) == DONE
    assert b.apply(second) == DONE
    staged = dict(b.rows.map)

    assert b.apply(first) == DONE  # a retry of a staged chunk
    other, older = TransferId(first.transfer_id + 1), TransferId(first.transfer_id - 1)
    for wrong in (
        third._replace(transfer_id=other),
        third._replace(transfer_id=older),
        first._replace(transfer_id=older),
        third._replace(cursor=third.cursor + b"\x00", rows=()),
        third._replace(number=N3),
        third._replace(shard=S3),
        third._replace(shard=S1),
    ):
        assert b.apply(wrong) == TRANSFER_MISMATCH, wrong
    assert b.apply(third._replace(number=N1)) == Answer(Code.STALE_CONFIG, (2,))

    assert b.rows.map == staged


def test_repeated_chunks_change_nothing_after_the_install(cluster: Cluster) -> None:
    """Safeguard F04: a late install must not overwrite newer writes."""
    a, b = cluster[A], cluster[B]
    chunk = a.pull(S0, 2)
    install = Install(S0, N2, chunk.transfer_id, 0)
    b.entry(chunk, install)
    b.apply(put(1, 3, b"a", b"newer"))
    before = dict(b.rows.map)

    assert b.entry(chunk, install) == [DONE, DONE]

    assert b.rows.map == before
    assert b.get(b"a") == row(b"newer", 3)


def test_only_an_outgoing_shard_can_be_pulled(cluster: Cluster) -> None:
    """Safeguard F06."""
    a, b = cluster[A].machine, cluster[B].machine

    def pulled(group: GroupId, shard: ShardId, number: int) -> PullResult | Answer:
        return cluster[group].pull_result(shard, number)

    assert a.record(S0).phase is Phase.LEAVING and b.record(S0).phase is Phase.ARRIVING
    assert pulled(A, S1, 2) == TRANSFER_MISMATCH  # serving
    assert pulled(A, S0, 3) == TRANSFER_MISMATCH  # not yet frozen for 3
    assert pulled(A, S0, 1) == Answer(Code.STALE_CONFIG, (2,))
    assert pulled(A, S3, 2) == TRANSFER_MISMATCH  # never owned
    assert pulled(B, S0, 2) == TRANSFER_MISMATCH  # still arriving
    assert pulled(A, ShardId(99), 2) == Answer(Code.BAD_COMMAND)
    cluster.hand_over(S0, 2, A, B)
    assert pulled(A, S0, 2) == Answer(Code.STALE_CONFIG, (2,))  # dropped: the target has it


# Install and drop


def test_install_requires_the_complete_transfer(cluster: Cluster) -> None:
    """Safeguard F08."""
    a, b = cluster[A], cluster[B]
    chunk = a.pull(S0, 2, bytes_max=1)
    install = Install(S0, N2, chunk.transfer_id, 0)

    assert b.apply(install) == TRANSFER_MISMATCH
    b.apply(chunk)
    assert b.apply(install) == TRANSFER_MISMATCH
    b.apply(a.pull(S0, 2, chunk.next_cursor))
    for wrong in (
        install._replace(end=1),
        install._replace(transfer_id=TransferId(install.transfer_id + 1)),
        install._replace(number=N3),
        install._replace(shard=S3),
    ):
        assert b.apply(wrong) == TRANSFER_MISMATCH
    assert b.apply(install._replace(number=N1)) == Answer(Code.STALE_CONFIG, (2,))
    assert phase(b) is Phase.ARRIVING

    assert b.apply(install) == DONE
    assert b.apply(install) == DONE
    assert phase(b) is Phase.SERVING


def test_drop_requires_a_frozen_shard_and_matching_config(cluster: Cluster) -> None:
    """S7, S8."""
    a = cluster[A]
    before = dict(a.rows.map)
    assert a.apply(Drop(S1, N1)) == TRANSFER_MISMATCH  # serving
    assert a.apply(Drop(S0, N3)) == TRANSFER_MISMATCH  # a future configuration
    assert a.apply(Drop(S3, N2)) == TRANSFER_MISMATCH  # never owned
    assert a.apply(Drop(S0, N1)) == Answer(Code.STALE_CONFIG, (2,))
    assert cluster[B].apply(Drop(S0, N2)) == TRANSFER_MISMATCH  # still arriving
    assert a.rows.map == before

    cluster.hand_over(S0, 2, A, B)
    before = dict(a.rows.map)

    assert a.apply(Drop(S0, N2)) == DONE
    assert a.rows.map == before
    assert phase(a) is Phase.ABSENT


def test_takeover_stays_confirmed_after_the_shard_moves_again(cluster: Cluster) -> None:
    """S8: a source that was down for long gets its confirmation even from a former owner."""
    a, b, c = (cluster[gid].machine for gid in (A, B, C))
    assert not b.has_taken_over(S0, N2)
    install = cluster.copy(S0, 2, cluster[A], cluster[B])
    assert not b.has_taken_over(S0, N2)
    cluster[B].apply(install)
    assert b.has_taken_over(S0, N2) and b.has_taken_over(S0, N1) and not b.has_taken_over(S0, N3)
    assert not a.has_taken_over(S0, N2) and not c.has_taken_over(S0, N1)
    assert not b.has_taken_over(ShardId(99), N1) and not b.has_taken_over(S0, ConfigNumber(0))
    cluster[A].apply(Drop(S0, N2))
    cluster.configure(3, A, B)
    cluster.configure(4, A)

    # B waits for C to take over shard 2. It then applies configuration 4 and gives shard 0 away.
    cluster.configure(3, C)
    cluster.hand_over(ShardId(2), 3, B, C)
    cluster.configure(4, B)
    assert phase(cluster[B]) is Phase.MOVING
    assert b.has_taken_over(S0, N2)
    cluster.hand_over(S0, 4, B, A)
    cluster[B].restart()

    assert cluster[B].machine.has_taken_over(S0, N2)
    assert a.has_taken_over(S0, N4)


# Shards that come back


def test_late_steps_do_not_affect_a_shard_that_moved_back() -> None:
    """From A to B and back (S8): a late drop, chunk or install of the first move changes
    nothing."""
    cluster = Cluster([A, A, A, A], [B, A, A, A], [A, A, A, A], [B, A, A, A])
    cluster.configure(1)
    a, b = cluster[A], cluster[B]
    a.open()
    a.apply(put(1, 1, b"k", b"first"))
    first = a.machine.record(S0).generation
    cluster.configure(2)
    late = a.pull(S0, 2)
    cluster.hand_over(S0, 2, A, B)
    b.apply(put(1, 2, b"k", b"second"))
    cluster.configure(3)
    cluster.hand_over(S0, 3, B, A)
    assert a.get(b"k") == row(b"second", 2)
    assert a.machine.record(S0).generation > first
    before = dict(a.rows.map)

    for command in (late, Install(S0, N2, late.transfer_id, 0), Drop(S0, N2)):
        assert a.apply(command) == Answer(Code.STALE_CONFIG, (3,))
        assert b.apply(command) == Answer(Code.STALE_CONFIG, (3,))

    assert a.rows.map == before
    assert a.get(b"k") == row(b"second", 2)
    cluster.configure(4)
    assert b.apply(late) == Answer(Code.STALE_CONFIG, (4,))
    cluster.hand_over(S0, 4, A, B)
    assert b.get(b"k") == row(b"second", 2)


def test_groups_swap_shards_without_deadlock() -> None:
    """L12, safeguard F21: neither group's replies wait for its own incoming transfers."""
    cluster = Cluster([A, B, A, B], [B, A, A, B])
    cluster.configure(1)
    a, b = cluster[A], cluster[B]
    a.open(S0), b.open(S1)
    a.apply(put(1, 1, b"k", b"a's"))
    b.apply(put(1, 1, b"k", b"b's", shard=S1))
    cluster.configure(2)
    cluster.freeze(S0, A)
    cluster.freeze(S1, B)

    to_b, to_a = a.pull(S0, 2), b.pull(S1, 2)
    assert a.entry(to_a, Install(S1, N2, to_a.transfer_id, 0)) == [DONE, DONE]
    assert b.entry(to_b, Install(S0, N2, to_b.transfer_id, 0)) == [DONE, DONE]
    assert a.apply(Drop(S0, N2)) == b.apply(Drop(S1, N2)) == DONE

    assert b.get(b"k", S0) == row(b"a's", 1)
    assert a.get(b"k", S1) == row(b"b's", 1)
    assert a.machine.migrating == b.machine.migrating == ()


def test_parked_shard_migrates_from_its_last_owner() -> None:
    """The previous owner is the last real group that owned the shard, even if it has left."""
    cluster = Cluster([A, A, A, A], [0, A, A, A], [0, C, C, C], [B, C, C, C])
    cluster.configure(1)
    a = cluster[A]
    a.open()
    a.apply(put(1, 1, b"k", b"v"))
    cluster.configure(2)
    assert phase(a) is Phase.PARKED and a.machine.migrating == ()
    assert a.apply(put(1, 2, b"k", b"late")) == Answer(Code.WRONG_GROUP, (2,))
    assert a.pull_result(S0, N4, b"") == TRANSFER_MISMATCH  # A may be behind: see `pull`
    cluster.configure(3)
    for shard in (S1, ShardId(2), S3):
        cluster.hand_over(shard, 3, A, C)
    assert phase(a) is Phase.PARKED

    cluster.configure(4)

    assert cluster[B].machine.record(S0).peer == A
    config = cluster[B].machine.config
    assert config is not None and config.group(A) is not None and A not in config.groups
    cluster.hand_over(S0, 4, A, B)
    assert cluster[B].get(b"k") == row(b"v", 1)


def test_parked_shard_returns_to_its_owner_without_a_transfer() -> None:
    cluster = Cluster([A, A, A, A], [0, A, A, A], [0, A, A, A], [A, A, A, A], [B, A, A, A])
    cluster.configure(1)
    a = cluster[A]
    a.open()
    a.entry(put(1, 1, b"k", b"v"), put(1, 2, b"d", b""), delete(1, 3, b"d"))
    generation = a.machine.record(S0).generation
    cluster.configure(2)
    a.restart()
    cluster.configure(3)

    cluster.configure(4)

    assert a.machine.record(S0) == ShardRecord(
        Phase.SERVING, N4, taken_in=N4, generation=generation
    )
    assert a.get(b"k") == row(b"v", 1)
    assert a.apply(put(1, 4, b"d", b"", if_version=0)) == ok(3)
    cluster.configure(5)
    cluster.hand_over(S0, 5, A, B)
    assert cluster[B].get(b"d") == row(b"", 3)


# Garbage collection and cached state


def test_gc_deletes_only_dropped_generations_in_batches(cluster: Cluster) -> None:
    a = cluster[A]
    dead = len(a.copy(S0)) + a.machine.change_count(S0)
    assert a.machine.find_garbage(a.rows, 100) == []
    cluster.hand_over(S0, 2, A, B)
    alive = {key: value for key, value in a.rows.map.items() if key[:1] != b"s"}
    a.restart()  # the restart finds the remaining rows

    slices = []
    while deletes := a.machine.find_garbage(a.rows, 2):
        assert len(deletes) <= 2 and all(value is None for _, value in deletes)
        a.rows.write(deletes)
        slices.append(len(deletes))

    assert sum(slices) == dead
    assert a.rows.map == alive
    assert a.generations() == []
    a.restart()
    assert a.machine.find_garbage(a.rows, 100) == []


def test_large_rows_are_deleted_a_few_at_a_time() -> None:
    """Deleting rows requires reading them, which blocks the event loop."""
    cluster = Cluster([A, A, B, B], [B, A, B, B])
    cluster.configure(1)
    a = cluster[A]
    a.open()
    for number in range(1, 7):
        a.apply(put(1, number, b"big %d" % number, bytes(VALUE_BYTES_MAX), floor=number))
    cluster.configure(2)
    cluster.hand_over(S0, 2, A, B)

    first = a.machine.find_garbage(a.rows, 1000)

    assert 4 <= sum(b"big" in key for key, _ in first) <= 5
    a.rows.write(first)
    a.rows.write(a.machine.find_garbage(a.rows, 1000))
    assert a.generations() == []


def test_late_gc_spares_a_shard_that_moved_back() -> None:
    """Safeguard H03: the generations differ."""
    cluster = Cluster([A, A, A, A], [B, A, A, A], [A, A, A, A])
    cluster.configure(1)
    a = cluster[A]
    a.open()
    a.apply(put(1, 1, b"k", b"v"))
    cluster.configure(2)
    cluster.hand_over(S0, 2, A, B)
    cluster.configure(3)
    cluster.hand_over(S0, 3, B, A)
    assert len(a.generations()) == 2
    back = a.copy(S0)

    a.rows.write(a.machine.find_garbage(a.rows, 1000))

    assert a.copy(S0) == back
    assert len(a.generations()) == 1
    assert a.get(b"k") == row(b"v", 1)


def test_in_memory_state_matches_disk_at_every_migration_step(cluster: Cluster) -> None:
    for group in cluster.groups.values():
        group.restart()
    install = cluster.copy(S0, 2, cluster[A], cluster[B], bytes_max=1)
    cluster[B].restart()
    cluster[B].apply(install)
    cluster[B].restart()
    cluster[A].apply(Drop(S0, N2))
    cluster[A].restart()
    cluster.configure(3, B)
    for group in cluster.groups.values():
        group.restart()

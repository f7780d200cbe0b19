"""Tests for writes during a shard transfer: change tracking, chunks, staging and the final state.

These tests cover the individual steps. `test_migration_model.py` runs random schedules of them.
"""

import pytest

from shardctrler.types import ConfigNumber, ShardId
from shardkv.common import limits
from shardkv.common.limits import RESTARTS_MAX
from shardkv.common.types import DONE, Answer, Code, Generation, SessionId, TransferId
from shardkv.group.statemachine import chunks
from shardkv.group.statemachine.change_log import LATEST_BYTES_MAX
from shardkv.group.statemachine.phases import Phase
from shardkv.group.statemachine.rows import CHANGES
from shardkv.protocol.commands import (
    ROWS_DONE,
    AdvanceShardAge,
    Batch,
    BatchWrite,
    Chunk,
    Command,
    Drop,
    ExpireSessions,
    Freeze,
    Install,
    Op,
    OpenSession,
    RestartTransfer,
    changes_cursor,
)
from tests.support.stores import S0, A, B, Group, append, configures, delete, ok, put, row

N1, N2 = ConfigNumber(1), ConfigNumber(2)
TRANSFER_MISMATCH = Answer(Code.TRANSFER_MISMATCH)
FIRST, SECOND, THIRD = configures([A, A, A, A], [B, A, A, A], [A, A, A, A])


class Pair:
    """Shard 0 migrates from A to B in configuration 2. `lagging` is a replica of A that is
    behind."""

    def __init__(self) -> None:
        self.a, self.b, self.lagging = Group(A), Group(B), Group(A)
        self._log: list[tuple[Command, ...]] = []
        for config in (FIRST,):
            self.write(config)
            assert self.b.apply(config) == DONE
        self.write(OpenSession(S0))
        self.write(put(1, 1, b"a", b"1"), put(1, 2, b"b", b"2"), put(1, 3, b"gone", b"3"))
        self.write(SECOND)
        assert self.b.apply(SECOND) == DONE
        self.catch_up()

    @property
    def transfer_id(self) -> TransferId:
        return self.a.machine.record(S0).transfer_id

    def write(self, *commands: Command) -> list[Answer]:
        """Apply an entry on A. The lagging replica does not see it yet."""
        self._log.append(commands)
        return self.a.entry(*commands)

    def catch_up(self) -> None:
        for commands in self._log[self.lagging.index :]:
            self.lagging.entry(*commands)

    def stage(
        self, cursor: bytes = b"", *, source: Group | None = None, limit: int = 9999
    ) -> bytes:
        """Stage the next chunk from A, and return the next cursor."""
        chunk = (source or self.a).pull(S0, 2, cursor, bytes_max=limit)
        assert self.b.apply(chunk) == DONE
        return chunk.next_cursor

    def freeze(self) -> Answer:
        return self.write(Freeze(S0, N2, self.transfer_id))[0]

    def install(self, cursor: bytes) -> Answer:
        """Stage the last chunk, if any, and install the shard."""
        pulled = self.a.pulled(S0, 2, cursor)
        assert pulled.end is not None
        if pulled.chunk is not None:
            assert self.b.apply(pulled.chunk) == DONE
        return self.b.apply(Install(S0, N2, self.transfer_id, pulled.end))

    def check_equal(self) -> None:
        """Check that source and destination hold the same shard (S3, S4)."""
        assert self.b.copy(S0) == self.a.copy(S0)


@pytest.fixture
def pair() -> Pair:
    return Pair()


def noted(group: Group) -> list[bytes]:
    """Return the group's change records in order."""
    return [key for _, key in group.rows.range(*CHANGES)]


# Change tracking


def test_source_serves_shard_during_transfer(pair: Pair) -> None:
    """S1, S11: the source keeps serving the shard, and the destination does not serve it."""
    pair.stage()

    assert pair.write(append(1, 4, b"a", b"!")) == [ok(2)]
    assert pair.a.get(b"a") == row(b"1!", 2)
    assert pair.b.get(b"a") == Answer(Code.NOT_READY, (2, A))
    assert pair.a.open() == 2
    assert len(list(pair.a.machine.scan_sessions(pair.a.rows, S0))) == 2


@pytest.mark.parametrize(
    ("command", "rows"),
    [
        pytest.param(
            put(1, 4, b"new", b"v"),
            [b"v", b"dnew", b"t1"],
            id="a put, and its session",
        ),
        pytest.param(append(1, 4, b"a", b"v"), [b"da", b"t1"], id="an append"),
        pytest.param(
            delete(1, 4, b"gone"), [b"v", b"dgone", b"t1"], id="a delete, the figure it raises too"
        ),
        pytest.param(delete(1, 4, b"never"), [b"t1"], id="a delete of nothing"),
        pytest.param(put(1, 4, b"a", b"v", if_version=9), [b"t1"], id="a refusal is recorded"),
        pytest.param(put(1, 2, b"b", b"2", floor=2), [b"t1"], id="a repetition raises the floor"),
        pytest.param(put(1, 2, b"b", b"2"), [], id="a repetition that changes nothing"),
        pytest.param(OpenSession(S0), [b"t0", b"t2"], id="the counter of sessions"),
        pytest.param(
            ExpireSessions(S0, ((SessionId(1), 3),)), [b"t1", b"t0"], id="a session is forgotten"
        ),
        pytest.param(AdvanceShardAge(S0, 5), [b"k"], id="the shard grows older"),
        pytest.param(
            Batch(S0, SessionId(1), 4, 1, (BatchWrite(Op.PUT, b"new"), BatchWrite(Op.PUT, b"a"))),
            [b"v", b"dnew", b"da", b"b" + bytes(7) + b"\x01", b"t1"],
            id="a batch, and what it was answered",
        ),
    ],
)
def test_each_put_or_delete_logs_a_change_record(
    pair: Pair, command: Command, rows: list[bytes]
) -> None:
    """Safeguard H01."""
    pair.write(command)

    found = [key[:1] + b"%d" % key[-1] if key[:1] == b"t" else key for key in noted(pair.a)]
    assert found == rows
    assert pair.a.machine.change_count(S0) == len(rows)
    pair.a.restart()  # the count is rebuilt from the rows


def test_repeated_writes_in_one_entry_log_one_change_record(pair: Pair) -> None:
    pair.write(*[put(1, seq, b"a", b"x") for seq in range(4, 9)])
    pair.write(put(1, 9, b"a", b"x"))

    session = b"t" + bytes(7) + b"\x01"
    assert noted(pair.a) == [b"v", b"da", session] * 2
    pair.catch_up()
    assert noted(pair.lagging) == noted(pair.a)


def test_shard_that_is_not_migrating_logs_no_changes() -> None:
    group = Group(A)
    group.apply(FIRST)
    group.open()
    group.apply(put(1, 1, b"k", b"v"))

    assert noted(group) == [] and group.machine.change_count(S0) == 0


# Fuzzy transfers


def test_writes_behind_the_cursor_are_sent_as_changes(pair: Pair) -> None:
    cursor = pair.stage(limit=1)  # row `a`
    pair.write(
        put(1, 4, b"a", b"later"), delete(1, 5, b"gone"), put(1, 6, b"c", b"new"), OpenSession(S0)
    )
    while cursor < ROWS_DONE:
        cursor = pair.stage(cursor, limit=1)

    assert pair.freeze() == DONE
    assert pair.install(cursor) == DONE

    pair.check_equal()
    assert pair.b.get(b"a") == row(b"later", 4)
    assert pair.b.get(b"c") == row(b"new", 5)
    assert pair.b.apply(put(1, 4, b"a", b"later")) == ok(4)  # C5
    assert pair.b.open() == 3


def test_delete_of_a_staged_row_reaches_the_destination(pair: Pair) -> None:
    cursor = pair.stage()
    pair.write(delete(1, 4, b"a"))
    assert b"da" in pair.b.copy(S0)

    chunk = pair.a.pull(S0, 2, cursor)

    assert (b"da", None) in chunk.rows
    assert pair.b.apply(chunk) == DONE
    assert b"da" not in pair.b.copy(S0)


def test_transfer_can_mix_lagging_and_current_source_replicas(pair: Pair) -> None:
    """Rows come from a lagging replica, and changes from a current one."""
    pair.write(put(1, 4, b"a", b"later"), delete(1, 5, b"gone"))
    cursor = pair.stage(source=pair.lagging, limit=1)
    while cursor < ROWS_DONE:
        cursor = pair.stage(cursor, source=pair.lagging, limit=1)
    # It has nothing more to send.
    assert pair.lagging.pulled(S0, 2, cursor) == chunks.PullResult(None, None, 0)
    cursor = pair.stage(cursor)
    pair.catch_up()
    pair.write(put(1, 6, b"b", b"last"))
    assert pair.lagging.pulled(S0, 2, cursor).chunk is None
    pair.freeze()

    assert pair.install(cursor) == DONE

    pair.check_equal()


def test_replica_behind_the_transfer_rejects_pulls(pair: Pair) -> None:
    behind = Group(A)
    behind.apply(FIRST)

    assert behind.pull_result(S0, N2) == TRANSFER_MISMATCH
    later = TransferId(pair.transfer_id + 1)
    assert pair.a.pull_result(S0, N2, b"", transfer_id=later) == TRANSFER_MISMATCH


def test_changes_are_coalesced_and_sent_in_bounded_chunks(
    pair: Pair, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(chunks, "CHUNK_CHANGES_MAX", 10)
    cursor = pair.stage()
    for seq in range(4, 20):
        pair.write(append(1, seq, b"a", b"x"))

    pair.a.restart()  # it forgets which change records are superseded
    first = pair.a.pull(S0, 2, cursor)
    pulled = pair.a.pulled(S0, 2, first.next_cursor)

    assert [key[:1] for key, _ in first.rows] == [b"d", b"t", b"v"]
    assert first.next_cursor == changes_cursor(10)
    assert pulled.changes_left == 26
    assert limits.CHUNK_CHANGES_MAX > 1000


def test_rewritten_row_is_sent_with_its_last_change(pair: Pair) -> None:
    """A replica that knows of a later change record skips the earlier one. A replica that lags and
    does not know of it sends its older version of the row."""
    cursor = pair.stage()
    pair.write(append(1, 4, b"a", b"x"))
    pair.write(append(1, 5, b"b", b"x"))
    pair.catch_up()
    pair.write(append(1, 6, b"a", b"y"))

    ahead, behind = pair.a.pull(S0, 2, cursor), pair.lagging.pull(S0, 2, cursor)

    assert [key for key, _ in ahead.rows if key[:1] == b"d"] == [b"da", b"db"]
    assert ahead.next_cursor == changes_cursor(6)
    only_first = pair.a.pull(S0, 2, cursor, bytes_max=1)
    assert [key for key, _ in only_first.rows] == [b"db"]
    assert only_first.next_cursor == changes_cursor(4)
    assert dict(behind.rows)[b"da"] == pair.lagging.copy(S0)[b"da"]
    assert pair.b.apply(behind) == DONE
    cursor = pair.stage(behind.next_cursor)
    pair.freeze()
    assert pair.install(cursor) == DONE
    pair.check_equal()


def test_change_chunks_respect_the_requested_size(pair: Pair) -> None:
    cursor = pair.stage()
    pair.write(*[put(1, seq, b"k%d" % seq, b"v" * 1000) for seq in range(4, 12)])

    sizes = []
    while (chunk := pair.a.pulled(S0, 2, cursor, bytes_max=3000).chunk) is not None:
        sizes.append(len(chunk.rows))
        assert pair.b.apply(chunk) == DONE
        pair.b.restart()
        cursor = chunk.next_cursor

    # A chunk never has an extra row. Each entry also changes its session's row and the row of
    # highest versions.
    assert sum(sizes) == 10 and max(sizes) <= 4
    pair.freeze()
    assert pair.install(cursor) == DONE
    pair.check_equal()


# The freeze and the install


def test_only_a_frozen_shard_reports_its_end_and_rejects_writes(pair: Pair) -> None:
    """S1, S9: a write that is proposed before the freeze but applied after it is rejected."""
    cursor = pair.stage()
    pair.write(put(1, 4, b"a", b"noted"))
    assert pair.a.pulled(S0, 2, cursor).end is None

    answers = pair.write(
        put(1, 5, b"a", b"in time"), Freeze(S0, N2, pair.transfer_id), put(1, 6, b"a", b"late")
    )

    assert answers == [ok(5), DONE, Answer(Code.WRONG_GROUP, (2,))]
    assert pair.a.get(b"a") == Answer(Code.WRONG_GROUP, (2,))
    assert pair.a.pulled(S0, 2, cursor).end == 6
    assert pair.lagging.pulled(S0, 2, cursor).end is None  # it has not applied the freeze
    before = dict(pair.a.rows.map)
    assert pair.freeze() == DONE  # a retry
    assert (
        pair.write(OpenSession(S0), ExpireSessions(S0, ((SessionId(1), 5),)))
        == [Answer(Code.WRONG_GROUP, (2,))] * 2
    )
    assert pair.a.rows.map == before


@pytest.mark.parametrize("end", [0, 2, 4, 5])
def test_install_is_rejected_until_all_changes_are_staged(pair: Pair, end: int) -> None:
    """Safeguard H14: changes that are not yet staged would be lost."""
    pair.write(put(1, 4, b"a", b"noted"))
    cursor = pair.stage(pair.stage())
    pair.freeze()

    assert pair.b.apply(Install(S0, N2, pair.transfer_id, end)) == TRANSFER_MISMATCH

    assert pair.b.machine.record(S0).phase is Phase.ARRIVING
    assert cursor == changes_cursor(3)
    assert pair.install(cursor) == DONE
    pair.check_equal()


def test_freeze_must_match_the_transfer_id_and_config_number(pair: Pair) -> None:
    """S7."""
    before = dict(pair.a.rows.map)

    assert pair.a.apply(Freeze(S0, N2, TransferId(pair.transfer_id + 1))) == TRANSFER_MISMATCH
    assert pair.a.apply(Freeze(S0, ConfigNumber(3), pair.transfer_id)) == TRANSFER_MISMATCH
    assert pair.a.apply(Freeze(S0, N1, pair.transfer_id)) == Answer(Code.STALE_CONFIG, (2,))
    assert pair.b.apply(Freeze(S0, N2, pair.transfer_id)) == TRANSFER_MISMATCH

    assert pair.a.rows.map == before


def test_change_records_are_garbage_collected_after_drop(pair: Pair) -> None:
    """S12."""
    pair.write(put(1, 4, b"a", b"noted"))
    pair.freeze()
    pair.install(pair.stage())
    assert pair.a.apply(Drop(S0, N2)) == DONE
    assert len(noted(pair.a)) == 3
    pair.a.restart()  # the restart finds the remaining records

    while deletes := pair.a.machine.find_garbage(pair.a.rows, 2):
        assert len(deletes) <= 2
        pair.a.rows.write(deletes)

    assert noted(pair.a) == [] and pair.a.generations() == []
    pair.a.restart()


# Restarted transfers


def test_restarted_transfer_discards_previously_staged_rows(pair: Pair) -> None:
    """Safeguard H02: a row that is in the first transfer but not the second must not remain."""
    cursor = pair.stage()
    first_id, generation = pair.transfer_id, pair.b.machine.record(S0).generation
    late = pair.a.pull(S0, 2)
    pair.write(delete(1, 4, b"a"))

    assert pair.write(RestartTransfer(S0, N2, first_id)) == [DONE]

    assert pair.transfer_id > first_id and pair.a.machine.change_count(S0) == 0
    again = pair.a.pull_result(S0, N2, cursor, transfer_id=first_id)
    assert isinstance(again, chunks.PullResult) and again.chunk is not None
    assert (again.chunk.transfer_id, again.chunk.cursor) == (pair.transfer_id, b"")
    assert pair.b.apply(again.chunk) == DONE
    assert pair.b.machine.record(S0).generation > generation
    assert pair.b.apply(late) == TRANSFER_MISMATCH
    assert pair.b.apply(Install(S0, N2, first_id, 0)) == TRANSFER_MISMATCH
    pair.b.restart()
    pair.freeze()
    assert pair.install(again.chunk.next_cursor) == DONE
    pair.check_equal()
    while deletes := pair.b.machine.find_garbage(pair.b.rows, 2):
        pair.b.rows.write(deletes)
    assert len(pair.b.generations()) == 1
    pair.check_equal()


def test_transfer_can_restart_any_number_of_times_until_frozen(pair: Pair) -> None:
    for _ in range(RESTARTS_MAX + 2):
        assert pair.write(RestartTransfer(S0, N2, pair.transfer_id)) == [DONE]
    before = pair.a.machine.record(S0)

    assert before.restarts == RESTARTS_MAX, "the count is capped and only throttles writers"
    assert pair.write(Freeze(S0, N2, TransferId(before.transfer_id - 1))) == [TRANSFER_MISMATCH]
    assert pair.freeze() == DONE
    assert pair.write(RestartTransfer(S0, N2, pair.transfer_id)) == [TRANSFER_MISMATCH], (
        "a freeze is permanent"
    )


def test_one_entry_never_reuses_a_transfer_id_or_generation(pair: Pair) -> None:
    """Safeguard H03."""
    first = pair.transfer_id
    index = TransferId(pair.a.index + 1)

    assert pair.write(RestartTransfer(S0, N2, first), RestartTransfer(S0, N2, index)) == [
        DONE,
        TRANSFER_MISMATCH,
    ]

    chunk = pair.a.pull(S0, 2)
    newer, newest = (
        chunk._replace(transfer_id=TransferId(chunk.transfer_id + more)) for more in (1, 2)
    )
    pair.b.apply(chunk)
    assert pair.b.entry(newer, newest) == [DONE, TRANSFER_MISMATCH]
    assert pair.b.machine.record(S0).generation == Generation(pair.b.index)


def test_write_during_transfer_is_deduplicated_at_the_destination(pair: Pair) -> None:
    """C5 across a migration: a retry at the destination gets the result that the source
    returned."""
    cursor = pair.stage()
    late = append(1, 4, b"b", b"+", floor=2)
    assert pair.write(late) == [ok(3)]
    pair.freeze()
    assert pair.install(cursor) == DONE

    assert pair.b.apply(late) == ok(3)
    assert pair.b.get(b"b") == row(b"2+", 3)
    assert pair.b.apply(put(1, 1, b"a", b"1")) == Answer(Code.SEQUENCE_STALE)


def test_chunk_carries_shard_config_transfer_id_and_cursors(pair: Pair) -> None:
    chunk = pair.a.pull(S0, 2, bytes_max=1)

    assert chunk == Chunk(S0, N2, pair.transfer_id, b"", b"db", ((b"da", pair.a.copy(S0)[b"da"]),))


def test_restarted_transfers_share_one_memory_budget() -> None:
    first, second = configures([A] * 4, [B] * 4)
    group = Group(A)
    group.apply(first)
    group.apply(second)

    def may_take() -> int:
        logs = [held.changes for held in group.machine.shards]
        return sum(log.bytes_max for log in logs if log is not None)

    assert 0 < may_take() <= LATEST_BYTES_MAX
    for number in range(4):
        shard = ShardId(number)
        transfer_id = group.machine.record(shard).transfer_id
        assert group.apply(RestartTransfer(shard, N2, transfer_id)) == DONE
    assert 0 < may_take() <= LATEST_BYTES_MAX

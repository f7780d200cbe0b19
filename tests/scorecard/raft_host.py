"""Scorecard rows for reads, leadership transfer, membership, disks and frames in one group."""

from typing import Any

import pytest

import raft.disk.group_log
import raft.disk.leveldb as leveldb
import raft.disk.leveldb_opening as leveldb_opening
import raft.disk.log_store
from raft.core.leader import Leader
from raft.core.raft import Raft
from raft.disk.leveldb_failure import FailureGuard
from raft.disk.leveldb_writers import BufferedWriter
from raft.disk.log_store import LogStore
from raft.disk.write_buffer import WriteBuffer
from raft.host.replica import Replica
from raft.types import EntryKind, HardState, ReplicaId
from tests.raft.test_safeguards import Safeguard
from tests.scorecard.trials import Row, chaos, tests

Patch = pytest.MonkeyPatch


def any_message_restarts_the_timer(patch: Patch) -> None:
    step = Raft.step

    def broken(self: Raft, message: Any, now: float) -> None:
        step(self, message, now)
        self._state.restart_election_timer(now)

    patch.setattr(Raft, "step", broken)


def skip_no_op_entry(patch: Patch) -> None:
    append = Leader.append

    def broken(self: Leader, kind: EntryKind, data: bytes) -> Any:
        return self._state.log.last if kind is EntryKind.EMPTY else append(self, kind, data)

    patch.setattr(Leader, "append", broken)


def default_missing_hard_state(patch: Patch) -> None:
    decode = raft.disk.group_log.decode_hard_state  # type: ignore[attr-defined]

    def broken(gid: Any, raw: bytes | None) -> HardState:
        return HardState() if raw is None else decode(gid, raw)

    patch.setattr(raft.disk.group_log, "decode_hard_state", broken)
    patch.setattr(raft.disk.log_store, "_check_promised_votes", lambda *args: None)


def never_stop_replica(patch: Patch) -> None:
    """A replica keeps running after any error."""
    patch.setattr(Replica, "stop", lambda self, because: None)


def read_on_a_follower(patch: Patch) -> None:
    barrier = Replica.read_barrier

    def broken(self: Replica) -> Any:
        if self.is_leader:
            return barrier(self)
        future = self._loop.create_future()
        future.set_result(None)
        return future

    patch.setattr(Replica, "read_barrier", broken)


def a_transfer_outlives_its_term(patch: Patch) -> None:
    become_follower, init = Raft._become_follower, Leader.__init__

    def save_transfer(self: Raft, *args: Any) -> None:
        leader = self._leader
        if leader is not None and leader.transfer is not None:
            self._state.kept = leader.transfer._replace(  # type: ignore[attr-defined]
                expires_at=float("inf")
            )
        become_follower(self, *args)

    def restore_transfer(self: Leader, state: Any, now: float) -> None:
        init(self, state, now)
        self.transfer = getattr(state, "kept", None)

    patch.setattr(Raft, "_become_follower", save_transfer)
    patch.setattr(Leader, "__init__", restore_transfer)


def retry_a_failed_write(patch: Patch) -> None:
    patch.setattr(FailureGuard, "fail", lambda self, error: None)


def leveldb_with(patch: Patch, **overrides: Any) -> None:
    real = leveldb.binding().open_database

    def open_db(*args: Any, **options: Any) -> Any:
        return real(*args, **{**options, **overrides})

    shim = leveldb.binding()._replace(open_database=open_db)
    patch.setattr(leveldb_opening, "binding", lambda: shim)


def create_missing_database(patch: Patch) -> None:
    def broken(path: Any, options: Any = leveldb.DATA_OPTIONS, **kwargs: Any) -> Any:
        path.mkdir(exist_ok=True)
        trust = kwargs.pop("trust_log")
        on_failure = kwargs.pop("on_failure", leveldb.abort_process)
        return leveldb.LevelDB._lock_and_open(
            path, options, on_failure, create=False, trust_log=trust
        )

    leveldb_with(patch, create_if_missing=True)
    patch.setattr(leveldb.LevelDB, "open", broken)


def skip_checksums(patch: Patch) -> None:
    """Reads return the bytes in the tables without verifying their checksums."""
    real = leveldb.binding().open_database

    class Unverified:
        def __init__(self, *args: Any, **options: Any) -> None:
            self._real = real(*args, **options)

        def __getattr__(self, name: str) -> Any:
            attribute = getattr(self._real, name)
            if name not in ("get", "iterator", "raw_iterator"):
                return attribute

            def call(*args: Any, **options: Any) -> Any:
                return attribute(*args, **{**options, "verify_checksums": False})

            return call

    shim = leveldb.binding()._replace(open_database=Unverified)
    patch.setattr(leveldb_opening, "binding", lambda: shim)


def forget_tombstones(patch: Patch) -> None:
    patch.setattr(LogStore, "tombstone", lambda self, gid: ReplicaId(0))


def write_batch_row_by_row(patch: Patch) -> None:
    write = BufferedWriter.write_batch

    def broken(self: BufferedWriter, rows: Any, retired: Any = ()) -> None:
        for row in rows:
            write(self, [row])
        write(self, [], retired)

    patch.setattr(BufferedWriter, "write_batch", broken)


def scan_ignores_write_buffer(patch: Patch) -> None:
    patch.setattr(WriteBuffer, "writes_in", lambda self, lo, hi, reverse=False: ())


def rows() -> list[Row]:
    by_test, disk = ("test",), "tests/raft/disk/"
    reads = Safeguard("D11", "", read_on_a_follower, ("R14",), knobs={"reads": 0.7})
    return [
        Row("A26", "a missing hard state is treated as term 0", default_missing_hard_state, by_test,
            tests(disk + "test_log_store.py::test_damaged_record_error_names_the_record")),
        Row("B28", "a failed disk write is retried", retry_a_failed_write, by_test,
            tests(disk + "test_leveldb.py::test_failed_sync_fails_all_later_operations")),
        Row("D11", "followers serve reads from local state",
            read_on_a_follower, ("R14",), chaos(reads)),
        Row("D13", "a leadership transfer outlives its term", a_transfer_outlives_its_term,
            ("R16", "L2"), chaos(Safeguard("D13", "", never_stop_replica, ()))),
        Row("G01", "startup may create a missing database", create_missing_database, by_test,
            tests(disk + "test_leveldb.py::test_opening_creates_nothing")),
        Row("G03", "verify_checksums=False", skip_checksums, by_test,
            tests(disk + "test_leveldb.py::test_a_damaged_table_is_found_when_it_is_read")),
        Row("H04", "the data store's own WAL is trusted",
            lambda p: p.setattr(leveldb, "set_wal_aside", lambda path: None), by_test,
            tests(disk + "test_leveldb.py::test_untrusted_wal_is_set_aside_on_open")),
        Row("K12", "the write buffer is written to LevelDB row by row", write_batch_row_by_row,
            by_test,
            tests(disk + "test_leveldb.py::test_crash_recovers_a_prefix_of_write_batches")),
        Row("K13", "a range scan ignores the write buffer", scan_ignores_write_buffer, by_test,
            tests(disk + "test_leveldb.py::test_reads_are_consistent_across_buffers_and_leveldb")),
    ]  # fmt: skip

"""Tests the rewriter of batch files, with a writer thread whose jobs the test runs itself."""

import errno
import os
from collections import deque
from unittest.mock import Mock

import pytest

from raft.disk.large_values import batch_index, rewriter, store
from raft.disk.large_values.batch_format import MAGIC
from raft.disk.large_values.references import ValueDamaged
from raft.disk.large_values.rewriter import AMPLE_BYTES, RETRY_SECONDS, FileRewriter, RewriterParts
from tests.support.batch_files import DictDatabase, batch_files, deletes, flip_bit, rows


class RewrittenDatabase(DictDatabase):
    """Starts with three files, each with four values of 100 bytes."""

    def __init__(self, path) -> None:
        super().__init__(path)
        self.now = 0.0
        self.spare_bytes = 10**9
        self.can_run = True
        self.has_snapshots = False
        self.jobs = deque()
        self.batches = self.releases = 0
        self.rewriter = FileRewriter(
            RewriterParts(
                self.large,
                write=self._write_rewritten,
                spare_bytes=lambda: self.spare_bytes,
                submit=lambda job, done: self.jobs.append((job, done)),
                can_run=lambda: self.can_run,
                has_snapshots=lambda: self.has_snapshots,
                release_files=self._release_files,
            )
        )
        for first in (0, 4, 8):
            self.write(rows(range(first, first + 4)))
        self.originals = self.indexed_files()

    def _write_rewritten(self, batch, retired) -> None:
        self.batches += 1
        self.write(batch, retired)

    def _release_files(self) -> None:
        self.releases += 1

    def run_job(self) -> None:
        job, done = self.jobs.popleft()
        job()
        done(None)
        assert self.rewriter.pending_steps == len(self.jobs)

    def step(self, *, keep_full_files=True) -> tuple[int, list]:
        """Return the bytes that a step frees in the original files, and those that it leaves."""
        files = deque(self.originals)
        return self.rewriter.step(files, keep_full_files=keep_full_files), list(files)

    def retired(self) -> list[int]:
        indexed = self.indexed_files()
        return [position for position, file in enumerate(self.originals) if file not in indexed]

    def contents_after_restart(self) -> dict[bytes, bytes]:
        self.restart()
        self.large.remove_orphans()
        self.large.close()
        return self.contents()


@pytest.fixture
def db(tmp_path, monkeypatch):
    monkeypatch.setattr(store, "sync_file", lambda _: None)
    monkeypatch.setattr(store, "sync_directory", lambda _: None)
    database = RewrittenDatabase(tmp_path)
    monkeypatch.setattr(rewriter, "monotonic", lambda: database.now)
    yield database
    database.large.close()


@pytest.mark.parametrize(("keep_full_files", "retired"), [(True, [0, 2]), (False, [0, 1, 2])])
def test_step_copies_exactly_the_live_values(db, keep_full_files, retired):
    db.write(deletes([0]) | rows([1], 5) | rows([8], 200) | rows([9], 1000))
    expected = db.contents()

    assert db.step(keep_full_files=keep_full_files) == (400, [])
    assert db.step(keep_full_files=keep_full_files) == (0, [])
    assert (db.retired(), db.batches) == (retired, 1)
    assert db.contents_after_restart() == expected


def test_values_survive_although_all_samples_of_their_file_are_dead(db):
    db.write(rows(range(40)))
    db.write(dict.fromkeys(db.large.batch_files.samples))
    expected = db.contents()

    db.rewriter.after_write(merge=False)
    db.run_job()

    assert [file.size for file in db.indexed_files()] == [3200]
    assert db.contents_after_restart() == expected


@pytest.mark.parametrize(
    ("limit", "per_file"), [("STEP_BYTES", 300), ("STEP_KEYS", 4), ("STEP_FILES", 1)]
)
def test_step_ends_at_each_limit(db, monkeypatch, limit, per_file):
    monkeypatch.setattr(rewriter, limit, 2 * per_file)
    db.write(deletes([0, 4, 8]))

    assert db.step() == (200, db.originals[2:])


@pytest.mark.parametrize(("spare_bytes", "taken"), [(-1, 1), (299, 1), (599, 2), (600, 3)])
def test_step_copies_no_more_than_fits_on_the_disk(db, spare_bytes, taken):
    db.write(deletes([0, 1, 2, 3, 4, 8]))
    db.spare_bytes = spare_bytes

    assert db.step() == (300 + 100 * taken, db.originals[taken:])
    assert db.retired() == list(range(taken))


@pytest.mark.parametrize("offset", [len(MAGIC) + 399, -1], ids=["value", "catalog"])
def test_step_keeps_a_file_that_it_cannot_read(db, offset):
    db.write(deletes([0, 4, 8]))
    db.large.open_files.close()
    flip_bit(batch_files(db.path)[1], offset)

    assert db.step() == (200, [])
    assert db.retired() == [0, 2]
    assert [file.is_damaged for file in db.originals] == [False, True, False]


def test_steps_continue_one_at_a_time_while_work_is_urgent(db, monkeypatch):
    monkeypatch.setattr(rewriter, "STEP_FILES", 1)
    db.rewriter.after_write(merge=True)
    assert not db.jobs

    db.write(deletes(range(12)))
    for _ in range(2):
        db.rewriter.after_write(merge=True)
    for steps, queued in ((1, 1), (2, 1), (3, 0)):
        db.run_job()
        assert (len(db.retired()), db.releases, len(db.jobs)) == (steps, steps, queued)


def test_low_space_frees_a_little_dead_space_but_merges_nothing(db, monkeypatch):
    monkeypatch.setattr(batch_index, "SMALL_FILES_MAX", 1)
    db.rewriter.on_low_space()
    assert not db.jobs

    db.write(deletes([4]))
    for _ in range(2):
        db.rewriter.on_low_space()
    db.run_job()
    assert (db.retired(), len(db.jobs)) == ([1], 0)

    db.rewriter.after_write(merge=True)
    db.run_job()
    assert [file.size for file in db.indexed_files()] == [1100]


def test_step_that_does_not_fit_is_retried_after_a_pause(db):
    db.write(deletes([0]))
    db.spare_bytes = 0
    db.rewriter.on_low_space()
    db.run_job()
    assert (db.retired(), db.releases) == ([], 0)

    for now, queued in ((RETRY_SECONDS / 2, 0), (RETRY_SECONDS, 1)):
        db.now = now
        db.rewriter.on_low_space()
        assert len(db.jobs) == queued


def test_nothing_is_rewritten_or_released_while_the_database_is_unusable(db):
    db.write(deletes(range(4)))
    db.rewriter.after_write(merge=False)
    db.can_run = False
    db.run_job()
    assert (db.retired(), len(db.jobs)) == ([], 0)

    db.can_run = True
    db.rewriter.after_write(merge=False)
    job, done = db.jobs.popleft()
    job()
    db.can_run = False
    done(None)
    assert (db.retired(), db.releases) == ([0], 0)


def test_failed_step_releases_nothing_and_is_not_repeated(db):
    db.write(deletes(range(4)))
    db.rewriter.after_write(merge=False)
    _, done = db.jobs.popleft()

    done(OSError("the database has failed"))

    assert (db.releases, db.rewriter.pending_steps) == (0, 0)


def test_flush_merges_files_unless_the_database_is_unusable_or_has_snapshots(db, monkeypatch):
    monkeypatch.setattr(batch_index, "SMALL_FILES_MAX", 1)

    for can_run, has_snapshots, files in ((False, False, 3), (True, True, 3), (True, False, 1)):
        db.can_run, db.has_snapshots = can_run, has_snapshots
        db.rewriter.before_flush()
        assert len(db.indexed_files()) == files


@pytest.mark.parametrize(
    ("spare_bytes", "is_short"), [(AMPLE_BYTES - 1, True), (AMPLE_BYTES, False)]
)
def test_step_reports_whether_space_is_short(db, spare_bytes, is_short):
    db.spare_bytes = spare_bytes
    assert not db.rewriter.is_space_short

    db.step(keep_full_files=False)
    assert db.rewriter.is_space_short == is_short


def test_values_that_move_into_compressed_tables_need_twice_the_space(db):
    db.large.is_compressed, db.spare_bytes = True, 800

    assert db.step(keep_full_files=False) == (0, db.originals[1:])


def test_step_takes_no_file_without_a_free_descriptor(db, monkeypatch):
    monkeypatch.setattr(
        rewriter, "read_catalog", Mock(side_effect=[ValueDamaged(os.strerror(errno.EMFILE))])
    )

    assert db.step() == (0, db.originals)


def test_step_copies_nothing_if_the_free_space_is_unknown(db):
    db.rewriter = FileRewriter(db.rewriter._parts._replace(spare_bytes=Mock(side_effect=OSError)))

    assert db.step(keep_full_files=False) == (0, db.originals)


def test_merge_releases_its_files_although_it_frees_no_dead_space(db, monkeypatch):
    monkeypatch.setattr(batch_index, "SMALL_FILES_MAX", 1)
    db.rewriter.after_write(merge=True)
    db.run_job()

    assert db.releases == 1

"""One conformance suite for the targets that store a history."""

import asyncio
import subprocess
import sys
import threading
from collections import Counter
from itertools import product
from pathlib import Path
from random import Random

import pytest
from fsspec.spec import AbstractBufferedFile, AbstractFileSystem

from labrpc.grpc.resolver import DaemonExecutor
from raft.disk.memory import MemoryDisk
from raft.errors import DataInUse
from shardkv.cluster.backup.history import catalog, remote, replay, segments
from shardkv.cluster.backup.history.remote import RemoteTarget
from shardkv.cluster.backup.history.targets import LocalTarget, Target, put
from shardkv.cluster.backup.rows import BackupDamaged
from shardkv.settings.table import ConfigError
from simulator.memory_backups import MemorySink
from tests.support.long_series import write_long_series

PART = 16
SIZES = (0, 1, PART - 1, PART, PART + 1, 2 * PART - 1, 2 * PART, 2 * PART + 1, 5 * PART + 3)
SERIES, NAME = "20270301T020000Z-0123abcd", "group-1-1-0123abcd.rows"


class Bucket(AbstractFileSystem):
    """An object store in memory. `tests/processes/test_remote_backups.py` uses a real one."""

    def __init__(self, **options) -> None:
        super().__init__(**options)
        self.objects: dict[str, bytes] = {}
        self.uploads: dict[str, list[bytes]] = {}
        self.is_down = False

    def request(self) -> None:
        if self.is_down:
            raise RuntimeError("the server is down")  # SDKs do not raise `OSError`.

    def ls(self, path, detail):
        self.request()
        if path in self.dircache:
            return self.dircache[path]
        below = [key[len(path) + 1 :] for key in self.objects if key.startswith(f"{path}/")]
        # A listing may include a marker for the directory itself.
        names = {f"{path}/{''.join(key.partition('/')[:2])}" for key in ("", *below)}
        listing = [{"name": name, "size": len(self.objects.get(name, b""))} for name in names]
        self.dircache[path] = listing
        return listing

    def info(self, path):
        self.request()
        if path not in self.objects:
            raise FileNotFoundError(path)
        return {"size": len(self.objects[path])}

    def cat_file(self, path, start=None, end=None):
        self.info(path)
        return self.objects[path][start:end]

    def pipe_file(self, path, value):
        self.request()
        assert len(value) <= remote.PART_BYTES, "a large file must not be held in memory"
        self.objects[path] = value

    def rm_file(self, path):
        self.request()
        del self.objects[path]

    def makedirs(self, path, exist_ok=False):
        pytest.fail("this could create or delete a bucket")

    rmdir = makedirs

    def _open(self, path, **options):
        return BucketFile(self, path, **options)


class BucketFile(AbstractBufferedFile):
    def _fetch_range(self, start, end):
        self.fs.request()
        return self.fs.objects[self.path][start:end]

    def _upload_chunk(self, final=False):
        self.fs.request()
        self.fs.uploads.setdefault(self.path, []).append(self.buffer.getvalue())
        if final and self.autocommit:
            self.commit()

    def commit(self):
        self.fs.objects[self.path] = b"".join(self.fs.uploads.pop(self.path))

    def discard(self):
        self.fs.request()
        del self.fs.uploads[self.path]


@pytest.fixture(params=["directory", "bucket"])
def target(request, tmp_path: Path, monkeypatch) -> Target:
    monkeypatch.setattr(remote, "PART_BYTES", PART)
    monkeypatch.setattr(remote, "READ_BYTES", 7)
    monkeypatch.setattr("fsspec.core.url_to_fs", lambda _, **options: (Bucket(**options), "b/h/"))
    (directory := tmp_path / "history").mkdir()
    target = RemoteTarget("gs://b/h/") if request.param == "bucket" else LocalTarget(directory)
    target.create_series(SERIES)
    return target


def read(target: Target, name: str = NAME, series: str = SERIES) -> bytes:
    with target.open(series, name) as file:
        return file.read(5) + file.read(PART) + file.read()


def test_a_file_appears_on_commit_with_all_that_was_written(target: Target) -> None:
    for size, step in [*product(SIZES, (1, PART - 1, PART, 3 * PART)), (20_000, 9000)]:
        data, file = Random(size).randbytes(size), target.create(SERIES, NAME)
        for at in range(0, size, step):
            file.write(data[at : at + step])
        assert all(map(segments.is_partial, target.names(SERIES)))

        file.commit()

        assert read(target) == data, (size, step)
        file.discard()
        assert (target.names(SERIES), target.sizes(SERIES)) == ([NAME], {NAME: size})
        target.delete(SERIES, NAME)


def test_a_file_is_replaced_only_by_a_committed_one(target: Target) -> None:
    for size in reversed(SIZES):
        put(target, SERIES, NAME, bytes(size))
        file = target.create(SERIES, NAME)
        file.write(b"x" * size)

        file.discard()
        del file

        assert (target.names(SERIES), read(target)) == ([NAME], bytes(size))


def test_series_are_listed_and_deleted_separately(target: Target) -> None:
    target.create_series(other := SERIES + "0")
    for series, name in product((SERIES, other), "ab"):
        put(target, series, name, (series + name).encode())
    assert sorted(target.names()) == [SERIES, other]

    for name in "ab":
        target.delete(SERIES, name)
        with pytest.raises(FileNotFoundError, match=f"{SERIES}/{name}"):
            read(target, name)
    target.delete_series(SERIES)

    assert (target.names(), sorted(target.names(other))) == ([other], ["a", "b"])
    assert read(target, "a", other) == f"{other}a".encode()


@pytest.mark.parametrize("target", ["bucket"], indirect=True)
def test_an_outage_is_an_os_error_but_not_a_missing_file(target: RemoteTarget) -> None:
    put(target, SERIES, NAME, b"data")
    upload = target.create(SERIES, "large")
    upload.write(bytes(PART))

    def fail_during_download():
        with target.open(SERIES, NAME) as download:
            target._files.is_down = True
            download.read()

    for call in (
        fail_during_download,
        lambda: read(target, "00000001.segment"),
        lambda: upload.write(bytes(PART)),
        upload.commit,
        lambda: read(target),
        lambda: target.names(SERIES),
        lambda: target.delete(SERIES, NAME),
        lambda: put(target, SERIES, NAME, b""),
    ):
        with pytest.raises(OSError, match=f"the server is down.*{SERIES}") as caught:
            call()
        assert caught.type is OSError
    upload.discard()


@pytest.mark.parametrize("target", ["bucket"], indirect=True)
@pytest.mark.parametrize("is_discarded", [True, False])
def test_the_finalizer_of_an_upload_publishes_nothing(target: RemoteTarget, is_discarded) -> None:
    upload = target.create(SERIES, NAME)
    upload.write(bytes(PART + 1))

    if is_discarded:
        upload.discard()
    del upload

    assert not target.names(SERIES)
    assert bool(target._files.uploads) != is_discarded


@pytest.mark.parametrize("target", ["bucket"], indirect=True)
@pytest.mark.parametrize("step", [1, PART - 1, PART + 1, 3 * PART + 1])
def test_the_parts_of_an_upload_have_one_size(target: RemoteTarget, step: int) -> None:
    upload = target.create(SERIES, NAME)

    for _ in range(2 * PART):
        upload.write(bytes(step))

    assert list(target._files.uploads.values()) == [[bytes(PART)] * 2 * step]


@pytest.mark.long
@pytest.mark.parametrize("target", ["bucket"], indirect=True)
@pytest.mark.parametrize("is_noted", [False, True])
def test_extract_fetches_segments_once_and_concurrently(
    target: RemoteTarget, is_noted, monkeypatch
):
    monkeypatch.setattr(remote, "READ_BYTES", 65536)
    write_long_series(target, 50, is_noted)
    [series] = catalog.list_series(target)
    requests, cat_file, together = Counter(), target._files.cat_file, threading.Barrier(10)

    def counting(path, **options):
        number = int(path.rpartition("/")[2][:8])
        if number > 30:  # The search for the snapshots does not get this far.
            requests[number] += 1
            together.wait(60)
        return cat_file(path, **options)

    monkeypatch.setattr(target._files, "cat_file", counting)

    asyncio.run(replay.extract(target, series.points[-1], MemoryDisk(), MemorySink()))

    assert requests == Counter(range(31, 51))


@pytest.mark.parametrize("target", ["bucket"], indirect=True)
def test_prefetching_is_bounded_and_reports_damage_in_order(target: RemoteTarget, monkeypatch):
    write_long_series(target, 30)
    [series] = catalog.list_series(target)
    put(target, series.name, str(series.segments[5]), b"")
    target.delete(series.name, str(series.segments[6]))
    requests, submit = [], DaemonExecutor.submit
    monkeypatch.setattr(DaemonExecutor, "submit", lambda *a: requests.append(a) or submit(*a))

    chain = segments.read_chain(target, series.name, series.segments, ahead=4)

    assert [next(chain).name for _ in range(5)] == series.segments[:5]
    with pytest.raises(BackupDamaged, match=r"00000006.*truncated"):
        next(chain)
    assert len(requests) == 6 + 4


def test_a_directory_is_private_and_has_one_writer_at_a_time(tmp_path: Path) -> None:
    first, second = LocalTarget(tmp_path / "new"), LocalTarget(tmp_path / "new")
    with first.locked(), pytest.raises(DataInUse), second.locked():
        pass
    with second.locked():
        second.create_series(SERIES)
        put(second, SERIES, NAME, b"secret")

    assert not [path for path in tmp_path.rglob("*") if path.stat().st_mode & 0o077]


def test_a_single_backup_cannot_hold_a_history(tmp_path: Path) -> None:
    (tmp_path / "manifest").touch()

    with pytest.raises(ConfigError, match="itself a backup"), LocalTarget(tmp_path).locked():
        pass


INTERRUPT_A_HUNG_READ = """
import signal, sys, threading, time
from shardkv.cluster.backup.history.targets import LocalTarget
from shardkv.cli.main import run

def hang(target, series, name, open_file=LocalTarget.open):
    if threading.current_thread() is not threading.main_thread() and name.startswith("00000001"):
        time.sleep(0.5)  # Python can miss a signal that arrives just as a wait begins.
        signal.pthread_kill(threading.main_thread().ident, signal.SIGINT)
        threading.Event().wait()
    return open_file(target, series, name)

LocalTarget.prefetch, LocalTarget.open = 1, hang
sys.exit(run(sys.argv[1:]))
"""


@pytest.mark.long
@pytest.mark.parametrize("target", ["directory"], indirect=True)
def test_ctrl_c_ends_an_extraction_whose_target_hangs(target: Target, tmp_path: Path) -> None:
    target.delete_series(SERIES)
    write_long_series(target, 5)
    point = catalog.list_series(target)[0].points[-1]
    words = ["backup", "extract", tmp_path / "history", tmp_path / "new", "--at", point.id]

    result = subprocess.run(
        [sys.executable, "-c", INTERRUPT_A_HUNG_READ, *words], capture_output=True, timeout=20
    )

    assert result.returncode == 3 and b"interrupted" in result.stderr, result.stderr
    assert [path.name for path in tmp_path.iterdir()] == ["history"]


@pytest.mark.parametrize("size", [0, 256 * 1024, 1024 * 1024, 3 * 1024 * 1024])
def test_only_a_large_s3_upload_gets_a_long_read_timeout(size: int, monkeypatch) -> None:
    timeouts = []

    class TimedBucket(Bucket):
        read_timeout = 15

        def request(self) -> None:
            timeouts.append(self.read_timeout)

    monkeypatch.setattr(remote, "PART_BYTES", 2 * 1024 * 1024)
    monkeypatch.setattr("fsspec.core.url_to_fs", lambda _, **options: (TimedBucket(**options), "b"))

    put(RemoteTarget("s3://b"), SERIES, NAME, bytes(size))

    seconds_on_slowest_link = size / (55 * 1024)
    assert set(timeouts) == {15 if seconds_on_slowest_link < 15 else 600}

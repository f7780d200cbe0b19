"""Tests for the fsspec file system, including fsspec's conformance suite, on an embedded store."""

import gc
import gzip
import io
import os
import signal
import threading
import time
from collections.abc import Callable, Iterator
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

pytest.importorskip("fsspec", reason="the extra `fsspec` is not installed")

import fsspec
from fsspec.tests.abstract import (
    AbstractCopyTests,
    AbstractFixtures,
    AbstractGetTests,
    AbstractOpenTests,
    AbstractPipeTests,
    AbstractPutTests,
)

import shardkv
from shardkv.errors import Closed, FileDamaged
from shardkv.filesystem import ShardKVFileSystem
from shardkv.protocol.files import CHUNK_BYTES, chunk_key
from shardkv.settings.table import ConfigError
from shardkv.store.async_store import TIMEOUT_SECONDS
from tests.support.ports import free_port


class Fixtures(AbstractFixtures):  # type: ignore[misc]
    @pytest.fixture(scope="class")
    @classmethod
    def fs(cls, tmp_path_factory: pytest.TempPathFactory) -> Iterator[ShardKVFileSystem]:
        path = tmp_path_factory.mktemp("fsspec") / "store"
        fs = ShardKVFileSystem(path=os.fspath(path), skip_instance_cache=True)
        yield fs
        fs.close()

    @pytest.fixture
    def fs_path(self) -> str:
        return "some/place"

    @pytest.fixture
    def supports_empty_directories(self) -> bool:
        return False


@pytest.mark.long
class TestCopy(Fixtures, AbstractCopyTests):  # type: ignore[misc]
    pass


@pytest.mark.long
class TestGet(Fixtures, AbstractGetTests):  # type: ignore[misc]
    pass


@pytest.mark.long
class TestPut(Fixtures, AbstractPutTests):  # type: ignore[misc]
    pass


class TestOpen(Fixtures, AbstractOpenTests):  # type: ignore[misc]
    pass


class TestPipe(Fixtures, AbstractPipeTests):  # type: ignore[misc]
    def test_range_reads_transactions_and_moves(self, fs: ShardKVFileSystem) -> None:
        data = os.urandom(1_500_000)
        with fs.transaction:
            with fs.open("t/a", "wb") as f:
                f.write(data)
            assert not fs.exists("t/a")
        assert fs.cat_file("t/a", 600_000, 600_010) == data[600_000:600_010]
        assert fs.cat_file("t/a", -5) == data[-5:]
        with fs.open("t/text", "w") as f:
            f.write("a line\n")
        assert fs.open("t/text", "r").read() == "a line\n"
        fs.pipe_file("t/deep/er/x", b"")
        assert fs.ls("t", detail=False) == ["t/a", "t/deep", "t/text"]
        assert fs.ls("", detail=False) == ["t"]
        assert sorted(fs.find("t")) == ["t/a", "t/deep/er/x", "t/text"]
        fs.mv("t/a", "t/b")
        assert not fs.exists("t/a") and fs.size("t/b") == len(data)
        with pytest.raises(FileNotFoundError):
            fs.open("t/none")
        fs.rm("t", recursive=True)
        assert not fs.exists("t")


@pytest.fixture(scope="module")
def options(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    return {"path": os.fspath(tmp_path_factory.mktemp("fsspec") / "store")}


@pytest.fixture(scope="module")
def fs(options: dict[str, str]) -> Iterator[ShardKVFileSystem]:
    fs = ShardKVFileSystem(**options, skip_instance_cache=True)
    yield fs
    fs.close()


@pytest.fixture
def kv(fs: ShardKVFileSystem) -> Iterator[shardkv.Store]:
    with fs._use_store() as kv:
        yield kv


Opened = Callable[[ShardKVFileSystem, dict[str, str]], Any]


@pytest.mark.long
@pytest.mark.parametrize(
    "opened",
    [
        pytest.param(lambda fs, _: fs.open("f", "w"), id="text"),
        pytest.param(lambda fs, _: io.TextIOWrapper(fs.open("f", "wb")), id="a wrapper of Python"),
        pytest.param(lambda fs, _: fs.open("f", "wt", compression="gzip"), id="packed"),
        pytest.param(lambda fs, _: fs.open("f", "a"), id="appended"),
        pytest.param(lambda _, o: fsspec.open("shardkv://f", "w", **o), id="by fsspec"),
        pytest.param(
            lambda _, o: fsspec.open("shardkv://f", "wt", compression="bz2", **o), id="and packed"
        ),
    ],
)
def test_exception_in_with_block_discards_the_write(
    fs: ShardKVFileSystem, options: dict[str, str], opened: Opened
) -> None:
    """These wrappers close the file normally even after an error."""
    fs.pipe_file("f", b"old")

    for transaction in (False, True):
        if transaction:
            fs.start_transaction()
        with pytest.raises(KeyError), opened(fs, options) as file:
            file.write("half of it")
            raise KeyError
        del file
        gc.collect()
        if transaction:
            fs.end_transaction()

        assert fs.cat_file("f") == b"old"


def test_exception_in_text_wrapper_discards_the_write(kv: shardkv.Store) -> None:
    def write(text: str) -> None:
        with io.TextIOWrapper(kv.files.open("own", "wb")) as file:
            file.write(text)
            if text == "half":
                raise KeyError

    write("old")
    with pytest.raises(KeyError):
        write("half")

    assert kv.files.open("own").read() == b"old"


def test_close_inside_except_block_is_not_silently_ignored(fs: ShardKVFileSystem) -> None:
    fs.pipe_file("f", b"old")
    file = fs.open("f", "wb")
    with pytest.raises(KeyError, match="file was not written"):
        try:
            file.write(b"half")
            raise KeyError
        except KeyError:
            file.close()

    assert fs.cat_file("f") == b"old"


@pytest.mark.parametrize("kind", ["gzip", "bz2", "xz", "zip"])
def test_compressed_file_is_committed_on_close(fs: ShardKVFileSystem, kind: str) -> None:
    file = fs.open("packed", "wb", compression=kind)
    file.write(b"data" * 1000)
    file.close()

    assert fs.open("packed", compression=kind).read() == b"data" * 1000


class ClosingWrapper:
    """Closes its file when it is garbage collected, as pyarrow's `ParquetWriter` does."""

    def __init__(self, file):
        self.write, self.close = file.write, file.close

    def __del__(self):
        self.close()


WRAPPERS = {
    "binary": lambda file: file,
    "text": io.TextIOWrapper,
    "buffered": io.BufferedWriter,
    "buffered text": lambda file: io.TextIOWrapper(io.BufferedWriter(file)),
    "gzip": lambda file: gzip.GzipFile(fileobj=file, mode="wb"),
    "finalizer": ClosingWrapper,
}
WRITERS = {
    "kv.files": lambda fs, kv: kv.files.open("f", "wb"),
    "fsspec": lambda fs, kv: fs.open("f", "wb"),
    "appended": lambda fs, kv: fs.open("f", "ab"),
    "compressed": lambda fs, kv: fs.open("f", "wb", compression="gzip"),
}


def write_to(file, text):
    file.write(text if isinstance(file, io.TextIOBase) else text.encode())


# In a cycle, a compressor may try to write its trailer after the file was discarded.
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.filterwarnings("ignore:unclosed GzipFile:ResourceWarning")
@pytest.mark.parametrize("in_cycle", [False, pytest.param(True, marks=pytest.mark.long)])
@pytest.mark.parametrize("wrapper", WRAPPERS)
@pytest.mark.parametrize("writer", WRITERS)
def test_unclosed_file_is_discarded_on_garbage_collection(fs, kv, writer, wrapper, in_cycle):
    fs.pipe_file("f", b"old")
    holder = [WRAPPERS[wrapper](WRITERS[writer](fs, kv))]
    write_to(holder[0], "half of it")

    with pytest.warns(RuntimeWarning, match="never closed"):
        if in_cycle:
            holder.append(holder)
        del holder
        if in_cycle:
            gc.collect()

    assert fs.cat_file("f") == b"old"


@pytest.mark.parametrize("wrapper", ["text", "buffered", "finalizer"])
@pytest.mark.parametrize("writer", ["kv.files", "fsspec", "compressed"])
def test_owner_publishes_a_file_whose_wrapper_was_collected(fs, kv, writer, wrapper):
    with WRITERS[writer](fs, kv) as file:
        write_to(WRAPPERS[wrapper](file), f"{writer} {wrapper}")
        file.write(b".")

    with fs.open("f", compression="gzip" if writer == "compressed" else None) as file:
        assert file.read() == f"{writer} {wrapper}.".encode()


def test_finalizer_can_write_a_file_of_its_own(fs):
    class Journal:
        def __del__(self):
            fs.pipe_file("journal", b"whole")

    Journal()

    assert fs.cat_file("journal") == b"whole"


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.filterwarnings("ignore:unclosed GzipFile:ResourceWarning")
@pytest.mark.parametrize("compression", [None, "gzip"])
@pytest.mark.parametrize("mode", ["w", "wb"])
def test_transaction_does_not_publish_a_file_that_was_never_closed(fs, mode, compression):
    fs.pipe_file("f", b"old")

    with pytest.raises(shardkv.FileNotWritten, match="never closed"), fs.transaction:
        write_to(fs.open("f", mode, compression=compression), "half of it")
    gc.collect()  # The exception's traceback keeps the file in a cycle.

    assert fs.cat_file("f") == b"old"


def test_appending_keeps_what_is_there(fs: ShardKVFileSystem) -> None:
    fs.pipe_file("log", b"1" * 1_100_000)

    with fs.open("log", "ab") as file:
        assert file.tell() == 1_100_000
        file.write(b"2")
        with fs.open("log", "ab") as other:
            other.write(b"3")
        with pytest.raises(shardkv.VersionMismatch):  # It would lose the other writer's data.
            file.close()

    assert fs.cat_file("log") == b"1" * 1_100_000 + b"3"


def test_existing_file_name_is_not_treated_as_a_glob(fs: ShardKVFileSystem, tmp_path: Path) -> None:
    names = ["p/run1/x", "p/run[1]/x", "p/a?", "p/ab"]
    for name in names:
        fs.pipe_file(name, name.encode())

    assert fs.cat("p/a?") == b"p/a?"
    assert fs.glob("p/run[1]") == ["p/run[1]"] and fs.glob("p/run[2-]") == []
    assert fs.expand_path("p/run[1]", recursive=True) == ["p/run[1]", "p/run[1]/x"]
    fs.copy("p/a?", "p/copy")
    fs.get("p/run[1]", os.fspath(tmp_path), recursive=True)
    fs.mv("p/a?", "p/moved")
    fs.rm("p/run[1]", recursive=True)

    assert fs.cat(["p/copy", "p/moved"]) == {"p/copy": b"p/a?", "p/moved": b"p/a?"}
    assert (tmp_path / "run[1]" / "x").read_bytes() == b"p/run[1]/x"
    assert fs.find("p") == ["p/ab", "p/copy", "p/moved", "p/run1/x"]


@pytest.mark.long
def test_existing_directory_name_is_not_treated_as_a_glob(fs: ShardKVFileSystem) -> None:
    names = ["run1/a", "run1/b", "run[1]/a", "run[1]/c", "run[1]/d/e"]
    fs.pipe({name: name.encode() for name in names})
    mapper = fs.get_mapper("run[1]")

    assert fs.glob("run[1]/*") == ["run[1]/a", "run[1]/c", "run[1]/d"]
    assert fs.glob("run[1]/*/") == ["run[1]/d"] and fs.glob("run[01]/a") == ["run1/a"]
    assert mapper.get("b") is None
    with pytest.raises(KeyError):
        del mapper["b"]
    fs.mv("run[1]/[ab]", "run-moved/")
    fs.rm("run[1]/*", recursive=True)

    assert fs.glob("run*/*") == ["run-moved/a", "run1/a", "run1/b"]
    assert fs.cat_file("run-moved/a") == b"run[1]/a"


def test_existing_local_name_is_not_treated_as_a_glob(
    fs: ShardKVFileSystem, tmp_path: Path
) -> None:
    for name in ("a1", "a[1]"):
        (tmp_path / name).write_text(name)
    (tmp_path / "d[1]").mkdir()
    (tmp_path / "d[1]" / "x").touch()

    fs.put(os.fspath(tmp_path / "a[1]"), "put/one")
    fs.put(os.fspath(tmp_path / "d[1]"), "put", recursive=True)
    fs.put([os.fspath(tmp_path / "a[1]")], "put/list/")
    fs.put(tmp_path / "a[1]", "put/path/")

    assert fs.find("put") == ["put/d[1]/x", "put/list/a[1]", "put/one", "put/path/a[1]"]
    assert fs.cat_file("put/one") == b"a[1]"


def test_top_level_names_are_copied_into_target_directory(
    fs: ShardKVFileSystem, tmp_path: Path
) -> None:
    """fsspec would mistake them for the directory itself."""
    fs.pipe({"top.txt": b"1", "into/x": b"2", "from/y": b"3"})

    fs.copy("top.txt", "into")
    fs.copy("from", "into", recursive=True)
    fs.copy("to*.txt", "new")
    fs.get("top.txt", os.fspath(tmp_path))

    assert fs.find("into") == ["into/from/y", "into/top.txt", "into/x"]
    assert fs.find("new") == ["new/top.txt"]
    assert (tmp_path / "top.txt").read_bytes() == b"1"


def test_moving_a_file_onto_itself_is_a_no_op(fs: ShardKVFileSystem) -> None:
    fs.pipe_file("m/x", b"1")

    fs.mv("m/x", "shardkv://m/x")
    fs.mv("m/x", "m")  # into the directory where it is

    assert fs.cat_file("m/x") == b"1"


@pytest.mark.long_except("to each other's places")
@pytest.mark.parametrize(
    ("source", "target", "moved"),
    [
        pytest.param("o/", "o/z", "z/x:x z/z/x:z/x", id="down, where a file is in the way"),
        pytest.param("o/z/", "o", "x:z/x z/x:z/z/x", id="up, the same"),
        pytest.param(["o/x", "o/z/x"], ["o/z/x", "o/y"], "y:z/x z/x:x", id="in a row"),
        pytest.param(["o/x", "o/z/x"], "n", "", id="two of one name to one place"),
        pytest.param(["o/x", "o/z/x"], ["n"], "", id="more than there are places for"),
        pytest.param(["o/x", "o/z/x"], ["o/z/x", "o/x"], "", id="to each other's places"),
    ],
)
def test_overlapping_recursive_move_loses_no_file(
    fs: ShardKVFileSystem, source: Any, target: Any, moved: str
) -> None:
    names = ["x", "z/x", "z/z/x"] if source == "o/z/" else ["x", "z/x"]
    fs.pipe({f"o/{name}": name.encode() for name in names})

    if moved:
        fs.mv(source, target, recursive=True)
    else:
        with pytest.raises((FileExistsError, ValueError)):
            fs.mv(source, target, recursive=True)

    there = " ".join(f"{name[2:]}:{fs.cat_file(name).decode()}" for name in fs.find("o"))
    assert there == (moved or "x:x z/x:z/x")
    fs.rm("o", recursive=True)


def test_failed_download_keeps_existing_local_file(
    fs: ShardKVFileSystem, kv: shardkv.Store, tmp_path: Path
) -> None:
    fs.pipe_file("broken", os.urandom(3 * CHUNK_BYTES))
    with kv.files.open("broken") as file:
        chunk = chunk_key(file.raw._file._head.id, 2)
    kv.delete(chunk)
    (tmp_path / "old").write_text("old")

    with pytest.raises(FileDamaged):
        fs.get("broken", os.fspath(tmp_path / "old"))

    assert [(each.name, each.read_text()) for each in tmp_path.iterdir()] == [("old", "old")]


def test_put_and_get_reject_colliding_target_names(fs: ShardKVFileSystem, tmp_path: Path) -> None:
    fs.pipe({"g/1/x": b"1", "g/2/x": b"2"})
    fs.get("g", os.fspath(tmp_path), recursive=True)
    there = [os.fspath(tmp_path / "g" / name) for name in ("1", "2")]

    with pytest.raises(FileExistsError):
        fs.get(["g/1", "g/2"], os.fspath(tmp_path / "flat"), recursive=True)
    with pytest.raises(FileExistsError):
        fs.put(there, "flat", recursive=True)

    assert not fs.exists("flat") and not (tmp_path / "flat").exists()


def test_plain_values_are_hidden_and_directories_are_listed(
    fs: ShardKVFileSystem, kv: shardkv.Store
) -> None:
    kv.put("v/value", "1")
    fs.pipe_file("v/dir/file", b"12")

    for ask in (fs.exists, fs.isfile, fs.isdir):
        assert ask("v/value") is False and ask("v/" + "x" * 2000) is False
    for use in (fs.info, fs.ls, fs.open, fs.rm_file):
        with pytest.raises(FileNotFoundError, match="is a value, not a file"):
            use("v/value")
    assert list(fs.walk("v")) == [("v", ["dir"], []), ("v/dir", [], ["file"])]
    assert fs.glob("v/*") == ["v/dir"] and fs.isdir("v/dir") and fs.du("v") == 2
    assert (datetime.now(UTC) - fs.modified("v/dir/file")).total_seconds() < 100


@pytest.mark.long
def test_threads_share_a_store_and_a_closed_one_is_not_handed_out(
    fs: ShardKVFileSystem, options: dict[str, str]
) -> None:
    failed: list[BaseException] = []

    def work(name: str) -> None:
        try:
            for _ in range(3):
                mine = fsspec.filesystem("shardkv", **options)
                mine.pipe_file(name, b"1" * 600_000)
                mine.close()
        except BaseException as error:
            failed.append(error)

    threads = [threading.Thread(target=work, args=(f"by/{number}",)) for number in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()

    assert failed == []
    assert len(fs.ls("by")) == 4
    mine = fsspec.filesystem("shardkv", **options)
    mine.close()
    with pytest.raises(Closed):
        mine.ls("by")


@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning")
def test_fork_while_another_thread_holds_lock_does_not_hang(
    fs: ShardKVFileSystem,
) -> None:
    """Data loaders fork their workers in this way."""
    assert not fs.exists("x")
    begins, forked = threading.Event(), threading.Event()

    def begin() -> None:
        with fs._store._lock:
            begins.set()
            forked.wait()

    other = threading.Thread(target=begin)
    other.start()
    begins.wait()
    child = os.fork()
    if not child:
        signal.signal(signal.SIGALRM, signal.SIG_DFL)
        signal.alarm(10)
        try:
            fs.exists("x")  # This is refused, because the parent has opened the embedded store.
        finally:
            os._exit(0)
    forked.set()
    other.join()
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0


def test_an_option_that_is_not_known_is_refused(tmp_path: Path) -> None:
    """Ignoring the option would connect without TLS."""
    with pytest.raises(TypeError, match="no option 'tsl'"):
        ShardKVFileSystem(endpoints="127.0.0.1:1", tsl="ca.pem")
    with pytest.raises(ConfigError, match=r"ca\.pem"):
        ShardKVFileSystem(endpoints="127.0.0.1:1", tls_ca=os.fspath(tmp_path / "ca.pem"))


# fsspec leaves its own files open.
@pytest.mark.long
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
@pytest.mark.parametrize("cache", ["blockcache", "filecache", "simplecache"])
def test_files_are_read_through_the_caches_of_fsspec(
    fs: ShardKVFileSystem, options: dict[str, str], tmp_path: Path, cache: str
) -> None:
    data = os.urandom(1_500_000)
    fs.pipe_file("cached", data)
    more: dict[str, Any] = {cache: {"cache_storage": os.fspath(tmp_path)}, "shardkv": options}

    for _ in range(2):
        with fsspec.open(f"{cache}::shardkv://cached", **more) as file:
            file.seek(700_000)
            assert file.read(50) == data[700_000:700_050]


@pytest.fixture(params=["filecache", "simplecache"])
def cached(request: pytest.FixtureRequest, fs, options: dict[str, str], tmp_path: Path):
    """Return a function that calls `fsspec.open` or a relative on `f` through a local cache."""
    more = {request.param: {"cache_storage": os.fspath(tmp_path)}, "shardkv": options}
    return lambda opener, mode: opener(f"{request.param}::shardkv://f", mode, **more)


def open_list(url, mode, **options):
    return fsspec.open_files([url], mode, **options)


@pytest.mark.parametrize(
    ("opener", "mode"),
    [(fsspec.open, "wb"), (fsspec.open, "w"), (fsspec.open, "ab"), (open_list, "wb")],
)
def test_exception_discards_a_write_through_a_cache(fs, cached, opener, mode):
    fs.pipe_file("f", b"old")

    with pytest.raises(KeyError), cached(opener, mode) as opened:
        file = opened[0] if isinstance(opened, list) else opened
        write_to(file, "half")
        raise KeyError

    with cached(fsspec.open, "rb") as file:
        assert file.read() == fs.cat_file("f") == b"old"


def test_an_unclosed_text_file_of_a_cache_is_discarded_and_reported(fs, cached, monkeypatch):
    fs.pipe_file("f", b"old")
    reports = []
    monkeypatch.setattr("sys.unraisablehook", lambda report: reports.append(report.exc_type))

    cached(fsspec.open, "w").open().write("half")
    gc.collect()

    assert fs.cat_file("f") == b"old"
    assert reports


def test_an_except_block_can_write_a_whole_file_through_a_cache(fs, cached):
    fs.pipe_file("f", b"old")

    try:
        raise KeyError
    except KeyError:
        with cached(fsspec.open, "wb") as file:
            file.write(b"whole")

    assert fs.cat_file("f") == b"whole"


def test_a_directory_is_shown_once_whatever_its_keys_are(tmp_path: Path) -> None:
    fs = ShardKVFileSystem(path=os.fspath(tmp_path / "store"), skip_instance_cache=True)
    with fs._use_store() as kv:
        for key in (b"d/a", b"d/" + b"\xff" * 40, b"d0", b"/no", b"d//no"):
            with kv.files.open(key, "wb") as f:
                f.write(b"x")
    assert fs.ls("", detail=False) == ["d", "d0"]
    assert len(fs.find("")) == 3
    fs.close()


def test_the_timeout_holds_for_connecting_too() -> None:
    began = time.monotonic()

    with pytest.raises(shardkv.Unavailable):
        ShardKVFileSystem(f"127.0.0.1:{free_port()}", timeout=0.2)

    assert time.monotonic() - began < TIMEOUT_SECONDS * 0.9

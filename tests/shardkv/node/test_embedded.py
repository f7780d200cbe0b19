"""Tests for the embedded store and the blocking API, on a real directory."""

import asyncio
import contextlib
import copy
import gc
import os
import pickle
import shutil
import signal
import subprocess
import sys
import threading
from collections.abc import Callable
from pathlib import Path
from types import FrameType
from typing import Any

import pytest

import shardkv
from labrpc.system.descriptors import descriptors_of
from shardkv import aio
from shardkv.client import loop_thread
from shardkv.common.limits import SHARDS_MAX
from shardkv.datadir import node_directory
from shardkv.embedded import single_node as embedded
from shardkv.node.assembly import GroupServices
from shardkv.protocol.command_codec import NEWEST_FORMAT
from shardkv.store.async_store import AsyncStore


def test_writes_persist_after_reopen(tmp_path: Path) -> None:
    path = tmp_path / "store"
    with shardkv.open(path) as kv:
        assert kv.get("a") is None
        assert kv.put("a", "1") == 1
        assert kv.append(b"a", b"2") == 2
        kv.put("gone", "x")
        kv.delete("gone")

    with shardkv.open(str(path)) as kv:
        assert kv.get_row(b"a") == (b"12", 2)
        assert kv.get("gone") is None
        assert kv.put("gone", "y", if_version=0) > 2


def test_a_new_store_is_at_the_newest_feature_level_when_it_opens(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assemblies: list[GroupServices] = []
    open_assembly = GroupServices.open

    async def remembered(assembly: GroupServices) -> None:
        assemblies.append(assembly)
        await open_assembly(assembly)

    async def level() -> int:
        async with aio.open(tmp_path / "store"):
            return assemblies[0].groups[embedded.GROUP].server.machine.level

    monkeypatch.setattr(GroupServices, "open", remembered)
    monkeypatch.setattr(embedded, "LEVEL_SECONDS", 30.0)  # the machine may be busy

    assert asyncio.run(level()) == NEWEST_FORMAT


def test_a_store_that_was_closed_keeps_no_file_open(tmp_path: Path) -> None:
    """Leaking two descriptors per store would exhaust the limit after about 500 stores, for example
    in an application's test suite."""

    def opened() -> list[Path]:
        return [file for file in (tmp_path, *tmp_path.rglob("*")) if descriptors_of(file)]

    with shardkv.open(tmp_path / "store") as kv:
        kv.put("a", "1")
        assert opened()
    assert not opened()

    with pytest.raises(shardkv.InvalidArgument):
        shardkv.open(tmp_path / "store", shards=3)
    assert not opened()


@pytest.mark.long
def test_open_store_is_unaffected_by_chdir(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """LevelDB opens a new file every few MiB, and would resolve a relative path again each time."""
    monkeypatch.chdir(tmp_path)
    with shardkv.open("store") as kv:
        (tmp_path / "elsewhere").mkdir()
        monkeypatch.chdir("elsewhere")
        for number in range(24):
            kv.put(f"a{number}", bytes(1_000_000))
    assert not any(Path().iterdir())

    with shardkv.open("../store") as kv:
        assert len(list(kv.list("a"))) == 24


@pytest.mark.long
def test_losing_a_creation_race_raises_store_in_use(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Another process creates and opens the store between the existence check and the creation."""
    path = tmp_path / "store"
    with shardkv.open(path) as kv:
        kv.put("a", "1")
        looks = iter([False])
        exists = node_directory.exists
        monkeypatch.setattr(node_directory, "exists", lambda where: next(looks, exists(where)))
        with pytest.raises(shardkv.StoreInUse):
            shardkv.open(path)

    with shardkv.open(path) as kv:
        assert kv.get("a") == b"1"


def test_batch_is_atomic_and_survives_reopen(tmp_path: Path) -> None:
    path = tmp_path / "store"
    with shardkv.open(path) as kv:
        seen = kv.session()
        pair = [shardkv.Put("{u}name", "Ada"), shardkv.Append("{u}log", "named;")]
        assert kv.batch(pair, session=seen) == [1, 1]
        with pytest.raises(shardkv.VersionMismatch, match="operation 1 of the batch") as caught:
            kv.batch([shardkv.Delete("{u}name"), shardkv.Put("{u}log", "", if_version=7)])
        assert (caught.value.operation, caught.value.version) == (1, 1)
        scattered = [shardkv.Put(f"key {number}", "") for number in range(50)]
        with pytest.raises(shardkv.NotOneShard, match=r"\{tag\}"):
            kv.batch(scattered, idempotency_key="a name")
        assert kv.get("key 0") is None
        assert len(kv.batch(scattered)) == 50, "one group owns all the shards"
        assert kv.get("key 49") == b""
        with pytest.raises(shardkv.InvalidArgument, match="1 to 128 operations"):
            kv.batch([])

    with shardkv.open(path) as kv:
        assert (kv.get("{u}name"), kv.get("{u}log")) == (b"Ada", b"named;")
        assert kv.batch([shardkv.Delete("{u}name", 1), shardkv.Delete("{u}log")]) == [0, 0]
        assert list(kv.list("{u}")) == []


@pytest.mark.long
def test_every_acknowledged_write_survives_kill_9(tmp_path: Path) -> None:
    """Invariant C8 for a single process, which gets no chance to flush before it dies."""
    path = tmp_path / "store"
    script = (
        "import sys, shardkv\n"
        f"kv = shardkv.open({str(path)!r})\n"
        "for number in range(10_000):\n"
        "    kv.append('log', f'{number} ')\n"
        "    print(number, flush=True)\n"
    )
    process = subprocess.Popen([sys.executable, "-c", script], stdout=subprocess.PIPE, text=True)
    assert process.stdout is not None
    acknowledged = [int(process.stdout.readline()) for _ in range(50)]
    process.send_signal(signal.SIGKILL)
    acknowledged += [int(line) for line in process.stdout.read().split()]
    process.wait()
    process.stdout.close()

    with shardkv.open(path) as kv:
        numbers = [int(word) for word in (kv.get("log") or b"").split()]

    assert numbers == list(range(len(numbers)))
    assert len(acknowledged) <= len(numbers) <= len(acknowledged) + 1


FULL = """
import resource, shardkv, signal, sys
from pathlib import Path
signal.signal(signal.SIGXFSZ, signal.SIG_IGN)
path = Path(sys.argv[1])
errors = []
with shardkv.open(path, shards=1) as kv:
    kv.put("a", "1")
    written = max(len(log.read_bytes().rstrip(b"\\0")) for log in (path / "log").glob("*.log"))
    resource.setrlimit(resource.RLIMIT_FSIZE, (written + 100_000, resource.RLIM_INFINITY))
    for number in range(5):
        try:
            kv.put(f"b{number}", bytes(60_000))
        except shardkv.ShardKVError as error:
            errors.append(type(error).__name__)
resource.setrlimit(resource.RLIMIT_FSIZE, (resource.RLIM_INFINITY, resource.RLIM_INFINITY))
with shardkv.open(path) as kv:
    print(*errors, kv.get("a") == b"1" and len(kv.get("b0")))
"""


@pytest.mark.long
def test_a_disk_that_fails_closes_the_store_and_not_the_program(tmp_path: Path) -> None:
    done = subprocess.run(
        [sys.executable, "-c", FULL, str(tmp_path / "store")],
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.stdout.split() == ["OutcomeUnknown", "Closed", "Closed", "Closed", "60000"], done


@pytest.mark.long_except("a large value")
@pytest.mark.parametrize(
    ("values", "size", "pattern", "expected"),
    [
        (100, 900, "data/*.ldb", "checksum mismatch"),  # enough data to be flushed at close
        (1, 900_000, "data/large/*", "wrong length or checksum"),
    ],
    ids=["a table", "a large value"],
)
def test_corrupt_data_of_a_small_store_raises_data_unusable(
    tmp_path: Path, values: int, size: int, pattern: str, expected: str
) -> None:
    path = tmp_path / "store"
    with shardkv.open(path, shards=1) as kv:
        for number in range(values):
            kv.put(f"{number}", os.urandom(size))
    for file in path.glob(pattern):  # Any one table may be left over from a compaction.
        if len(content := bytearray(file.read_bytes())) >= values * size:
            content[len(content) // 2] ^= 1
            file.write_bytes(content)

    with pytest.raises(shardkv.DataUnusable, match=expected):
        shardkv.open(path)


def test_store_copies_to_itself_and_cannot_be_pickled(tmp_path: Path) -> None:
    """Passing a store to a process pool must give a clear error, not one about thread locks."""
    with shardkv.open(tmp_path / "s") as kv:
        assert copy.copy(kv) is kv
        assert copy.deepcopy({"store": kv})["store"] is kv
        with pytest.raises(TypeError, match="open a directory with shared=True"):
            pickle.dumps(kv)


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:This process .* is multi-threaded:DeprecationWarning")
def test_forked_child_neither_uses_nor_locks_the_store(tmp_path: Path) -> None:
    """A forked child has no event loop thread to serve calls, and must not hold the directory
    lock."""
    path = tmp_path / "store"
    kv = shardkv.open(path)
    ends, stays = os.pipe()
    child = os.fork()
    if child == 0:
        status = 1
        signal.alarm(20)
        with contextlib.suppress(shardkv.Closed):
            kv.close()
            kv.get("a")
            status = 2
        if status == 1:
            os.close(stays)
            os.read(ends, 1)  # until the parent is done
            status = 0
        os._exit(status)
    os.close(ends)
    try:
        kv.put("a", "1")
        kv.close()
        with shardkv.open(path) as again:
            assert again.get("a") == b"1"
    finally:
        os.close(stays)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0


OPENED_AFTER_FORK = """
import asyncio, os, shardkv, shardkv.aio, signal, sys

async def open_with_asyncio(path):
    async with shardkv.aio.open(path):
        pass

def attempt(name, opening):
    try:
        opening()
        print(name, "opened", flush=True)
    except shardkv.ShardKVError as error:
        print(name, type(error).__name__, "shared=True" in str(error), flush=True)

def in_child(*attempts):
    if os.fork() == 0:
        signal.alarm(60)
        for each in attempts:
            attempt(*each)
        os._exit(0)
    assert os.wait()[1] == 0

os.chdir(sys.argv[1])
shardkv.open(":memory:").close()
in_child(("first", lambda: shardkv.open("first").close()))
with shardkv.open("store"):
    in_child(("held", lambda: shardkv.open("store")), ("beside", lambda: shardkv.open("first")))
in_child(
    ("closed", lambda: shardkv.open("store")),
    ("new", lambda: shardkv.open("new")),
    ("asyncio", lambda: asyncio.run(open_with_asyncio("store"))),
    ("memory", lambda: shardkv.open(":memory:").close()),
    ("shared", lambda: shardkv.open("store", shared=True).close()),
)
attempt("parent", lambda: shardkv.open("store").close())
"""


@pytest.mark.long
def test_a_child_forked_after_an_open_is_refused_instead_of_hanging(tmp_path: Path) -> None:
    """LevelDB's background thread does not exist in the child, so no flush would ever end."""
    program = [sys.executable, "-W", "ignore", "-c", OPENED_AFTER_FORK, str(tmp_path)]

    ran = subprocess.run(program, capture_output=True, text=True, timeout=100, check=False)

    assert ran.stdout.splitlines() == [
        "first opened",
        "held StoreInUse True",
        "beside InvalidArgument True",
        "closed InvalidArgument True",
        "new InvalidArgument True",
        "asyncio InvalidArgument True",
        "memory opened",
        "shared opened",
        "parent opened",
    ], ran.stderr
    assert not (tmp_path / "new").exists()


ORPHANED = """
import os, shardkv, sys
kv = shardkv.open(sys.argv[1])
kv.put("a", "1")
if os.fork():
    print("forked", flush=True)
sys.stdin.read()
"""


@pytest.mark.long
def test_a_child_that_outlives_a_killed_process_does_not_keep_its_store(tmp_path: Path) -> None:
    """A pool's workers may outlive their parent. The next process must not find the store in
    use."""
    program = [sys.executable, "-c", ORPHANED, str(tmp_path / "store")]
    owner = subprocess.Popen(program, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True)
    assert owner.stdin is not None and owner.stdout is not None
    with owner.stdin, owner.stdout:  # the child exits when stdin closes
        assert owner.stdout.readline() == "forked\n"
        owner.kill()
        owner.wait()

        with shardkv.open(tmp_path / "store") as kv:
            assert kv.get("a") == b"1"


LEFT_OPEN = """
import shardkv, sys

class Owner:
    def __init__(self):
        self.kv = shardkv.open(sys.argv[1])
        self.kv.put("a", "1")

    def __del__(self):
        try:
            self.kv.get("a")
        except shardkv.Closed as error:
            print(error)
        self.kv.close()

owner = Owner()
"""


@pytest.mark.long
def test_close_during_interpreter_shutdown_does_not_hang(tmp_path: Path) -> None:
    """The close comes from `__del__` or from the `with` of an abandoned generator. By then the
    event loop's thread has ended, so waiting for it would hang."""
    program = [sys.executable, "-c", LEFT_OPEN, str(tmp_path / "store")]

    done = subprocess.run(program, capture_output=True, text=True, check=True, timeout=30)

    assert (done.stdout, done.stderr) == ("the interpreter is shutting down\n", "")
    with shardkv.open(tmp_path / "store") as kv:
        assert kv.get("a") == b"1"


@pytest.mark.long
def test_creating_a_store_spares_sibling_directory(tmp_path: Path) -> None:
    """`store.new` must not be mistaken for the remains of an earlier attempt to create `store`."""
    with shardkv.open(tmp_path / "store.new") as kv:
        kv.put("a", "1")

    shardkv.open(tmp_path / "store").close()

    with shardkv.open(tmp_path / "store.new") as kv:
        assert kv.get("a") == b"1"


@pytest.mark.long
def test_second_open_raises_store_in_use(tmp_path: Path) -> None:
    path = tmp_path / "store"
    with shardkv.open(path) as kv:
        kv.put("a", "1")
        with pytest.raises(shardkv.StoreInUse, match="in use"):
            shardkv.open(path)
        again = subprocess.run(
            [sys.executable, "-c", f"import shardkv; shardkv.open({str(path)!r})"],
            capture_output=True,
            text=True,
            check=False,
        )
        assert "StoreInUse" in again.stderr
        assert kv.get("a") == b"1"

    with shardkv.open(path) as kv:
        assert kv.get("a") == b"1"


def test_unrelated_directory_is_rejected_and_left_untouched(tmp_path: Path) -> None:
    (tmp_path / "letter.txt").write_text("dear")

    with pytest.raises(shardkv.DataUnusable, match="not empty"):
        shardkv.open(tmp_path)

    assert [entry.name for entry in tmp_path.iterdir()] == ["letter.txt"]


def test_every_open_failure_raises_data_unusable(tmp_path: Path) -> None:
    """`except ShardKVError` must also catch corrupt data and an unrelated file at the store's
    path."""
    (tmp_path / "letter").write_text("dear")
    shardkv.open(tmp_path / "edited").close()
    (tmp_path / "edited" / node_directory.SETTINGS_FILE).write_text("shards: many")
    (tmp_path / "others").mkdir()
    (tmp_path / "others" / "letter").touch()

    for name in ("letter", "letter/store", "edited", "others"):
        with pytest.raises(shardkv.ShardKVError, match=name) as refused:
            shardkv.open(tmp_path / name)
        assert type(refused.value) is shardkv.DataUnusable


def test_a_node_of_a_cluster_is_refused(tmp_path: Path) -> None:
    node_directory.create(tmp_path / "n1", cluster=bytes(16), settings={"node": "n1"})

    with pytest.raises(shardkv.DataUnusable, match="node n1 of a cluster"):
        shardkv.open(tmp_path / "n1")


@pytest.mark.parametrize("shards", [0, 1_025, 4.0, True, "4"])
def test_shards_out_of_range_are_refused_and_nothing_is_made(tmp_path: Path, shards: Any) -> None:
    """A store created with 4.0 or 1,025 shards could never be reopened."""
    with pytest.raises(shardkv.InvalidArgument, match="shards must be between 1 and 1024"):
        shardkv.open(tmp_path / "store", shards=shards)

    assert not (tmp_path / "store").exists()


@pytest.mark.long
def test_a_store_may_have_as_many_shards_as_a_cluster(tmp_path: Path) -> None:
    with shardkv.open(tmp_path / "store", shards=SHARDS_MAX) as kv:
        kv.put("a", "1")
        assert [row.key for row in kv.list()] == [b"a"]


def test_another_number_of_shards_is_refused(tmp_path: Path) -> None:
    with shardkv.open(tmp_path / "store", shards=4) as kv:
        kv.put("a", "1")

    with pytest.raises(shardkv.InvalidArgument, match="created with 4 shards, not 8"):
        shardkv.open(tmp_path / "store", shards=8)
    with shardkv.open(tmp_path / "store") as kv:
        assert kv.get("a") == b"1"


def test_interrupted_creation_is_completed_on_next_open(tmp_path: Path) -> None:
    """A kill during creation can leave a directory in which no group has been bootstrapped."""
    path = tmp_path / "store"
    node_directory.create(path, cluster=bytes(16), settings={"node": "embedded", "shards": 8})

    with shardkv.open(path) as kv:
        assert kv.put("a", "1") == 1


def test_a_store_whose_log_was_deleted_is_refused(tmp_path: Path) -> None:
    """LevelDB would open it without an error."""
    path = tmp_path / "store"
    with shardkv.open(path) as kv:
        kv.put("a", "1")
    for log in (path / "log").glob("*.log"):
        log.unlink()

    with pytest.raises(shardkv.DataUnusable, match=r"the promise file records write|empty"):
        shardkv.open(path)


def test_copied_store_directory_can_be_opened(tmp_path: Path) -> None:
    with shardkv.open(tmp_path / "store") as kv:
        kv.put("a", "1")
    shutil.copytree(tmp_path / "store", tmp_path / "copy")

    with shardkv.open(tmp_path / "copy") as kv:
        assert kv.get("a") == b"1"


def test_many_threads_share_one_store(tmp_path: Path) -> None:
    with shardkv.open(tmp_path / "store") as kv:

        def appending(thread: int) -> None:
            for number in range(20):
                kv.append("log", f"{thread}-{number} ")

        threads = [threading.Thread(target=appending, args=(thread,)) for thread in range(8)]
        for thread in threads:
            thread.start()
        for thread in threads:
            thread.join()
        words = (kv.get("log") or b"").decode().split()

    assert len(words) == len(set(words)) == 160
    for thread in range(8):
        own = [word for word in words if word.startswith(f"{thread}-")]
        assert own == [f"{thread}-{number}" for number in range(20)]


def test_call_on_closed_store_raises_closed(tmp_path: Path) -> None:
    kv = shardkv.open(tmp_path / "store")
    kv.close()
    kv.close()

    with pytest.raises(shardkv.Closed):
        kv.get("a")


@pytest.mark.long
def test_cancelled_close_still_releases_the_directory(tmp_path: Path) -> None:
    """Otherwise the directory would stay locked until the process exits."""

    async def use(leaving: asyncio.Event) -> None:
        async with aio.open(tmp_path / "store") as kv:
            await kv.put("a", "1")
            leaving.set()

    async def main() -> None:
        for turns in range(1, 8):
            leaving = asyncio.Event()
            task = asyncio.create_task(use(leaving))
            await leaving.wait()
            for _ in range(turns):
                await asyncio.sleep(0)
            task.cancel()
            with contextlib.suppress(asyncio.CancelledError):
                await task
        async with aio.open(tmp_path / "store") as kv:
            assert await kv.get("a") == b"1"

    asyncio.run(main())


def test_ctrl_c_during_close_still_completes_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    kv = shardkv.open(tmp_path / "store")
    kv.put("a", "1")

    def interrupted(*_: Any) -> Any:
        monkeypatch.undo()
        raise KeyboardInterrupt

    monkeypatch.setattr(loop_thread.LoopResult, "result", interrupted)
    with pytest.raises(KeyboardInterrupt):
        kv.close()

    with shardkv.open(tmp_path / "store") as again:
        assert again.get("a") == b"1"


def interrupted_at(step: int, work: Callable[[], object]) -> int:
    """Run the work, and raise Ctrl-C at the given line event of this thread in the product's code.
    Return the number of line events."""
    taken, ours = 0, str(Path(shardkv.__file__).parent)

    def trace(frame: FrameType, event: str, _: object) -> Any:
        nonlocal taken
        if event == "line" and frame.f_code.co_filename.startswith(ours):
            taken += 1
            if taken == step:
                raise KeyboardInterrupt
        return trace

    before = sys.gettrace()
    sys.settrace(trace)
    try:
        work()
    except KeyboardInterrupt:
        pass
    finally:
        sys.settrace(before)
    return taken


@pytest.mark.long
def test_ctrl_c_at_any_step_of_open_releases_the_directory(tmp_path: Path) -> None:
    """An interrupt must not leave the directory locked, or leak an event loop or a coroutine."""
    shardkv.open(tmp_path / "store").close()
    opened: list[shardkv.Store] = []
    steps = interrupted_at(0, lambda: opened.append(shardkv.open(tmp_path / "store")))
    opened.pop().close()
    assert steps > 30

    for step in range(1, steps + 1):
        interrupted_at(step, lambda: opened.append(shardkv.open(tmp_path / "store")))
        while opened:
            opened.pop().close()
        node_directory.NodeLock(tmp_path / "store").release()
    gc.collect()

    with shardkv.open(tmp_path / "store") as kv:
        kv.put("a", "1")


def test_ctrl_c_while_opening_databases_releases_the_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    main, open_databases = threading.main_thread().ident, node_directory.open_databases
    assert main is not None

    async def interrupting(*arguments: Any, **named: Any) -> Any:
        monkeypatch.undo()
        signal.pthread_kill(main, signal.SIGINT)
        return await open_databases(*arguments, **named)

    monkeypatch.setattr(node_directory, "open_databases", interrupting)
    with pytest.raises(KeyboardInterrupt):
        shardkv.open(tmp_path / "store")

    with shardkv.open(tmp_path / "store") as kv:
        kv.put("a", "1")


def test_generator_argument_may_call_the_store(tmp_path: Path) -> None:
    with shardkv.open(tmp_path / "store", shards=1) as kv:
        kv.put("a", "1")
        kv.batch(shardkv.Put(key, (kv.get(key) or b"") + b"!") for key in ("a", "b"))
        assert (kv.get("a"), kv.get("b")) == (b"1!", b"!")
        assert len(kv.shards_of(row.key for row in kv.list())) == 2


def test_shards_of_rejects_a_bare_key(tmp_path: Path) -> None:
    """Otherwise `shards_of("user/1")` would return the shards of six characters instead of the
    key's."""
    key: Any
    with shardkv.open(tmp_path / "store") as kv:
        for key in ("user/1", b"user/1"):
            with pytest.raises(shardkv.InvalidArgument, match=r"\[key\]"):
                kv.shards_of(key)
            with pytest.raises(shardkv.InvalidArgument, match=r"\[key\]"):
                asyncio.run(kv._wrapped.shards_of(key))


def test_call_racing_with_close_does_not_hang(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The store is closed after the call has checked that it is open, but before it reaches the
    loop."""
    kv = shardkv.open(tmp_path / "store")
    kv.put("a", "1")
    closer = threading.Thread(target=kv.close, daemon=True)
    hand_over = loop_thread.LoopResult

    def closing(*work: Any) -> Any:
        monkeypatch.undo()
        closer.start()
        closer.join(0.2)  # the close has to wait for this call
        return hand_over(*work)

    monkeypatch.setattr(loop_thread, "LoopResult", closing)
    with contextlib.suppress(shardkv.ShardKVError):  # raised if the close reached the loop first
        assert kv.put("a", "2") == 2
    closer.join()

    with pytest.raises(shardkv.Closed):
        kv.get("a")


@pytest.mark.parametrize("closes", [False, True])
def test_signal_handler_may_use_the_store(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, closes: bool
) -> None:
    """A handler can run between any two steps of the main thread, here in the middle of a call.
    Closing the store on SIGTERM is common."""
    kv = shardkv.open(tmp_path)
    kv.put("k", "v")
    hand_over, received = loop_thread.LoopResult, []

    def handler(*_: object) -> None:
        monkeypatch.undo()
        received.append(kv.close() if closes else kv.get("k"))

    def interrupted(*arguments: Any) -> Any:
        signal.raise_signal(signal.SIGUSR1)
        return hand_over(*arguments)

    before = signal.signal(signal.SIGUSR1, handler)
    try:
        monkeypatch.setattr(loop_thread, "LoopResult", interrupted)
        if closes:
            with pytest.raises(shardkv.Closed):
                kv.put("other", "v")
        else:
            assert kv.put("other", "v")
    finally:
        signal.signal(signal.SIGUSR1, before)
        kv.close()
    assert received == [None if closes else b"v"]


def test_ctrl_c_interrupts_call_and_store_stays_usable(tmp_path: Path) -> None:
    with shardkv.open(tmp_path / "store") as kv:
        main = threading.main_thread().ident
        assert main is not None
        store = kv._wrapped
        asked = threading.Event()

        async def never(key: object, **options: object) -> bytes | None:
            asked.set()
            await asyncio.Event().wait()
            return None

        def interrupt() -> None:
            asked.wait()
            signal.pthread_kill(main, signal.SIGINT)

        store.remaining = never  # type: ignore[method-assign]
        interrupter = threading.Thread(target=interrupt, daemon=True)
        interrupter.start()
        with pytest.raises(KeyboardInterrupt):
            kv.remaining("a")
        interrupter.join()
        del store.remaining  # type: ignore[attr-defined]

        assert kv.put("a", "1") == 1


def test_asyncio_api_handles_concurrent_calls(tmp_path: Path) -> None:
    async def main() -> list[bytes | None]:
        async with shardkv.aio.open(tmp_path / "store", shards=4) as kv:
            await asyncio.gather(*[kv.put(f"{n}", f"{n}") for n in range(200)])
            return await asyncio.gather(*[kv.get(f"{n}") for n in range(200)])

    assert asyncio.run(main()) == [str(n).encode() for n in range(200)]


def test_use_from_another_event_loop_raises_clear_error(tmp_path: Path) -> None:
    """A common mistake in servers is to open the store in one `asyncio.run` and use it in the
    next."""

    async def keep() -> AsyncStore:
        return await shardkv.aio.open(tmp_path / "store")

    kv = asyncio.run(keep())
    with pytest.raises(shardkv.ShardKVError, match="another event loop"):
        asyncio.run(kv.get("a"))


def test_unopened_async_store_suggests_async_with(tmp_path: Path) -> None:
    opening: Any = shardkv.aio.open(tmp_path / "store")
    with pytest.raises(AttributeError, match="`async with"):
        opening.put("a", "1")

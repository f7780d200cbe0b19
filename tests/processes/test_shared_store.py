"""Tests for `shardkv.open(shared=True)`, and for endpoints that name a directory."""

import json
import os
import pickle
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import closing
from itertools import count
from pathlib import Path

import pytest

import shardkv
from labrpc.grpc.client.blocking import BlockingConnection
from labrpc.system.processes import is_paused
from shardkv.client.internals import internals_of
from shardkv.datadir.shared_files import DIRECTORY, SOCKET, NodeInfo
from tests.support.platforms import imitating, needs_linux
from tests.support.processes import ROOT, ForkServer, environment, is_running, run, wait_for
from tests.support.shared_stores import kill_node, nodes_under, without_leftovers

pytestmark = pytest.mark.long

TIMEOUT = 60


@pytest.fixture
def store(tmp_path: Path) -> Iterator[Path]:
    with without_leftovers(tmp_path):
        yield tmp_path / "store"


def share(store: Path, **options) -> shardkv.Store:
    return shardkv.open(store, shared=True, timeout=TIMEOUT, **options)


def python(*arguments: str, cwd: Path, **env: str) -> str:
    done = subprocess.run(
        [sys.executable, *arguments],
        cwd=cwd,
        env=environment(**{"PYTHONPATH": str(ROOT), **env}),
        capture_output=True,
        text=True,
        check=False,
    )
    assert (done.returncode, done.stderr) == (0, ""), done.stderr
    return done.stdout


@pytest.mark.timeout(600)
@pytest.mark.parametrize(("seed", "waves"), [(1, 2), (2, 10)])
def test_no_write_is_lost_or_repeated_while_clients_and_nodes_die(seed, waves, store) -> None:
    report = python(
        "-m", "tests.support.shared_store_chaos", str(seed), str(waves), cwd=store.parent
    )

    assert "acknowledged writes" in report


def test_the_clients_features_work(store: Path) -> None:
    with share(store) as kv:
        report = python(str(ROOT / "tests/platforms/client_check.py"), str(store), cwd=store.parent)
        assert "check_fsspec: ok" in report

        for consistency in ("one", "all"):
            kv.put("key", consistency, consistency=consistency)
            assert kv.get("key", consistency="stale") == consistency.encode()
        assert kv.usage("key").keys == 1
        kv.hot()
        kv.delete_prefix("check-")
        assert kv.compact() > 0


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM])
def test_locks_watches_and_idempotency_keys_survive_the_node(number, store: Path) -> None:
    with share(store) as kv, kv.lock("job", ttl=TIMEOUT) as held, kv.watch("key") as changes:
        version = kv.append("log", "x", idempotency_key="once")
        kill_node(store, number)

        held.put("key", "after")
        assert next(iter(changes)).value == b"after"
        assert kv.append("log", "x", idempotency_key="once") == version


def test_the_node_exits_after_its_last_client_and_ttls_keep_running(store: Path) -> None:
    with share(store) as kv:
        kv.put("key", "value", ttl=1000)
        pid = NodeInfo.read(store).pid
        with shardkv.connect(store) as second:
            assert second.get("key") == b"value"
        assert nodes_under(store) == [pid]

    wait_for(lambda: not is_running(pid), "the exit of the node")
    with shardkv.open(store) as kv:
        assert 0 < kv.remaining("key") < 999


def test_calls_move_to_direct_connections(store: Path) -> None:
    """The fallback to gRPC would work too, but much more slowly."""
    with share(store) as kv:
        pool = internals_of(kv._wrapped).engine.network.transport.blocking_pool()

        keys = map(str, count())  # A repeated get would come from shared memory.
        connection = wait_for(lambda: kv.get(next(keys)) or pool.borrow("embedded"), "a connection")

        assert type(connection) is BlockingConnection


def test_a_plain_open_takes_over_only_from_a_node_without_clients(store: Path) -> None:
    with share(store) as kv:
        pid = NodeInfo.read(store).pid
        with pytest.raises(shardkv.StoreInUse, match=f"process {pid} .*shared=True"):
            shardkv.open(store)
        kv.put("key", "value")
        assert NodeInfo.read(store).pid == pid

    with shardkv.open(store) as kv:
        assert kv.get("key") == b"value"
        with pytest.raises(shardkv.StoreInUse, match=f"process {os.getpid()}.*shared=True"):
            share(store)


@pytest.mark.parametrize("platform", ["this", "darwin"])
def test_a_long_path_with_odd_characters_works(platform: str, store: Path) -> None:
    path = store / ("long" * 50) / "a:b@é,c"
    program = """if True:
        import sys, shardkv
        shardkv.open(sys.argv[1], shared=True).add("n", 1)
        print(shardkv.connect(sys.argv[1]).add("n", 1), shardkv.connect().add("n", 1))
    """
    env = {} if platform == "this" else imitating(platform)

    report = python("-c", program, str(path), cwd=store.parent, SHARDKV_ENDPOINTS=str(path), **env)

    assert report == "2 3\n"


@needs_linux("/proc")
def test_the_node_is_independent_of_its_starter_and_has_no_tcp_port(store: Path) -> None:
    program = "import shardkv; kv = shardkv.open('store', shared=True); print(); input()"
    (store.parent / "uvloop.py").write_text("raise SystemExit('an application module')")
    reading, writing = os.pipe()
    with (
        subprocess.Popen(
            [sys.executable, "-c", program],
            cwd=store.parent,
            env=environment(SHARDKV_SHARDS="3", SHARDKV_TOKEN="bad", SECRET="x"),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            pass_fds=[writing],
            start_new_session=True,
        ) as starter,
        open(reading, "rb") as inherited,
    ):
        os.close(writing)
        assert starter.stdout.readline(), starter.stderr.read()
        with share(store, shards=64) as kv:
            pid = NodeInfo.read(store).pid
            os.killpg(starter.pid, signal.SIGINT)
            starter.communicate(timeout=TIMEOUT)
            assert inherited.read() == b""
            assert kv.add("n", 1) == 1 and nodes_under(store) == [pid]

            variables = Path(f"/proc/{pid}/environ").read_text()
            assert "SECRET" not in variables and "SHARDKV" not in variables
            files = {os.path.realpath(file) for file in Path(f"/proc/{pid}/fd").iterdir()}
            for table in ("tcp", "tcp6"):
                for line in Path(f"/proc/net/{table}").read_text().splitlines()[1:]:
                    assert f"/proc/{pid}/fd/socket:[{line.split()[9]}]" not in files


RESTART = """
import os, pathlib, shardkv
from labrpc.system.descriptors import descriptors_of
from shardkv.datadir.shared_files import DIRECTORY, NodeInfo

store = pathlib.Path("store")
with shardkv.open(store, shared=True, timeout=60) as kv:
    kv.add("n", 1)
    os.kill(NodeInfo.read(store).pid, 9)
    assert kv.add("n", 1) == 2
assert not any(map(descriptors_of, (store.parent, store, store / DIRECTORY)))
"""


@pytest.mark.parametrize(
    "setup",
    [
        "from gevent import monkey; monkey.patch_all()",
        "import eventlet; eventlet.monkey_patch()",
        "import os, signal; os.closerange(0, 2); signal.signal(signal.SIGCHLD, signal.SIG_IGN)",
    ],
    ids=["gevent", "eventlet", "daemon"],
)
def test_unusual_processes_restart_the_node_and_leak_nothing(setup: str, store: Path) -> None:
    python("-c", setup + RESTART, cwd=store.parent, PYTHONWARNINGS="ignore")


def test_callers_get_the_reason_why_the_node_cannot_start(store: Path) -> None:
    with share(store, shards=4) as kv:
        with pytest.raises(shardkv.InvalidArgument, match="4 shards, not 8"):
            share(store, shards=8)
        settings = (store / "node.yaml").read_text()
        (store / "node.yaml").write_text(f"{settings}compression: sometimes\n")
        kill_node(store)

        def reports_the_reason() -> bool:
            with pytest.raises(shardkv.Unavailable) as raised:
                kv.get("key", timeout=1)
            return "compression" in str(raised.value)

        with pytest.raises(shardkv.DataUnusable, match="compression"):
            share(store)
        wait_for(reports_the_reason, "the reason")
        (store / "node.yaml").write_text(settings)
        assert kv.add("n", 1) == 1


@needs_linux("/proc")
@pytest.mark.timing
def test_a_paused_node_is_named_within_the_timeout(store: Path) -> None:
    with share(store) as kv:
        pid = NodeInfo.read(store).pid
        message = rf"{store}: the store's node \(process {pid}\) is paused"
        os.kill(pid, signal.SIGSTOP)
        try:
            wait_for(lambda: is_paused(pid), "the pause")
            with pytest.raises(shardkv.Unavailable, match=message):
                kv.get("key", timeout=0.3)
            (store / DIRECTORY / SOCKET).unlink()
            with pytest.raises(shardkv.Unavailable, match=message):
                shardkv.open(store, shared=True, timeout=1)
        finally:
            os.kill(pid, signal.SIGCONT)
        assert kv.add("n", 1) == 1


def test_a_copy_of_a_handle_does_not_follow_a_switched_link(store: Path) -> None:
    link = store.with_name("link")
    link.symlink_to(store)
    with share(store) as kv, shardkv.connect(link) as connected:
        link.unlink()
        link.symlink_to("elsewhere")

        with pickle.loads(pickle.dumps(connected)) as copy:
            copy.put("key", "value")
        assert kv.get("key") == b"value"


def test_bad_arguments_create_nothing(store: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(store.parent)
    Path("empty").mkdir()

    for endpoint in ("./store", store, "./empty", "store", "localhost", "./store,host:7400"):
        with pytest.raises(shardkv.InvalidArgument, match=r"contains no store|HOST:PORT"):
            shardkv.connect(endpoint)
    with pytest.raises(shardkv.InvalidArgument, match="takes no TLS files or credentials"):
        shardkv.connect("./store", user="web", password="secret")
    with pytest.raises(shardkv.InvalidArgument, match="cannot be shared"):
        share(":memory:")
    with pytest.raises(shardkv.InvalidArgument, match="shards"):
        share(store, shards=0)
    with pytest.raises(shardkv.DataUnusable, match="is not empty"):
        share(".")

    assert list(Path().rglob("*")) == [Path("empty")]


def test_a_moved_store_is_not_replaced_by_an_empty_one(store: Path) -> None:
    with share(store) as kv:
        kv.put("key", "value")
        moved = store.rename(store.with_name("moved"))
        wait_for(lambda: not nodes_under(store), "the exit of the node")

        with pytest.raises(shardkv.Unavailable, match="contains no store"):
            kv.get("key", timeout=2)
        assert not store.exists()
        moved.rename(store)
        assert kv.get("key") == b"value"


def test_a_lazy_asyncio_client_waits_for_the_store_to_exist(store: Path) -> None:
    async def scenario() -> None:
        async with shardkv.aio.connect(store, lazy=True, timeout=TIMEOUT) as kv:
            with pytest.raises(shardkv.InvalidArgument, match="contains no store"):
                await kv.get("key")
            async with shardkv.aio.open(store, shared=True) as first:
                await first.put("key", "value")
                assert await kv.get("key") == b"value"

    run(scenario())


def test_commands_work_on_a_directory(store: Path, tmp_path: Path) -> None:
    with share(store) as kv, closing(ForkServer(tmp_path)) as commands:

        def cli(*words, status: int = 0) -> str:
            ended = commands.run(*map(str, words), SHARDKV_ENDPOINTS=str(store))
            assert ended.status == status, ended
            return ended.err if status else ended.out.decode()

        version = kv.put("app/key", "value")
        kv.put("session", "value", ttl=1000)
        assert cli("get", "app/key") == cli("get", "app/key", "--endpoints", store) == "value"
        assert cli("list", "app/") == "app/key\n"
        cli("export", "app/", tmp_path / "rows.jsonl", "--format", "jsonl")
        assert "app/key" in (tmp_path / "rows.jsonl").read_text()
        assert "needs a cluster" in cli("user", "list", status=2)
        assert "contains no store" in cli("get", "a", "--endpoints", tmp_path / "typo", status=2)
        assert "no TLS files" in cli("get", "a", "--token-file", "web.token", status=2)
        with shardkv.open(other := tmp_path / "other"):  # Status 1 would mean "no such key".
            assert "shared=True" in cli("get", "a", "--endpoints", other, status=5)
        shutil.rmtree(other / "data")
        cli("get", "a", "--endpoints", other, status=4)
        assert json.loads(cli("backup", tmp_path / "backup", "--json"))["keys"] == 2
        said = commands.run("restore", f"{tmp_path}/backup", "--data", f"{tmp_path}/restored").err
        assert said.endswith(f"shardkv.open('{tmp_path}/restored/embedded')\n")

    with share(tmp_path / "restored/embedded") as restored:
        assert restored.get_row("app/key") == (b"value", version)
        assert 0 < restored.remaining("session") <= 1000
        assert restored.put("app/key", "new") > version


UPGRADE = """
import os, pathlib, signal, shardkv
from shardkv.datadir.shared_files import NodeInfo

store = pathlib.Path("store")
with shardkv.open(store, shared=True, timeout=60) as kv:
    old = NodeInfo.read(store)
    pathlib.Path("shardkv/common/version.py").write_text('__version__ = "99.0.0"')
    assert kv.add("n", 1) == 1
    if NodeInfo.read(store) == old:
        os.kill(old.pid, signal.SIGTERM)
    count = 1
    while NodeInfo.read(store) == old:
        count += 1
        assert kv.add("n", 1) == count
    print(NodeInfo.read(store).version)
"""


def test_clients_keep_working_through_an_upgrade(store: Path) -> None:
    for package in ("raft", "labrpc", "shardctrler", "shardkv"):
        shutil.copytree(ROOT / package, store.parent / package)

    assert python("-c", UPGRADE, cwd=store.parent, PYTHONPATH=str(store.parent)) == "99.0.0\n"


def test_a_node_exits_instead_of_importing_code_of_another_version(tmp_path: Path) -> None:
    program = """if True:
        import os, sys
        from shardkv.process import shared_node
        shared_node.version.__file__ = "version.py"
        sys.meta_path.insert(0, shared_node._UpgradeGuard())
        import colorsys
        print("before", flush=True)
        os.utime("version.py", (0, 0))
        import wave
        print("after")
    """
    (tmp_path / "version.py").touch()

    assert python("-c", program, cwd=tmp_path) == "before\n"


AS_STRANGER = """
import os, socket, sys, shardkv

shardkv.connect(sys.argv[1]).close()  # The other user may be unable to read the installation.
os.setgroups([])
os.setgid(54322)
os.setuid(54322)
try:
    shardkv.connect(sys.argv[1])
except shardkv.DataUnusable as error:
    print(error)
with socket.socket(socket.AF_UNIX) as probe:
    print(os.strerror(probe.connect_ex(sys.argv[2])))
"""


@pytest.mark.skipif(os.geteuid() != 0, reason="needs root to act as other users")
def test_root_leaves_the_store_to_its_owner_and_other_users_are_refused() -> None:
    with tempfile.TemporaryDirectory(dir="/tmp") as name, without_leftovers(store := Path(name)):
        store.chmod(0o755)
        os.chown(store, 54321, 54321)
        with share(store) as kv:
            kv.put("key", "x" * 500_000, ttl=1000)
            assert kv.count("") == 1
            socket = store / DIRECTORY / SOCKET

            report = python("-c", AS_STRANGER, name, str(socket), cwd=ROOT)

            assert "belongs to the user with UID 54321" in report
            assert report.endswith("Permission denied\n")
            kill_node(store, signal.SIGTERM)
        assert {file.lstat().st_uid for file in store.rglob("*")} == {54321}


SIMULATED_TEST = """
import shardkv

kv = shardkv.open("store", shared=True)

def test_app(shardkv_sim):
    assert kv.add("n", 1) == 1
    assert shardkv.open("store", shared=True).add("n", 1) == 2
    assert shardkv_sim.kv.get("n") == b"2"
"""


def test_a_simulated_test_leaves_the_real_store_alone(store: Path) -> None:
    (store.parent / "test_app.py").write_text(SIMULATED_TEST)
    pytest_with_plugin = ("-m", "pytest", "-p", "pytest_shardkv", "--shardkv-seeds=2")

    python(*pytest_with_plugin, cwd=store.parent, PYTEST_DISABLE_PLUGIN_AUTOLOAD="1")

    assert not store.exists()

"""Pytest hooks that prepare each test process, and schedule the test files across workers."""

import atexit
import gc
import importlib
import os
import signal
import sys
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import pytest

from labrpc.grpc import options as grpc_options
from labrpc.sim.loop import GC_THRESHOLDS
from labrpc.system.support import register_at_fork
from pytest_shardkv import NO_FAULTS
from tests.support import file_durations, hypothesis_profile, long_tests, strict
from tests.support.partial_results import check_commands_in_process
from tests.support.platforms import adapt_test_process
from tests.support.progress import install_progress

if TYPE_CHECKING:
    from xdist.scheduler import LoadFileScheduling
    from xdist.workermanage import WorkerController

ROOT = Path(__file__).parents[1]
SLOW = ("tests/simulation/", "tests/labs/")
"""Directories with slow files. They run first, which leaves short files to balance the end."""
REAL = ("tests/processes/", "tests/shardkv/http/test_real_node.py")
"""The tests of real processes."""
REAL_WORKERS = ("gw0", "gw1")
NICE = 3
"""The niceness of every other worker, so that it does not make real processes time out."""
LIVE_BLOCKS = pytest.StashKey[int]()

REWRITTEN = """
    cluster_operations cross_group_model disk_faults documented_procedures figure_8
    migration_model paced_moves raft_hosts raft_scripts recipe_store replica_moves shard_moves
    simulated_backups tls_gateways transaction_model weaker_reads
""".split()  # noqa: SIM905
"""The support modules in which pytest shows the operands of a failed `assert`."""
pytest.register_assert_rewrite(*(f"tests.support.{name}" for name in REWRITTEN))


@pytest.fixture(scope="module", autouse=True)
def long_connect_timeout(request: pytest.FixtureRequest) -> Iterator[None]:
    """Let a connection within this process survive a stall, which gRPC times with its own clock."""
    with pytest.MonkeyPatch.context() as patch:
        if request.node.nodeid.startswith(
            ("tests/labrpc/", "tests/shardkv/", "tests/conformance/")
        ):
            options = dict(grpc_options.CLIENT) | {"grpc.min_reconnect_backoff_ms": 5000}
            patch.setattr(grpc_options, "CLIENT", tuple(options.items()))
        yield


@pytest.fixture(scope="module", autouse=True)
def private_user_configuration(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    """Keep logins and the records of restores out of the home directory."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("XDG_CONFIG_HOME", str(tmp_path_factory.mktemp("config")))
        yield


@pytest.fixture(scope="module", autouse=True)
def partial_results_fail() -> Iterator[None]:
    """Fail a test whose command exits with status 0 after it has skipped or guessed data."""
    with pytest.MonkeyPatch.context() as patch:
        check_commands_in_process(patch)
        yield


@pytest.fixture(scope="module", autouse=True)
def collect_old_garbage(pytestconfig: pytest.Config) -> None:
    """Run a full garbage collection before a file if the heap has grown by a fifth.

    Every simulation resets the collector's counters, so Python never starts one. The dead tasks of
    earlier tests would slow down `asyncio.all_tasks` and every scan of the heap.
    """
    blocks = sys.getallocatedblocks()
    if blocks > 1.2 * pytestconfig.stash.setdefault(LIVE_BLOCKS, blocks):
        gc.collect()
        pytestconfig.stash[LIVE_BLOCKS] = sys.getallocatedblocks()


def pytest_addoption(pluginmanager: pytest.PytestPluginManager) -> None:
    pluginmanager.register(strict)
    pluginmanager.register(file_durations)
    pluginmanager.register(hypothesis_profile)
    pluginmanager.register(long_tests)


@pytest.hookimpl(trylast=True)  # The terminal reporter must exist first.
def pytest_configure(config: pytest.Config) -> None:
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:  # A shell does this to background jobs.
        signal.signal(signal.SIGINT, signal.default_int_handler)
    # Many containers disable the bytecode cache. Every node and command that a test starts would
    # then compile all sources again, which doubles its start-up time.
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
    sys.dont_write_bytecode = False
    # The imported modules and collected tests are millions of objects that live as long as the run.
    # With Python's default thresholds, the garbage collector would scan them again and again.
    gc.set_threshold(*GC_THRESHOLDS)
    atexit.register(gc.freeze)  # pytest has already collected garbage by then
    # Earlier tests leave gRPC servers behind as garbage. Freeing one waits for gRPC's threads, so a
    # forked child, which lacks them, would hang in its first full collection.
    register_at_fork(after_in_child=gc.freeze)
    worker = getattr(config, "workerinput", {}).get("workerid", "")
    if worker and worker not in REAL_WORKERS:
        os.nice(NICE)
    adapt_test_process()
    install_progress(config)


def pytest_ignore_collect(collection_path: Path, config: pytest.Config) -> bool | None:
    """Spare `make test` the import of the files that are `long` as a whole."""
    if config.getoption("markexpr") != "not long" or not collection_path.match("test_*.py"):
        return None
    source = collection_path.read_text(encoding="utf-8")
    return True if long_tests.LONG_MODULE.search(source) else None


@pytest.hookimpl(tryfirst=True)
def pytest_collection(session: pytest.Session) -> None:
    """Let each worker compile a different share of the test files first.

    Every worker imports all files, and reuses the bytecode that the others have cached. Without
    this, every worker would compile every file in a new checkout.
    """
    config = session.config
    if "workerinput" not in vars(config):
        return
    files = sorted(file for tests in config.args for file in Path(tests).rglob("test_*.py"))
    files = [file for file in files if not pytest_ignore_collect(file.absolute(), config)]
    share = int(config.workerinput["workerid"][2:])
    for file in files[share :: config.workerinput["workercount"]]:
        with suppress(Exception, pytest.skip.Exception):  # Collection reports the error again.
            importlib.import_module(".".join(file.with_suffix("").parts))


@pytest.hookimpl(tryfirst=True)  # The markers must be set before `-m` selects tests.
def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    for item in items:
        if item.nodeid.startswith(REAL):
            item.add_marker("retryable")


@pytest.hookimpl(tryfirst=True)  # A worker must not have sent the report yet.
def pytest_runtest_logreport(report: pytest.TestReport) -> None:
    """Drop the notice that `shardkv_sim` injected no fault. Most tests of the fixture need none."""
    if NO_FAULTS in report.user_properties:
        report.user_properties.remove(NO_FAULTS)


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: object) -> "LoadFileScheduling | None":
    """Assign real-process test files to the first worker, and all other files to the rest.

    A worker that runs out of its own files takes any that remain, but at most two workers run real
    processes. Such a test starts three to six processes and then mostly waits. Two of them at once
    overload two cores while they start, and leave both idle later. Pairing one with a CPU-bound
    test gives each a core.
    """
    if config.getoption("dist") != "loadfile":
        return None
    from xdist.scheduler import LoadFileScheduling

    class Lanes(LoadFileScheduling):
        def _assign_work_unit(self, node: "WorkerController") -> None:
            first = node is self.nodes[0]
            own = [file for file in self.workqueue if file.startswith(REAL) == first]
            slow = [file for file in own if file.startswith(SLOW)]
            for file in (slow or own)[:1]:
                self.workqueue.move_to_end(file, last=False)
            super()._assign_work_unit(node)

        def _reschedule(self, node: "WorkerController") -> None:
            may_take_any = node.gateway.id in REAL_WORKERS
            if may_take_any or any(not file.startswith(REAL) for file in self.workqueue):
                super()._reschedule(node)
            elif not node.shutting_down:
                node.shutdown()

    return Lanes(config, log)

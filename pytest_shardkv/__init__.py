"""The pytest plugin, with the `shardkv_store`, `shardkv_cluster` and `shardkv_sim` fixtures.

pytest imports this module in every test run of an environment that has shardkv installed. It is
therefore outside the `shardkv` package, and imports that package only when a fixture is used. It
must also work on Windows, where only the client is supported.
"""

from __future__ import annotations

import dis
import inspect
import os
import sys
import sysconfig
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from importlib import import_module
from pathlib import Path
from traceback import walk_stack
from types import FrameType
from typing import TYPE_CHECKING

import pytest

if TYPE_CHECKING:
    from shardkv import Store
    from shardkv.testing import LocalCluster
    from simulator.applications.simulation import Simulation

_PACKAGES = ("labrpc", "raft", "shardctrler", "shardkv", "simulator")
_FIXTURES = ("shardkv_store", "shardkv_sim", "shardkv_cluster")
"""In the order of their setup. The last one that a test uses decides `SHARDKV_ENDPOINTS`."""
_NO_ENDPOINTS = "/dev/null/shardkv_store-has-no-endpoints"
"""A directory that cannot exist, so that a child process fails at once too."""
_MARKER = "shardkv_sim(seeds=100, cluster=False, timeout=600)"
NO_FAULTS = (
    "shardkv_sim injected no fault",
    "pass the code to shardkv_sim.run, and do not use shardkv_sim.kv in it",
)
"""A user property of such a test. Serializing a report may turn it into a list."""
_is_preparing = False


def is_preparing_tests() -> bool:
    """Return whether `shardkv.connect`, which calls this, should connect at the first call.

    That is so in a module that pytest imports while it collects tests or sets up a simulated one,
    so that an application needs no cluster. A caller in a `try` or `with` block may be probing for
    a cluster, to skip its tests, so it connects at once.
    """
    if not _is_preparing:
        return False
    libraries = tuple(sysconfig.get_path(name) for name in ("stdlib", "purelib", "platlib"))
    is_import = False
    for frame, _ in walk_stack(sys._getframe(1)):
        package = frame.f_globals.get("__name__", "").partition(".")[0]
        if package == "_pytest":
            break
        if package != "shardkv" and not frame.f_code.co_filename.startswith(
            (*libraries, "<frozen")
        ):
            if _is_in_try_or_with(frame):
                return False
            is_import = is_import or frame.f_code.co_name == "<module>"
    return is_import


def _is_in_try_or_with(frame: FrameType) -> bool:
    """Follow the handlers that an exception would reach, and look for one of such a statement.

    The compiler adds handlers of its own to comprehensions and generators. Only those of `try` and
    `with` begin with `PUSH_EXC_INFO`.
    """
    entries = vars(dis.Bytecode(frame.f_code))["exception_entries"]
    offset = frame.f_lasti
    while entry := next((one for one in entries if one.start <= offset < one.end), None):
        entries.remove(entry)
        offset = entry.target
        if dis.opname[frame.f_code.co_code[offset]] == "PUSH_EXC_INFO":
            return True
    return False


def _set_preparing(is_preparing: bool) -> None:
    global _is_preparing
    _is_preparing = is_preparing


def pytest_collection_finish() -> None:
    _set_preparing(False)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    _set_preparing("shardkv_sim" in getattr(item, "fixturenames", ()))
    if isinstance(item, pytest.Function) and any(name in item.fixturenames for name in _FIXTURES):
        _start_guards_first(item)


def _start_guards_first(item: pytest.Function) -> None:
    """Move our fixtures before the other function-scoped ones, which might call a real store."""

    def position(name: str) -> int:
        definitions = item._fixtureinfo.name2fixturedefs.get(name)
        if definitions and definitions[-1].scope != "function":
            return -1
        return _FIXTURES.index(name) if name in _FIXTURES else len(_FIXTURES)

    item.fixturenames.sort(key=position)


def pytest_runtest_logreport() -> None:
    _set_preparing(False)


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    for report in terminalreporter.stats.get("passed", ()):
        if NO_FAULTS in report.user_properties or [*NO_FAULTS] in report.user_properties:
            terminalreporter.write_line(f"{report.nodeid}: {'; '.join(NO_FAULTS)}", yellow=True)


def pytest_addoption(parser: pytest.Parser) -> None:
    add = parser.getgroup("shardkv").addoption
    add("--shardkv-seed", type=int, metavar="N", help="replay seed N of shardkv_sim tests")
    add("--shardkv-seeds", type=int, metavar="N", help="run shardkv_sim tests with N seeds")


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line("markers", f"{_MARKER}: options for the shardkv_sim fixture")
    if (count := config.option.shardkv_seeds) is not None and count < 1:
        raise pytest.UsageError(f"--shardkv-seeds must be at least 1, got {count}")


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    """Keep pytest from rewriting the assertions in shardkv's own packages.

    pytest marks every package in a plugin's distribution for rewriting, which bypasses the bytecode
    that pip compiled. That adds seconds to each run in a new or read-only environment. There is no
    public way to remove a mark, so if pytest renames this attribute, runs only become slower.

    The marker in each package's docstring covers only that module. It prevents pytest's warning
    about a package that was imported before pytest started.
    """
    _set_preparing(True)
    marked: set[str] = getattr(early_config.pluginmanager.rewrite_hook, "_must_rewrite", set())
    marked -= {name for name in marked if name.partition(".")[0] in _PACKAGES}


@pytest.fixture
def shardkv_store(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Store]:
    """An empty in-memory shardkv store, which is discarded after the test.

    During the test, a client of a real store raises `Closed`, and so does `shardkv.connect()`.
    """
    _require_server("shardkv_store")
    import shardkv

    with _guarded(tmp_path_factory, _NO_ENDPOINTS), shardkv.open(":memory:") as store:
        yield store


@pytest.fixture
def shardkv_cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[LocalCluster]:
    """A new shardkv cluster of three node processes, with `connect()` and `kill_leader()`.

    During the test, `shardkv.connect()` reaches this cluster, and a client of a real store raises
    `Closed`.
    """
    _require_server("shardkv_cluster")
    from shardkv.testing import LocalCluster

    directory = tmp_path_factory.mktemp("shardkv")
    with LocalCluster(directory) as cluster, _guarded(tmp_path_factory, cluster.endpoints):
        yield cluster


@pytest.fixture
def shardkv_sim(request: pytest.FixtureRequest) -> Iterator[Simulation]:
    """A simulated shardkv cluster, which runs the test once per seed, with different faults.

    `run(function)` and `start(function)` run application code under faults, `kv` is a client for
    setup and assertions, and `eventually(check)` retries an assertion in simulated time.
    """
    _require_server("shardkv_sim")
    found = import_module("simulator").__file__ or ""
    if not Path(found).with_name("applications").joinpath("simulation.py").is_file():
        pytest.fail(f"{found} hides shardkv's `simulator` package; rename it", pytrace=False)
    from pytest_shardkv.simulation import for_each_seed
    from simulator.applications.patches import patched
    from simulator.applications.simulation import Simulation

    markers = list(request.node.iter_markers("shardkv_sim"))
    options = {name: value for marker in reversed(markers) for name, value in marker.kwargs.items()}
    seeds = options.pop("seeds", 100)
    is_valid = isinstance(seeds, int) and seeds > 0 and options.keys() <= {"cluster", "timeout"}
    if not is_valid or any(marker.args for marker in markers):
        pytest.fail(f"invalid marker; the options are {_MARKER}", pytrace=False)
    if inspect.iscoroutinefunction(request.function):
        pytest.fail("the test must not be async; pass async functions to run", pytrace=False)
    simulation = Simulation(**options)
    with pytest.MonkeyPatch.context() as monkeypatch, patched():
        _use_endpoints(monkeypatch, "simulated.invalid:7400")
        monkeypatch.setattr(request.node, "obj", for_each_seed(request.node, simulation, seeds))
        yield simulation


@contextmanager
def _guarded(tmp_path_factory: pytest.TempPathFactory, endpoints: str) -> Iterator[None]:
    """Name `endpoints` in the environment, and keep all clients to the stores that tests made."""
    from shardkv import Closed
    from shardkv.client import simulation_hooks
    from shardkv.testing import open_endpoints

    temporary = f"{tmp_path_factory.getbasetemp()}{os.sep}"

    def check(addresses: Sequence[str]) -> None:
        for address in addresses:
            if address not in open_endpoints and not address.startswith(temporary):
                raise Closed(
                    f"refused to use {address}: with shardkv_store or shardkv_cluster, a client "
                    "may reach only a LocalCluster or a store in tmp_path, so that the test cannot "
                    "change real data. Pass the fixture's client to your application, or use "
                    "shardkv_cluster and call shardkv.connect() without endpoints inside the test"
                )

    with pytest.MonkeyPatch.context() as monkeypatch:
        _use_endpoints(monkeypatch, endpoints)
        monkeypatch.setattr(simulation_hooks, "check_endpoints", check)
        yield


def _use_endpoints(monkeypatch: pytest.MonkeyPatch, endpoints: str) -> None:
    from shardkv.settings.env import PREFIX, variable

    for name in [name for name in os.environ if name.startswith(PREFIX)]:
        monkeypatch.delenv(name)
    monkeypatch.setenv(variable("endpoints"), endpoints)


def _require_server(fixture: str) -> None:
    try:
        import_module("shardkv.node")
    except ModuleNotFoundError as error:  # Its message says what to install.
        raise pytest.fail.Exception(f"{fixture} needs the server: {error}", pytrace=False) from None

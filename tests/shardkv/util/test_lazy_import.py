"""Tests that the package's lazy imports behave like eager ones."""

import ast
import gc
import importlib
import subprocess
import sys
from pathlib import Path

import pytest

import shardkv
from shardkv.util.lazy_import import importing_many


def output_of(program: str, *arguments: str) -> str:
    """Run a program in a fresh interpreter, which must succeed and print no error."""
    done = subprocess.run(
        [sys.executable, "-c", program, *arguments], capture_output=True, text=True, timeout=60
    )
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


def test_importing_the_package_loads_no_client() -> None:
    modules = set(output_of("import shardkv, sys; print(*sys.modules)").split())

    assert {name for name in modules if name.startswith("shardkv.")} == {
        "shardkv.util",
        "shardkv.util.import_check",
        "shardkv.util.lazy_import",
        "shardkv.common",
        "shardkv.common.version",
    }
    modules -= set(output_of("import sys; print(*sys.modules)").split())
    assert not modules & {"asyncio", "msgpack", "logging", "pathlib", "re", "typing"}


def test_the_list_of_commands_loads_no_client() -> None:
    program = "import sys; from shardkv.cli.main import run; run(['--help']); print(*sys.modules)"

    modules = set(output_of(program).splitlines()[-1].split())

    assert "click" in modules
    assert not modules & {"asyncio", "ruamel", "rich", "shardkv.client", "shardkv.settings.table"}


def test_type_checkers_see_the_objects_that_programs_get() -> None:
    source = ast.parse(Path(shardkv.__file__).read_text())
    block = next(node for node in source.body if isinstance(node, ast.If))
    static = {
        alias.asname or alias.name: getattr(importlib.import_module(str(node.module)), alias.name)
        for node in block.body
        if isinstance(node, ast.ImportFrom)
        for alias in node.names
    }

    assert {*static, "__version__"} == set(shardkv.__all__) == set(dir(shardkv))
    assert static == {name: getattr(shardkv, name) for name in static}


@pytest.mark.long
def test_submodules_are_attributes_after_a_bare_import() -> None:
    program = """
import pickle, shardkv
assert shardkv.errors.Closed is shardkv.Closed
assert type(pickle.loads(pickle.dumps(shardkv.Closed()))) is shardkv.Closed
print(shardkv.aio.Store.__name__, shardkv.aio.connect.__name__)
"""

    assert output_of(program) == "Store connect\n"


@pytest.mark.parametrize("name", ["Connect", "__main__", "Put Row", ""])
def test_an_unknown_name_is_an_attribute_error(name: str) -> None:
    with pytest.raises(AttributeError, match=f"module 'shardkv' has no attribute '{name}'"):
        shardkv.__getattr__(name)


@pytest.mark.long
def test_threads_may_load_different_names_at_once() -> None:
    program = """
import sys, threading, shardkv
sys.setswitchinterval(1e-5)
start = threading.Barrier(len(shardkv.__all__))
def load(name):
    start.wait()
    getattr(shardkv, name)
for name in shardkv.__all__:
    threading.Thread(target=load, args=[name]).start()
"""

    assert output_of(program) == ""


FORK_DURING_IMPORT = """
import os, signal, sys, threading, warnings
first, pause_at = sys.argv[1:]
__import__(first)
import shardkv
shardkv.util.lazy_import.FORK_WAIT_SECONDS_MAX = 3600
warnings.simplefilter("ignore", DeprecationWarning)  # Python 3.12 warns of forks with threads.
importing, forking = threading.Event(), threading.Event()

def pause(event, arguments):
    if event == "exec" and getattr(arguments[0], "co_filename", "").endswith(pause_at):
        importing.set()
        forking.wait()

sys.addaudithook(pause)
os.register_at_fork(before=forking.set)
threading.Thread(target=lambda: shardkv.connect).start()
importing.wait()
if (child := os.fork()) == 0:
    signal.alarm(10)
    shardkv.connect
    os._exit(0)
print(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("imported_first", "pause_at"),
    [("logging", "/loop_thread.py"), ("shardkv", "/loop_thread.py"), ("shardkv", "/sync.py")],
    ids=["logging first", "logging before the fork", "logging during the fork"],
)
def test_a_child_can_use_a_name_that_another_thread_was_loading_at_the_fork(
    imported_first: str, pause_at: str
) -> None:
    assert output_of(FORK_DURING_IMPORT, imported_first, pause_at) == "0\n"


@pytest.mark.long
@pytest.mark.parametrize("freezes", [False, True])
def test_imported_objects_skip_the_young_generations_unless_some_are_frozen(freezes: bool) -> None:
    program = f"""
import gc, shardkv
if {freezes}:
    gc.freeze()
gc.disable()
shardkv.connect
print(len(gc.get_objects(0)) > 10_000, gc.get_freeze_count() > 0)
"""

    assert output_of(program) == f"{freezes} {freezes}\n"


@pytest.mark.parametrize("is_enabled", [True, False])
def test_importing_pauses_the_garbage_collector_and_restores_its_state(is_enabled: bool) -> None:
    was_enabled = gc.isenabled()
    (gc.enable if is_enabled else gc.disable)()
    try:
        with pytest.raises(ImportError), importing_many():
            assert not gc.isenabled()
            importlib.import_module("shardkv.no_such_module")
        assert gc.isenabled() == is_enabled
    finally:
        (gc.enable if was_enabled else gc.disable)()

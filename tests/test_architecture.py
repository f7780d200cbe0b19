"""Tests that enforce the package layering by reading the sources, without importing them.

`test_a_breach_is_found` verifies each check by giving it a source file that violates the rule.
"""

import ast
import subprocess
import sys
from collections.abc import Iterable, Iterator, Mapping
from fnmatch import fnmatch
from functools import cache
from graphlib import CycleError, TopologicalSorter
from pathlib import Path
from typing import Final

import pytest

ROOT: Final = Path(__file__).parents[1]

MAY_IMPORT: Final[Mapping[str, frozenset[str]]] = {
    "raft": frozenset(),
    "labrpc": frozenset(),
    "shardctrler": frozenset({"raft", "labrpc"}),
    "shardkv": frozenset({"raft", "labrpc", "shardctrler"}),
    "simulator": frozenset({"raft", "labrpc", "shardctrler", "shardkv"}),
    "labs": frozenset({"raft", "labrpc", "shardctrler", "shardkv", "simulator"}),
}
"""Data flows one way: raft and labrpc (strangers) -> shardctrler -> shardkv -> simulator -> labs.
"""

ONLY_IN: Final[Mapping[str, tuple[str, ...]]] = {
    "plyvel": ("raft/disk/leveldb*.py",),
    "grpc": ("labrpc/grpc/*",),
    "grpc_health": ("labrpc/grpc/*",),
    "grpc_reflection": ("labrpc/grpc/*",),
    "grpc_tools": ("labrpc/grpc/*",),
    "google": ("labrpc/grpc/*",),
    "click": ("shardkv/cli/*",),
    "rich": ("shardkv/cli/*", "labs/cli/*"),
    "ruamel": ("shardkv/settings/yaml_file.py", "shardkv/datadir/cluster_file.py"),
    "opentelemetry": (
        "shardkv/node/tracing.py",
        "shardkv/client/engine/tracing.py",
        "shardkv/process/span_export.py",
        "shardkv/aio.py",
        "shardkv/sync.py",
    ),
    "httptools": ("shardkv/http/server.py",),
    "lupa": ("shardkv/redis/commands/lua.py",),
    "fsspec": ("shardkv/filesystem.py",),
    "prometheus_client": ("shardkv/http/metrics.py", "shardkv/process/gateway.py"),
    "uvloop": ("shardkv/process/run.py",),
    "socket": ("labrpc/grpc/*", "shardkv/*"),
    "threading": ("raft/disk/*", "labrpc/grpc/*", "shardkv/*", "labs/*"),
    "subprocess": (
        "shardkv/process/up.py",
        "shardkv/testing.py",
        "shardkv/process/machine.py",
        "shardkv/cli/demo.py",
        "shardkv/cli/supervisor.py",
        "labrpc/grpc/generate.py",
        "simulator/cli.py",
        "labs/*",
    ),
}
"""A library that only one room knows can be exchanged there."""

NOWHERE: Final = frozenset({"pickle", "marshal", "shelve", "dill"})
"""Nothing is ever unpickled: bytes from a peer or a disk must not be able to run."""

EDGE: Final = (
    "raft/disk/*",
    "labrpc/clock.py",
    "labrpc/grpc/*",
    "shardkv/aio.py",
    "shardkv/sync.py",
    "shardkv/testing.py",
    "shardkv/settings/*",
    "shardkv/datadir/*",
    "shardkv/filesystem.py",
    "shardkv/util/lazy_import.py",
    "shardkv/util/output_files.py",
    "shardkv/util/portable.py",
    "shardkv/process/*",
    "shardkv/cli/*",
    "shardkv/admin/cluster_init.py",
    "shardkv/backup/files.py",
    "shardkv/backup/replication.py",
    "shardkv/backup/restore.py",
    "shardkv/client/calling_thread.py",
    "shardkv/client/discovery.py",
    "shardkv/client/import_export.py",
    "shardkv/client/loop_thread.py",
    "shardkv/client/engine/tracing.py",
    "shardkv/client/wall_clock.py",
    "shardkv/http/server.py",
    "shardkv/redis/gateway.py",
    "shardkv/redis/listener.py",
    "shardkv/redis/script_lookahead.py",
    "shardkv/redis/script_process.py",
    "shardkv/node/embedded.py",
    "shardkv/node/open_files.py",
    "simulator/cli.py",
    "labs/__main__.py",
    "labs/cli/*",
    "labs/mapreduce/*",
)
"""Where the world is touched. All else is the simulated path: time and chance are handed in there,
so that a seed repeats a run byte for byte."""

FORBIDDEN_CALLS: Final = frozenset(
    {
        *(f"time.{name}" for name in ("time", "time_ns", "monotonic", "monotonic_ns", "sleep")),
        *(f"time.{name}" for name in ("perf_counter", "perf_counter_ns")),
        *("datetime.datetime.now", "datetime.datetime.utcnow", "datetime.date.today"),
        *("os.urandom", "os.getpid", "uuid.uuid1", "uuid.uuid4", "random.SystemRandom"),
        *(f"asyncio.{name}" for name in ("wait", "as_completed", "TaskGroup", "to_thread")),
        *("weakref.WeakSet", "threading.Thread"),
    }
)
FORBIDDEN_MODULES_ON_SIMULATED_PATH: Final = frozenset({"secrets", "uuid"})
FORBIDDEN_BUILTINS: Final = frozenset({"eval", "exec", "id", "hash", "print", "input"})


FLOORS: Final = (
    ("errors", "types", "limits", "routing", "util"),  # and the other single modules
    ("protocol", "settings"),
    ("access", "diagnosis", "interchange"),
    ("client", "statemachine"),
    ("datadir", "server"),
    ("admin", "migration"),
    ("backup", "healing", "hinted_handoff", "recovery", "verify"),
    ("node",),
    ("http", "redis", "face"),  # what users import: `shardkv`, `shardkv.aio`, `shardkv.sync`
    ("process",),
    ("cli",),
)
"""The rooms of `shardkv/`. Each may import from the floors below its own, and nothing else."""
NO_CLIENT_S: Final = (
    "shardkv/node/",
    "labrpc/grpc/server.py",
    "shardkv/settings/yaml_file.py",
    "shardkv/datadir/cluster_file.py",
)
"""What the client's modules import only to run a store, to open a port, or to read settings."""
FUNCTION_LINES_MAX: Final = 70
"""Without the docstring: what a reader keeps in mind at once is a function. Classes have no limit:
one that is cut into storeys to keep it has to be put together again by each reader."""
LONG: Final = frozenset({"kv_service"})
"""Functions from before the limit. The list only gets shorter."""
FACES: Final = {"__main__": "cli", "testing": "process"} | dict.fromkeys(
    ("__init__", "aio", "client_environment", "filesystem", "public_api", "sync", "tls"), "face"
)


def sources(*packages: str) -> list[str]:
    """Every Python file of these packages, as paths from the root, in order."""
    return sorted(
        path.relative_to(ROOT).as_posix()
        for package in packages
        for path in (ROOT / package).rglob("*.py")
        if not path.name.endswith(("_pb2.py", "_pb2_grpc.py"))
    )


OURS: Final = tuple(sources(*MAY_IMPORT))


def matches(path: str, patterns: Iterable[str]) -> bool:
    return any(fnmatch(path, pattern) for pattern in patterns)


@cache
def nodes(source: str) -> tuple[ast.AST, ...]:
    """Everything in a source, parsed once for all checks."""
    return tuple(ast.walk(ast.parse(source)))


@pytest.fixture(scope="module", autouse=True)
def free_syntax_trees() -> Iterator[None]:
    """They have a million nodes, which would slow down every later garbage collection."""
    yield
    nodes.cache_clear()


@cache
def imports(source: str, path: str) -> tuple[tuple[str, int], ...]:
    """Full names of the modules a source imports, wherever it does (lazily too), with the line."""
    package = path.removesuffix(".py").split("/")[:-1]
    found: list[tuple[str, int]] = []
    for node in nodes(source):
        if isinstance(node, ast.Import):
            found += [(alias.name, node.lineno) for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            base = package[: len(package) - node.level + 1] if node.level else []
            name = ".".join([*base, node.module] if node.module else base)
            found.append((name, node.lineno))
            found += [(f"{name}.{alias.name}", node.lineno) for alias in node.names]
    return tuple(found)


def wall_breaches(source: str, path: str) -> list[str]:
    """Imports that run against the one way, or of a library that is another room's."""
    own = path.split("/")[0]
    found = []
    for name, line in imports(source, path):
        top = name.split(".")[0]
        if top in NOWHERE or top == "tests":
            found.append(f"{path}:{line} imports {top}")
        if top in MAY_IMPORT and top != own and top not in MAY_IMPORT[own]:
            found.append(f"{path}:{line} {own} imports {name}")
        if top in ONLY_IN and not matches(path, ONLY_IN[top]):
            found.append(f"{path}:{line} imports {top}, which belongs to {ONLY_IN[top]}")
    return found


def floor(path: str) -> tuple[int, str]:
    """On which floor a file of `shardkv/` lies, and in which room."""
    parts = path.removesuffix(".py").split("/")
    room = FACES.get(parts[1], parts[1])
    found = [at for at, rooms in enumerate(FLOORS) if room in rooms]
    single = len(parts) == 2 and not found
    assert found or single, f"{path}: {room} has no floor"
    return (0, "") if single or found == [0] else (found[0], room)


def for_types(source: str) -> set[int]:
    """The lines that only the type checker reads."""
    return {
        line
        for node in nodes(source)
        if isinstance(node, ast.If) and dotted(node.test) == "TYPE_CHECKING"
        for line in range(node.lineno, (node.end_lineno or 0) + 1)
    }


def climbing(source: str, path: str) -> list[str]:
    """Imports within `shardkv/` that run upwards, or between two rooms of one floor."""
    here, room = floor(path)
    found = []
    ignored = for_types(source)
    for name, line in imports(source, path):
        file = f"{name.replace('.', '/')}.py"
        if name.startswith("shardkv.") and line not in ignored and (ROOT / file).exists():
            there, other = floor(file)
            if there > here or (there == here and other != room):
                found.append(f"{path}:{line} imports {name}")
    return found


def dotted(node: ast.expr) -> str:
    """`a.b.c` of an attribute chain, or "" when it is something else."""
    if isinstance(node, ast.Name):
        return node.id
    if isinstance(node, ast.Attribute):
        base = dotted(node.value)
        return f"{base}.{node.attr}" if base else ""
    return ""


def is_bare_set(node: ast.expr) -> bool:
    return isinstance(node, ast.Set | ast.SetComp) or (
        isinstance(node, ast.Call) and dotted(node.func) in {"set", "frozenset"}
    )


def chance_breaches(source: str, path: str) -> list[str]:
    """Time, chance or order that a seed would not repeat."""
    aliases: dict[str, str] = {}  # what a name of this module stands for
    for node in nodes(source):
        if isinstance(node, ast.Import):
            for alias in node.names:
                top = alias.name.split(".")[0]
                aliases[alias.asname or top] = alias.name if alias.asname else top
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            for alias in node.names:
                aliases[alias.asname or alias.name] = f"{node.module}.{alias.name}"
    found = []
    for node in nodes(source):
        if isinstance(node, ast.Name | ast.Attribute):
            head, _, rest = dotted(node).partition(".")
            name = aliases[head] + (f".{rest}" if rest else "") if head in aliases else ""
            draws_globally = name.startswith("random.") and name not in {"random.Random"}
            if name in FORBIDDEN_CALLS or (draws_globally and name.count(".") == 1):
                found.append(f"{path}:{node.lineno} {name}")
            if name.split(".")[0] in FORBIDDEN_MODULES_ON_SIMULATED_PATH and "." not in name:
                found.append(f"{path}:{node.lineno} {name}")
        if isinstance(node, ast.Call):
            called = dotted(node.func)
            head, _, rest = called.partition(".")
            dealiased = aliases.get(head, head) + (f".{rest}" if rest else "")
            if called in FORBIDDEN_BUILTINS:
                found.append(f"{path}:{node.lineno} {called}()")
            if dealiased == "random.Random" and not node.args:
                found.append(f"{path}:{node.lineno} Random() without a seed")
        if isinstance(node, ast.For | ast.comprehension) and is_bare_set(node.iter):
            found.append(f"{path}:{node.iter.lineno} iterates over a set")
    return found


@pytest.mark.slow
def test_imports_respect_package_layers() -> None:
    """And each library stays in its room."""
    found = [b for path in OURS for b in wall_breaches((ROOT / path).read_text(), path)]

    assert found == []


@pytest.mark.slow
def test_packages_import_only_from_lower_layers() -> None:
    """Within `shardkv/`, so that each room can be read without those above it."""
    rooms = [path for path in OURS if path.startswith("shardkv/")]

    assert [b for path in rooms for b in climbing((ROOT / path).read_text(), path)] == []


@pytest.mark.parametrize(
    ("names", "modules_max"), [("connect, open, aio, Put, FileInfo, ShardKVError", 108), ("*", 151)]
)
def test_a_client_loads_no_server(names: str, modules_max: int) -> None:
    """The usual names are cheap to load. All names add the recipes and TLS, but no server."""
    told = f"from shardkv import {names}; import sys; print(*sys.modules)"
    done = subprocess.run([sys.executable, "-c", told], cwd=ROOT, capture_output=True, check=True)
    modules = [
        name for name in done.stdout.decode().split() if name.partition(".")[0] in MAY_IMPORT
    ]

    rooms = {".".join(name.split(".")[:2]) for name in modules}
    assert "shardkv.client" in rooms
    assert not rooms & {"shardkv.statemachine", "shardkv.server", "shardkv.node", "raft.disk"}
    assert len(modules) <= modules_max, "`import shardkv` is to stay quick"


def reached(*files: str) -> set[str]:
    """These files and whatever they import in the end, lazily too, but for what a client never
    asks for."""
    found: set[str] = set()
    todo = list(files)
    while todo:
        path = todo.pop()
        if path in found or path.startswith(NO_CLIENT_S) or not (ROOT / path).is_file():
            continue
        found.add(path)
        source = (ROOT / path).read_text()
        names = sorted(run_time_imports(source, path))
        if path == "shardkv/__init__.py":  # It loads its type-checking imports on first use.
            names = [name for name, _ in imports(source, path)]
        todo += [f"{name.replace('.', '/')}.py" for name in names]
    return found


@pytest.mark.slow
def test_the_client_needs_nothing_of_the_server() -> None:
    """`client/` installs it alone, with three libraries."""
    files = reached("shardkv/__init__.py", "shardkv/tls.py")
    libraries = {
        name.partition(".")[0]
        for path in files
        for name, line in imports((ROOT / path).read_text(), path)
        if line not in for_types((ROOT / path).read_text())
    } - {*sys.stdlib_module_names, *MAY_IMPORT}
    rooms = {path.rpartition("/")[0] for path in files}

    assert libraries == {"grpc", "google", "msgpack", "opentelemetry"}  # the last if it is there
    assert not rooms & {"raft/disk", "shardkv/statemachine", "shardkv/server", "shardkv/http"}
    assert "shardkv/client" in rooms and "raft/core/raft.py" not in files


def gateway_breaches(source: str, path: str) -> list[str]:
    """Return a gateway module's imports that cross its boundary, including type-only imports."""
    allowed = {"access", "interchange", "protocol", "redis", "settings", ""}  # "" is layer 0.
    if path == "shardkv/redis/store_client.py":
        allowed.add("client")
    found = []
    for name, line in imports(source, path):
        stem = name.replace(".", "/")
        files = [file for file in (f"{stem}.py", f"{stem}/__init__.py") if file in OURS]
        if files and files[0].startswith("shardkv/") and floor(files[0])[1] not in allowed:
            found.append(f"{path}:{line} imports {name}")
    return found


def import_cycle(texts: Mapping[str, str]) -> list[str]:
    """Return a cycle among these sources, by path, or an empty list. Type-only imports count."""
    graph = {
        path: [f"{name.replace('.', '/')}.py" for name, _ in imports(source, path)]
        for path, source in texts.items()
    }
    try:
        TopologicalSorter(graph).prepare()
    except CycleError as error:
        return list(error.args[1])
    return []


def test_the_gateway_uses_the_client_through_one_module_and_has_no_import_cycle() -> None:
    texts = {path: (ROOT / path).read_text() for path in sources("shardkv/redis")}

    assert [b for path, source in texts.items() for b in gateway_breaches(source, path)] == []
    assert import_cycle(texts) == []


@pytest.mark.parametrize(
    ("module", "source"),
    [
        ("executor", "from shardkv.client.clerk import Clerk"),
        ("executor", "if TYPE_CHECKING:\n from ..client import clerk"),
        ("executor", "from shardkv import Clerk"),
        ("store_client", "def f():\n import shardkv.node.auth.logins"),
    ],
)
def test_an_import_across_the_gateway_boundary_is_found(module: str, source: str) -> None:
    assert gateway_breaches(source, f"shardkv/redis/{module}.py") != []


def test_a_cycle_through_a_type_only_import_is_found() -> None:
    texts = {"p/a.py": "from p import b", "p/b.py": "if TYPE_CHECKING:\n from p.a import A"}

    assert set(import_cycle(texts)) == set(texts)


def long_functions(source: str) -> set[str]:
    """Names of the functions that take more lines than one should."""
    return {
        node.name
        for node in nodes(source)
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        and (node.end_lineno or 0) - node.lineno + 1 - docstring_lines(node) > FUNCTION_LINES_MAX
    }


def docstring_lines(node: ast.FunctionDef | ast.AsyncFunctionDef) -> int:
    first = node.body[0]
    has_one = ast.get_docstring(node, clean=False) is not None
    return (first.end_lineno or 0) - first.lineno + 1 if has_one else 0


@pytest.mark.slow
def test_no_product_function_exceeds_the_length_limit() -> None:
    """In the product."""
    product = sources(*(package for package in MAY_IMPORT if package not in {"simulator", "labs"}))

    found = set[str]().union(*(long_functions((ROOT / path).read_text()) for path in product))

    assert found == LONG


def test_function_one_line_over_the_limit_is_detected() -> None:
    head = 'def f():\n    """Told in\n    two lines."""\n'
    body = "    a = 1\n" * (FUNCTION_LINES_MAX - 1)

    assert long_functions(head + body) == set()
    assert long_functions(f"{head}{body}    b = 1\n") == {"f"}


@pytest.mark.slow
def test_simulated_code_uses_injected_clock_and_rng() -> None:
    """On the simulated path: nothing that a seed would not repeat."""
    simulated = [path for path in OURS if not matches(path, EDGE)]
    found = [b for path in simulated for b in chance_breaches((ROOT / path).read_text(), path)]

    assert found == []


def run_time_imports(source: str, path: str) -> set[str]:
    """What a module loads, at once or later. What it only names for its types is no dependence."""
    unread = for_types(source)
    return {name for name, line in imports(source, path) if line not in unread}


@pytest.mark.slow
def test_there_are_no_import_cycles() -> None:
    """Each module can be loaded after those it imports."""
    modules = {
        path.removesuffix(".py").removesuffix("/__init__").replace("/", "."): path for path in OURS
    }
    graph = {
        module: sorted(
            run_time_imports((ROOT / path).read_text(), path) & (modules.keys() - {module})
        )
        for module, path in modules.items()
        if not path.endswith("__init__.py")  # re-exports
    }
    done: set[str] = set()

    def visit(module: str, trail: tuple[str, ...]) -> None:
        assert module not in trail, " -> ".join((*trail, module))
        if module not in done:
            for following in graph.get(module, ()):
                visit(following, (*trail, module))
            done.add(module)

    for module in graph:
        visit(module, ())


def test_type_checking_imports_are_not_runtime_imports() -> None:
    source = "if TYPE_CHECKING:\n    import raft.host\ndef f():\n    import raft.core\n"

    assert run_time_imports(source, "raft/types.py") == {"raft.core"}


@pytest.mark.slow
def test_only_the_configuration_reads_the_environment() -> None:
    """Nothing below `shardkv/settings/` does, but for a setting of gRPC that must be made before
    gRPC is imported; the labs' tests take a seed from it."""
    readers = [
        path
        for path in OURS
        for node in nodes((ROOT / path).read_text())
        if isinstance(node, ast.Attribute) and dotted(node) in {"os.environ", "os.getenv"}
    ]

    assert set(readers) <= {
        "shardkv/settings/env.py",
        "shardkv/process/startup.py",
        "labrpc/grpc/__init__.py",
        "labs/harness/edition.py",
    }


def test_every_package_is_typed_and_tests_have_no_init_files() -> None:
    assert [p for p in MAY_IMPORT if not (ROOT / p / "py.typed").exists()] == []
    assert list((ROOT / "tests").rglob("__init__.py")) == []


@pytest.mark.parametrize(
    ("path", "source"),
    [
        pytest.param("raft/core/raft.py", "import labrpc.errors", id="raft knows no transport"),
        pytest.param("labrpc/sim/loop.py", "from raft import types", id="labrpc knows no raft"),
        pytest.param(
            "shardkv/client/clerk.py", "def f():\n import labs.raft", id="a lazy import counts"
        ),
        pytest.param("raft/core/log.py", "import plyvel", id="plyvel outside its module"),
        pytest.param("shardkv/server/group.py", "import grpc.aio", id="grpc outside its room"),
        pytest.param("raft/core/codec.py", "from pickle import loads", id="unpickling"),
        pytest.param(
            "raft/core/raft.py", "from ...shardkv import types", id="a relative import counts"
        ),
    ],
)
def test_forbidden_package_import_is_detected(path: str, source: str) -> None:
    assert wall_breaches(source, path) != []


@pytest.mark.parametrize(
    ("path", "source"),
    [
        ("shardkv/client/clerk.py", "import shardkv.statemachine.store_machine"),
        ("shardkv/client/clerk.py", "from shardkv.server.service import Service"),
        ("shardkv/healing/healer.py", "def f():\n from shardkv.recovery import recover_group"),
        ("shardkv/limits.py", "from shardkv.settings import table"),
    ],
)
def test_import_from_a_higher_layer_is_detected(path: str, source: str) -> None:
    assert climbing(source, path) != []


@pytest.mark.parametrize(
    "source",
    [
        "import time\ntime.monotonic()",
        "from time import time as now\nnow()",
        "import random\nrandom.random()",
        "from random import choice\nchoice([1])",
        "import random\nrng = random.Random()",
        "import os\nos.urandom(16)",
        "import uuid\nuuid.uuid4()",
        "import asyncio as a\na.as_completed([])",
        "for x in {1, 2}: pass",
        "y = [x for x in set('ab')]",
        "eval('1')",
    ],
)
def test_use_of_real_time_or_global_randomness_is_detected(source: str) -> None:
    assert chance_breaches(source, "raft/core/raft.py") != []


def test_injected_clock_and_rng_are_allowed() -> None:
    source = (
        "import asyncio\nfrom random import Random\n"
        "async def f(rng: Random) -> float:\n"
        "    rng.random()\n    Random('7/disk')\n"
        "    for x in sorted({1, 2}): pass\n"
        "    return asyncio.get_running_loop().time()\n"
    )

    assert chance_breaches(source, "raft/core/raft.py") == []

"""Tests that enforce the package layering by reading the sources, without importing them.

Each check also has a test that gives it a source file that violates the rule.
"""

import ast
import re
import subprocess
import sys
from collections.abc import Iterable, Iterator, Mapping
from fnmatch import fnmatch
from functools import cache
from graphlib import CycleError, TopologicalSorter
from pathlib import Path
from typing import Final

import pytest

from tests.support.source_tree import LAYERS, MAY_IMPORT, sources

ROOT: Final = Path(__file__).parents[1]

ONLY_IN: Final[Mapping[str, tuple[str, ...]]] = {
    "plyvel": ("raft/disk/leveldb_binding.py",),
    "plyvel_next": ("raft/disk/leveldb_binding.py",),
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
    "httptools": ("shardkv/http/connection.py",),
    "lupa": ("shardkv/redis/commands/lua.py",),
    "fsspec": ("shardkv/filesystem.py", "shardkv/cluster/backup/history/remote.py"),
    "prometheus_client": ("shardkv/http/metrics.py", "shardkv/process/gateway.py"),
    "zlib_ng": ("raft/checksum.py",),
    "uvloop": ("shardkv/process/event_loop.py",),
    "socket": (
        "labrpc/grpc/*",
        "labrpc/admission/acceptor.py",
        "labrpc/admission/listener.py",
        "labrpc/admission/pending_connections.py",
        "labrpc/system/accepting.py",
        "labrpc/system/sockets.py",
        "labrpc/system/syn_filter.py",
        "labrpc/system/shared_memory.py",
        "labrpc/system/tcp.py",
        "simulator/applications/socket_guard.py",
        "shardkv/*",
        "simulator/applications/patches.py",
    ),
    "threading": (
        "raft/disk/*",
        "labrpc/grpc/*",
        "labrpc/system/resources.py",
        "labrpc/system/sandbox.py",
        "labrpc/system/threads.py",
        "shardkv/*",
        "labs/*",
        "simulator/applications/*",
    ),
    "subprocess": (
        "shardkv/process/up.py",
        "shardkv/testing.py",
        "shardkv/process/machine.py",
        "shardkv/cli/demo.py",
        "labrpc/system/processes.py",
        "labrpc/grpc/generate.py",
        "simulator/cli.py",
        "simulator/applications/patches.py",
        "labs/*",
    ),
}
"""The files that may import each library. Confining a library keeps it replaceable."""

NOWHERE: Final = frozenset({"pickle", "marshal", "shelve", "dill"})
"""Banned everywhere: decoding bytes from a peer or a disk must never execute code."""

NOT_SIMULATED: Final = (
    "raft/disk/*",
    "labrpc/clock.py",
    "labrpc/admission/acceptor.py",
    "labrpc/admission/listener.py",
    "labrpc/admission/pending_connections.py",
    "labrpc/system/*",
    "labrpc/grpc/*",
    "shardkv/aio.py",
    "shardkv/sync.py",
    "shardkv/store/blocking_store.py",
    "shardkv/testing.py",
    "shardkv/settings/*",
    "shardkv/datadir/*",
    "shardkv/filesystem.py",
    "shardkv/util/lazy_import.py",
    "shardkv/util/output_files.py",
    "shardkv/process/*",
    "shardkv/rescue/*",
    "shardkv/cli/*",
    "shardkv/cluster/admin/cluster_init.py",
    "shardkv/cluster/backup/files.py",
    "shardkv/cluster/backup/history/targets.py",
    "shardkv/cluster/backup/replication.py",
    "shardkv/cluster/backup/restore.py",
    "shardkv/store/calling_thread.py",
    "shardkv/client/discovery.py",
    "shardkv/client/dropped_stores.py",
    "shardkv/transfer/import_export.py",
    "shardkv/store/lazy.py",
    "shardkv/client/loop_thread.py",
    "shardkv/client/scope_inheritance.py",
    "shardkv/client/engine/tracing.py",
    "shardkv/util/wall_clock.py",
    "shardkv/http/connection.py",
    "shardkv/http/server.py",
    "shardkv/http/server_state.py",
    "shardkv/redis/gateway.py",
    "shardkv/redis/listener.py",
    "shardkv/redis/script_lookahead.py",
    "shardkv/redis/script_process.py",
    "shardkv/embedded/single_node.py",
    "shardkv/node/open_files.py",
    "shardkv/embedded/shared/*",
    "simulator/cli.py",
    "simulator/applications/*",
    "labs/__main__.py",
    "labs/cli/*",
    "labs/mapreduce/*",
)
"""The files that may use the real clock, randomness and I/O. All other code runs in the simulator,
and receives its clock and RNG as arguments, so that a seed reproduces a run exactly."""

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


SERVER_ONLY: Final = (
    "shardkv/node/",
    "shardkv/embedded/",
    "labrpc/grpc/server/server.py",
    "shardkv/settings/yaml_file.py",
    "shardkv/datadir/",
)
"""Modules that the client imports only to embed a store, listen on a port or read settings."""
FEATURES: Final = ("records/", "recipes/", "transfer/")
"""The packages of `shardkv/` that are built on the client."""
SERVERS: Final = ("group/", "datadir/", "cluster/healing/", "cluster/recovery/", "cluster/verify/")
"""The packages of `shardkv/` that may use only the client's engine, to reach other groups."""
FUNCTION_LINES_MAX: Final = 70
"""The docstring does not count. Classes have no limit, because a class that is split into base
classes only to meet one is harder to read."""
PACKAGE_OF_MODULE: Final = {"__main__": "cli", "testing": "process"} | dict.fromkeys(
    ("__init__", "aio", "filesystem", "sync"), "api"
)


SOURCES: Final = tuple(sources(*MAY_IMPORT))


def matches(path: str, patterns: Iterable[str]) -> bool:
    return any(fnmatch(path, pattern) for pattern in patterns)


@cache
def nodes(source: str) -> tuple[ast.AST, ...]:
    """Return all syntax nodes of a source file, which is parsed once for all checks."""
    return tuple(ast.walk(ast.parse(source)))


@pytest.fixture(scope="module", autouse=True)
def free_syntax_trees() -> Iterator[None]:
    """Drop the cached trees, whose million nodes would slow down every later garbage collection."""
    yield
    nodes.cache_clear()


@cache
def imports(source: str, path: str) -> tuple[tuple[str, int], ...]:
    """Return the full name and line number of every imported module, including lazy imports."""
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


def forbidden_imports(source: str, path: str) -> list[str]:
    """Return the imports that violate `MAY_IMPORT`, `ONLY_IN` or `NOWHERE`."""
    own = path.split("/")[0]
    found = []
    for name, line in imports(source, path):
        top = name.split(".")[0]
        if top in NOWHERE or top == "tests":
            found.append(f"{path}:{line} imports {top}")
        is_system_call = path.startswith("raft/disk/") and name.startswith("labrpc.system.")
        if top in MAY_IMPORT and top not in {own, *MAY_IMPORT[own]} and not is_system_call:
            found.append(f"{path}:{line} {own} imports {name}")
        if top in ONLY_IN and not matches(path, ONLY_IN[top]):
            found.append(f"{path}:{line} imports {top}, which belongs to {ONLY_IN[top]}")
    return found


def layer_of(path: str) -> tuple[int, str]:
    """Return the layer number and the subpackage of a file in `shardkv/`."""
    parts = path.removesuffix(".py").split("/")
    package = PACKAGE_OF_MODULE.get(parts[1], parts[1])
    if any((nested := "/".join(parts[1:3])) in packages for packages in LAYERS):
        package = nested
    found = [at for at, packages in enumerate(LAYERS) if package in packages]
    single = not found and (len(parts) == 2 or parts[2:] == ["__init__"])
    assert found or single, f"{path}: {package} has no layer"
    return (0, "") if single or found == [0] else (found[0], package)


def type_checking_lines(source: str) -> set[int]:
    """Return the line numbers inside `if TYPE_CHECKING` blocks."""
    return {
        line
        for node in nodes(source)
        if isinstance(node, ast.If) and dotted(node.test) == "TYPE_CHECKING"
        for line in range(node.lineno, (node.end_lineno or 0) + 1)
    }


def upward_imports(source: str, path: str) -> list[str]:
    """Return the imports from a higher layer of `shardkv/`, or from a sibling in the same layer."""
    here, package = layer_of(path)
    found = []
    ignored = type_checking_lines(source)
    for name, line in imports(source, path):
        file = f"{name.replace('.', '/')}.py"
        if name.startswith("shardkv.") and line not in ignored and (ROOT / file).exists():
            there, other = layer_of(file)
            if there > here or (there == here and other != package):
                found.append(f"{path}:{line} imports {name}")
    return found


def dotted(node: ast.expr) -> str:
    """Return an attribute chain as `a.b.c`, or "" for any other expression."""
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


def waits_for_one_future(node: ast.AST) -> bool:
    """`asyncio.wait` keeps its futures in a set, whose order matters only if it has several."""
    match node:
        case ast.Call(func=func, args=[ast.List(elts=[only])]):
            return dotted(func) == "asyncio.wait" and not isinstance(only, ast.Starred)
    return False


def nondeterminism(source: str, path: str) -> list[str]:
    """Return the uses of time, randomness or set order that a seed would not reproduce."""
    aliases: dict[str, str] = {}  # Maps each imported name to its full name.
    for node in nodes(source):
        if isinstance(node, ast.Import):
            for alias in node.names:
                top = alias.name.split(".")[0]
                aliases[alias.asname or top] = alias.name if alias.asname else top
        elif isinstance(node, ast.ImportFrom) and node.module and not node.level:
            for alias in node.names:
                aliases[alias.asname or alias.name] = f"{node.module}.{alias.name}"
    found = []
    single_waits = {node.func for node in nodes(source) if waits_for_one_future(node)}
    for node in nodes(source):
        if isinstance(node, ast.Name | ast.Attribute) and node not in single_waits:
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


@pytest.mark.long
def test_imports_respect_package_layers() -> None:
    """This also checks that each library is imported only where it is allowed."""
    found = [b for path in SOURCES for b in forbidden_imports((ROOT / path).read_text(), path)]

    assert found == []


@pytest.mark.long
def test_packages_import_only_from_lower_layers() -> None:
    """Each subpackage of `shardkv/` can be read without the layers above it."""
    packages = [path for path in SOURCES if path.startswith("shardkv/")]

    assert [b for path in packages for b in upward_imports((ROOT / path).read_text(), path)] == []


@pytest.mark.parametrize("names", ["connect, open, aio, Put, FileInfo, ShardKVError", "*"])
def test_a_client_loads_no_server(names: str) -> None:
    program = f"from shardkv import {names}; import sys; print(*sys.modules)"
    done = subprocess.run(
        [sys.executable, "-c", program], cwd=ROOT, capture_output=True, check=True
    )
    modules = [
        name for name in done.stdout.decode().split() if name.partition(".")[0] in MAY_IMPORT
    ]

    packages = {".".join(name.split(".")[:2]) for name in modules}
    assert "shardkv.client" in packages
    assert not packages & {"shardkv.group", "shardkv.cluster", "shardkv.node", "raft.disk"}


def import_closure(*files: str) -> set[str]:
    """Return these files and their transitive imports, lazy ones included, except `SERVER_ONLY`."""
    found: set[str] = set()
    todo = list(files)
    while todo:
        path = todo.pop()
        if path in found or path.startswith(SERVER_ONLY) or not (ROOT / path).is_file():
            continue
        found.add(path)
        source = (ROOT / path).read_text()
        names = sorted(run_time_imports(source, path))
        if path == "shardkv/__init__.py":  # It loads its type-checking imports on first use.
            names = [name for name, _ in imports(source, path)]
        todo += [f"{name.replace('.', '/')}.py" for name in names]
    return found


@pytest.mark.long
def test_the_client_needs_nothing_of_the_server() -> None:
    """The distribution in `client/` contains only the client, and depends on four libraries."""
    files = import_closure("shardkv/__init__.py")
    libraries = {
        name.partition(".")[0]
        for path in files
        for name, line in imports((ROOT / path).read_text(), path)
        if line not in type_checking_lines((ROOT / path).read_text())
    } - {*sys.stdlib_module_names, *MAY_IMPORT}
    packages = {path.rpartition("/")[0] for path in files}

    optional = {"opentelemetry", "pydantic", "pydantic_core"}
    assert libraries == {"grpc", "google", "hpack", "msgpack", "msgspec", *optional}
    assert not packages & {
        "raft/disk",
        "shardkv/group/statemachine",
        "shardkv/group/server",
        "shardkv/http",
    }
    assert "shardkv/client" in packages and "raft/core/raft.py" not in files


def boundary_violations(source: str, path: str) -> list[str]:
    """Return the imports, type-only ones included, that cross the boundaries around the client."""
    own = path.removeprefix("shardkv/")
    if own.startswith(SERVERS):
        forbidden, allowed = ("client/", "store/", *FEATURES), ("client/engine/",)
    elif own.startswith("client/engine/"):
        forbidden = ("client/", "store/", *FEATURES)
        allowed = ("client/engine/", "client/simulation_hooks")
    elif own.startswith("util/"):
        forbidden, allowed = ("",), ("util/",)
    elif own.startswith(("client/", *FEATURES)):
        shared = ("errors", "common/", "util/", "protocol/")
        forbidden, allowed = ("",), (*shared, "settings/", "access/", "diagnosis/", "client/")
        allowed += FEATURES if own.startswith("transfer/") else (own.partition("/")[0],)
    else:
        return []
    return [
        f"{path}:{line} imports {name}"
        for name, line in imports(source, path)
        if (file := f"{name.replace('.', '/')}.py") in SOURCES and name.startswith("shardkv.")
        if (other := file.removeprefix("shardkv/")).startswith(forbidden)
        if not other.startswith(allowed)
    ]


@pytest.mark.long
def test_features_import_only_the_client_and_servers_only_its_engine() -> None:
    texts = {path: (ROOT / path).read_text() for path in sources("shardkv")}

    assert [b for path, source in texts.items() for b in boundary_violations(source, path)] == []


@pytest.mark.parametrize(
    ("path", "source"),
    [
        ("client/bulk.py", "if TYPE_CHECKING:\n from shardkv.records.schema import Schema"),
        ("records/schema.py", "from shardkv.store.async_store import AsyncStore"),
        ("records/schema.py", "from shardkv.recipes import locks"),
        ("client/engine/link.py", "from shardkv.client.txn import coordinator"),
        ("util/text.py", "from shardkv.errors import Closed"),
        ("recipes/locks.py", "def f():\n from shardkv import aio"),
        ("group/server/group.py", "from shardkv.client.internals import internals_of"),
    ],
)
def test_an_import_across_the_boundaries_of_the_client_is_found(path: str, source: str) -> None:
    assert boundary_violations(source, f"shardkv/{path}") != []


def gateway_violations(source: str, path: str) -> list[str]:
    """Return a gateway module's imports that cross its boundary, including type-only imports."""
    allowed = {"access", "protocol", "redis", "settings", ""}  # "": layer 0
    if path == "shardkv/redis/store_client.py":
        allowed |= {"client", "store"}
    found = []
    for name, line in imports(source, path):
        stem = name.replace(".", "/")
        files = [file for file in (f"{stem}.py", f"{stem}/__init__.py") if file in SOURCES]
        if files and files[0].startswith("shardkv/") and layer_of(files[0])[1] not in allowed:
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

    assert [b for path, source in texts.items() for b in gateway_violations(source, path)] == []
    assert import_cycle(texts) == []


@pytest.mark.parametrize(
    ("module", "source"),
    [
        ("executor", "from shardkv.store.async_store import AsyncStore"),
        ("executor", "if TYPE_CHECKING:\n from ..client import clerk"),
        ("executor", "from shardkv import AsyncStore"),
        ("store_client", "def f():\n import shardkv.node.auth.logins"),
    ],
)
def test_an_import_across_the_gateway_boundary_is_found(module: str, source: str) -> None:
    assert gateway_violations(source, f"shardkv/redis/{module}.py") != []


def test_a_cycle_through_a_type_only_import_is_found() -> None:
    texts = {"p/a.py": "from p import b", "p/b.py": "if TYPE_CHECKING:\n from p.a import A"}

    assert set(import_cycle(texts)) == set(texts)


def long_functions(source: str) -> set[str]:
    """Return the names of the functions that exceed `FUNCTION_LINES_MAX`."""
    return {
        node.name
        for node in nodes(source)
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef)
        and (node.end_lineno or 0) - node.lineno + 1 - docstring_lines(node) > FUNCTION_LINES_MAX
    }


def docstring_lines(node: ast.FunctionDef | ast.AsyncFunctionDef) -> int:
    first = node.body[0]
    has_docstring = ast.get_docstring(node, clean=False) is not None
    return (first.end_lineno or 0) - first.lineno + 1 if has_docstring else 0


@pytest.mark.long
def test_no_product_function_exceeds_the_length_limit() -> None:
    product = sources(*(package for package in MAY_IMPORT if package not in {"simulator", "labs"}))

    found = set[str]().union(*(long_functions((ROOT / path).read_text()) for path in product))

    assert found == set()


def test_function_one_line_over_the_limit_is_detected() -> None:
    head = 'def f():\n    """Written on\n    two lines."""\n'
    body = "    a = 1\n" * (FUNCTION_LINES_MAX - 1)

    assert long_functions(head + body) == set()
    assert long_functions(f"{head}{body}    b = 1\n") == {"f"}


@pytest.mark.long
def test_simulated_code_uses_injected_clock_and_rng() -> None:
    simulated = [path for path in SOURCES if not matches(path, NOT_SIMULATED)]
    found = [b for path in simulated for b in nondeterminism((ROOT / path).read_text(), path)]

    assert found == []


def run_time_imports(source: str, path: str) -> set[str]:
    """Return the modules that are imported at run time, eagerly or lazily."""
    type_only = type_checking_lines(source)
    return {name for name, line in imports(source, path) if line not in type_only}


@pytest.mark.long
def test_there_are_no_import_cycles() -> None:
    """Each module can be loaded after those it imports."""
    modules = {
        path.removesuffix(".py").removesuffix("/__init__").replace("/", "."): path
        for path in SOURCES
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


@pytest.mark.long
def test_only_the_configuration_reads_the_environment() -> None:
    """The exceptions are process start-up, a gRPC option that must be set before gRPC is imported,
    and the test harnesses."""
    readers = [
        path
        for path in SOURCES
        for node in nodes((ROOT / path).read_text())
        if isinstance(node, ast.Attribute) and dotted(node) in {"os.environ", "os.getenv"}
    ]

    assert set(readers) <= {
        "shardkv/settings/env.py",
        "shardkv/process/startup.py",
        "labrpc/grpc/__init__.py",
        "labs/harness/edition.py",
        "simulator/applications/patches.py",
    }


def test_only_the_client_and_its_features_read_the_internals_attribute() -> None:
    """Other packages call `internals_of`, except in a subclass or proxy of the store."""
    allowed = ("client/", "store/", "frontend/authorized_store.py", *FEATURES)
    assert [
        path
        for path in sources("shardkv", "simulator")
        if not path.removeprefix("shardkv/").startswith(allowed)
        and re.search(r"(?<!\bself)\._internals\b", (ROOT / path).read_text())
    ] == []


def test_the_store_does_not_await_asyncio_shield() -> None:
    """Python 3.14 would log the expected failures of abandoned work. See `wait_shielded`."""
    texts = {path: (ROOT / path).read_text() for path in sources("shardkv")}

    assert [path for path, text in texts.items() if "await asyncio.shield(" in text] == []


def test_every_package_is_typed_and_tests_have_no_init_files() -> None:
    assert [p for p in MAY_IMPORT if not (ROOT / p / "py.typed").exists()] == []
    assert list((ROOT / "tests").rglob("__init__.py")) == []


@pytest.mark.parametrize(
    ("path", "source"),
    [
        pytest.param("raft/core/raft.py", "import labrpc.errors", id="raft imports labrpc"),
        pytest.param("labrpc/sim/loop.py", "from raft import types", id="labrpc imports raft"),
        pytest.param(
            "shardkv/store/async_store.py", "def f():\n import labs.raft", id="a lazy import counts"
        ),
        pytest.param("raft/core/log.py", "import plyvel", id="plyvel outside its module"),
        pytest.param(
            "shardkv/group/server/group.py", "import grpc.aio", id="grpc outside its package"
        ),
        pytest.param("raft/core/codec.py", "from pickle import loads", id="unpickling"),
        pytest.param(
            "raft/core/raft.py", "from ...shardkv import types", id="a relative import counts"
        ),
    ],
)
def test_forbidden_package_import_is_detected(path: str, source: str) -> None:
    assert forbidden_imports(source, path) != []


@pytest.mark.parametrize(
    ("path", "source"),
    [
        ("shardkv/client/internals.py", "import shardkv.group.statemachine.store_machine"),
        ("shardkv/client/internals.py", "from shardkv.group.server.service import Service"),
        (
            "shardkv/cluster/healing/healer.py",
            "def f():\n from shardkv.cluster.recovery import recover_group",
        ),
        ("shardkv/common/limits.py", "from shardkv.settings import table"),
    ],
)
def test_import_from_a_higher_layer_is_detected(path: str, source: str) -> None:
    assert upward_imports(source, path) != []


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
        "import asyncio\nasyncio.wait([a, b])",
        "import asyncio\nasyncio.wait([*tasks])",
        "for x in {1, 2}: pass",
        "y = [x for x in set('ab')]",
        "eval('1')",
    ],
)
def test_use_of_real_time_or_global_randomness_is_detected(source: str) -> None:
    assert nondeterminism(source, "raft/core/raft.py") != []


def test_injected_clock_and_rng_are_allowed() -> None:
    source = (
        "import asyncio\nfrom random import Random\n"
        "async def f(rng: Random) -> float:\n"
        "    rng.random()\n    Random('7/disk')\n"
        "    for x in sorted({1, 2}): pass\n"
        "    await asyncio.wait([task], timeout=1)\n"
        "    return asyncio.get_running_loop().time()\n"
    )

    assert nondeterminism(source, "raft/core/raft.py") == []

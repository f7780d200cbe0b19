"""Tests that optional system calls are guarded and that the client does not depend on Linux."""

import ast
import errno
import os
import select
import stat
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

from shardkv.datadir import node_directory
from shardkv.datadir.cluster_file import NodeEntry
from shardkv.process.up import ExternalProcess
from shardkv.settings.table import ConfigError
from shardkv.util import output_files, portable
from tests.support.certs import Authority, variables
from tests.support.processes import Cluster, environment

ROOT = Path(__file__).parents[1]
PACKAGES = ("raft", "labrpc", "shardctrler", "shardkv", "simulator", "labs")

PORTABLE = {
    "os": """
        O_APPEND O_CLOEXEC O_CREAT O_DIRECTORY O_EXCL O_NOCTTY O_NOFOLLOW O_NONBLOCK O_RDONLY O_RDWR
        O_TRUNC O_WRONLY PRIO_PROCESS PathLike R_OK SEEK_CUR SEEK_END SEEK_SET ST_RDONLY WNOHANG
        W_OK X_OK _exit access chdir chmod chown close cpu_count devnull dup dup2 environ environb
        fchmod fdopen fork fsdecode fsencode fspath fstat fsync ftruncate getcwd getegid geteuid
        getpgrp getpid getppid getpriority getuid isatty kill killpg link listdir lseek major
        makedirs minor mkdir nice open path pathsep pipe posix_spawnp pread pwrite read
        register_at_fork rename replace scandir sep set_blocking set_inheritable setpgid
        setpriority stat stat_result statvfs strerror truncate umask unlink urandom utime wait4
        waitpid waitstatus_to_exitcode walk write
    """,
    "socket": """
        AF_INET AF_INET6 AF_UNIX AF_UNSPEC AI_PASSIVE EAI_NONAME IPPROTO_IPV6 IPPROTO_TCP
        AddressFamily IPV6_V6ONLY SHUT_RDWR SOCK_DGRAM SOMAXCONN SO_RCVBUF SocketKind
        SHUT_WR SOCK_STREAM SOL_SOCKET SO_KEEPALIVE SO_LINGER SO_REUSEADDR SO_SNDTIMEO TCP_NODELAY
        create_connection create_server gaierror getaddrinfo gethostname socket socketpair
    """,
    "select": "PIPE_BUF POLLIN POLLOUT poll select",
    "signal": """
        ITIMER_REAL SIGALRM SIGCHLD SIGCONT SIGHUP SIGINT SIGKILL SIGPIPE SIGQUIT SIGSTOP SIGTERM
        SIGTSTP SIGTTIN SIGTTOU SIGUSR1 SIGUSR2 SIGWINCH SIGXFSZ SIG_DFL SIG_IGN Signals
        ITIMER_PROF SIGPROF default_int_handler getitimer getsignal raise_signal set_wakeup_fd
        SIGVTALRM pthread_kill setitimer signal
    """,
    "fcntl": """
        F_DUPFD_CLOEXEC F_GETFL F_GETLK F_SETFL F_UNLCK F_WRLCK LOCK_EX LOCK_NB LOCK_SH LOCK_UN
        fcntl flock lockf
    """,
    "resource": """
        RLIMIT_AS RLIMIT_NOFILE RLIM_INFINITY RUSAGE_CHILDREN RUSAGE_SELF getpagesize getrlimit
        getrusage setrlimit
    """,
    "time": """
        CLOCK_MONOTONIC clock_gettime gmtime localtime monotonic monotonic_ns perf_counter
        perf_counter_ns process_time sleep strftime thread_time time time_ns
    """,
}
"""What CPython 3.11 has on both Linux and macOS, however it was built. Before you add a name, check
its availability in Python's documentation."""
IMPLIED = {"waitid": {"P_PID", "WEXITED", "WNOWAIT"}}
"""Constants that exist wherever the call does."""

LINUX_PATHS = {
    "raft/disk/leveldb_files.py": "LevelDB's own log is not truncated",
    "raft/disk/preallocation.py": "the WAL grows with each write",
    "raft/disk/process.py": "a lock's holder is not named; compaction keeps its priority",
    "shardkv/cli/supervisor.py": "processes are listed with ps",
    "shardkv/cluster/healing/cpu_quotas.py": "there is no CPU quota",
    "shardkv/cluster/healing/load_meter.py": "load is measured as CPU time",
    "shardkv/redis/process_usage.py": "INFO reports the peak memory as the current one",
    "shardkv/util/output_files.py": "/dev/fd is recognized too",
    "shardkv/util/portable.py": "a private temporary directory is used",
    "shardkv/process/standard_streams.py": "the shared descriptor is used",
}
"""The modules that name a path of Linux, and what each does where that path is missing."""


def unguarded(source: str) -> list[str]:
    """Return the optional names that a source uses in functions without a `hasattr` for them."""

    def visit(node: ast.AST, guarded: set[tuple[str, str]]) -> Iterator[str]:
        used: list[tuple[str, str]] = []
        match node:
            case ast.FunctionDef() | ast.AsyncFunctionDef():
                guarded = guarded | set(guards(node))
            case ast.Attribute(value=ast.Name(id=module), attr=name):
                used = [(module, name)]
            case ast.ImportFrom(module=str(module), level=0):
                used = [(module, alias.name) for alias in node.names]
            case ast.Call(args=[ast.Constant(str(module)), ast.Constant(str(name))]):
                used = [(module, name)] if ast.unparse(node.func) == "_original" else []
        for module, name in used:
            is_optional = module in PORTABLE and name not in PORTABLE[module].split()
            if is_optional and (module, name) not in guarded:
                yield f"{module}.{name}"
        for child in ast.iter_child_nodes(node):
            yield from visit(child, guarded)

    return list(visit(ast.parse(source), set()))


def guards(function: ast.AST) -> Iterator[tuple[str, str]]:
    for node in ast.walk(function):
        match node:
            case ast.Call(ast.Name("hasattr"), [ast.Name(module), ast.Constant(str(name))]):
                yield from ((module, each) for each in {name, *IMPLIED.get(name, ())})


def sources() -> dict[str, str]:
    files = (file for package in PACKAGES for file in (ROOT / package).rglob("*.py"))
    return {file.relative_to(ROOT).as_posix(): file.read_text() for file in files}


@pytest.mark.slow
def test_every_optional_call_is_guarded() -> None:
    imports = [f"{word} {module}" for module in PORTABLE for word in ("import", "from")]
    found = {
        path: names
        for path, source in sources().items()
        if any(line in source for line in imports) and (names := unguarded(source))
    }

    assert found == {}, (
        "add a fallback (see shardkv/util/portable.py), or list the name in PORTABLE"
    )


@pytest.mark.parametrize(
    ("source", "found"),
    [
        ("def f(): os.memfd_create('x')", ["os.memfd_create"]),
        ("from os import pidfd_open", ["os.pidfd_open"]),
        ("_original('select', 'epoll')", ["select.epoll"]),
        ("def f(): hasattr(os, 'pipe2')\ndef g(): os.pipe2(0)", ["os.pipe2"]),
        ("def f(): return hasattr(os, 'pipe2') and os.pipe2(0)", []),
    ],
)
def test_the_check_finds_unguarded_calls(source: str, found: list[str]) -> None:
    assert unguarded(source) == found


def test_only_modules_with_a_fallback_name_paths_of_linux() -> None:
    marks = ('"/proc', '"/sys/', '"/dev/shm')
    found = {path for path, source in sources().items() if any(mark in source for mark in marks)}

    assert found == set(LINUX_PATHS)


def refused(*_: object) -> int:
    raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS))


@pytest.fixture(params=["missing", "refused"])
def limited(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """A Python that was built without the optional calls, or a kernel that rejects them."""
    for name in ("memfd_create", "pidfd_open", "posix_fallocate"):
        if request.param == "missing":
            monkeypatch.delattr(os, name, raising=False)
        else:
            monkeypatch.setattr(os, name, refused, raising=False)


@pytest.mark.quick_cases(2)
@pytest.mark.parametrize("missing", ["nothing", "_DESCRIPTORS", "_SHARED_MEMORY"])
@pytest.mark.usefixtures("limited")
def test_certificates_load_and_leave_no_key_behind(
    missing: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    authority = Authority(tmp_path)
    files, other = authority.sign("a", ["localhost"]), authority.sign("b", ["localhost"])
    (scratch := tmp_path / "scratch").mkdir()
    monkeypatch.setattr(tempfile, "tempdir", str(scratch))
    if missing != "nothing":
        monkeypatch.setattr(portable, missing, tmp_path / "absent")

    assert files.flaw() == ""  # makes a handshake
    with pytest.raises(ConfigError, match="does not match the certificate"):
        files._replace(key=other.key).context()
    assert list(scratch.iterdir()) == []


def test_a_private_file_on_disk_is_hidden_from_other_users(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(portable, "_DESCRIPTORS", tmp_path / "absent")

    with portable.private_file(b"key") as name:
        modes = [stat.S_IMODE(path.stat().st_mode) for path in (Path(name), Path(name).parent)]

    assert modes == [0o600, 0o700]


@pytest.mark.usefixtures("limited")
def test_a_download_overwrites_a_hard_linked_file_with_a_longer_one(tmp_path: Path) -> None:
    (file := tmp_path / "file").write_bytes(b"old")
    os.link(file, tmp_path / "link")

    with output_files.open_output(file) as out:
        out.write(b"new and longer")

    assert (tmp_path / "link").read_bytes() == b"new and longer"


@pytest.mark.usefixtures("limited")
def test_allocating_space_keeps_the_contents(tmp_path: Path) -> None:
    (file := tmp_path / "file").write_bytes(b"old")

    with file.open("r+b") as stream:
        portable.allocate(stream.fileno(), 1_500_000)

    assert file.read_bytes() == b"old".ljust(1_500_000, b"\0")


def test_a_download_reaches_a_pipe_without_poll(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.delattr(select, "poll")
    reading, writing = os.pipe()

    with output_files.open_output(f"/dev/fd/{writing}") as out:
        out.write(b"data")
    os.close(writing)

    with os.fdopen(reading, "rb") as stream:
        assert stream.read() == b"data"


HOLD_LOCK = """
import fcntl, os, sys
with open(sys.argv[1], "w") as lock:
    fcntl.flock(lock, fcntl.LOCK_EX)
    print(os.getpid(), file=lock, flush=True)
    print(flush=True)
    sys.stdin.read()
"""


@pytest.mark.usefixtures("limited")
def test_up_notices_the_end_of_a_node_that_it_did_not_start(tmp_path: Path) -> None:
    place = NodeEntry(**dict.fromkeys(NodeEntry.__annotations__, str(tmp_path)))
    command = [sys.executable, "-c", HOLD_LOCK, tmp_path / node_directory.LOCK_FILE]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as node:
        assert node.stdin and node.stdout and node.stdout.readline()
        found = ExternalProcess("n1", place, None, node.pid)
        assert found.exit_reason() == ""

        node.stdin.close()
        os.waitid(os.P_PID, node.pid, os.WEXITED | os.WNOWAIT)  # it stays a zombie

        assert found.exit_reason() == "exited"
        found.close()


MINIMAL_PYTHON = """
import os, select, socket, time
for module, names in (
    (os, "memfd_create pidfd_open posix_fallocate fdatasync sched_yield waitid"),
    (select, "epoll"),
    (socket, "TCP_INFO TCP_KEEPIDLE"),
    (time, "CLOCK_BOOTTIME"),
):
    for name in names.split():
        vars(module).pop(name, None)
"""


@pytest.mark.release
def test_a_cluster_with_tls_works_without_any_optional_call(tmp_path: Path) -> None:
    (tmp_path / "sitecustomize.py").write_text(MINIMAL_PYTHON)
    files = Authority(tmp_path / "ca").sign("all", ["n1", "localhost", "IP:127.0.0.1"])
    settings = {**variables(files), "PYTHONPATH": f"{tmp_path}{os.pathsep}{ROOT}"}
    cluster = Cluster(tmp_path, nodes=1, replicas=1, settings=settings)
    try:
        cluster.start()
        script = 'test "$($0 -c "import os; print(hasattr(os, \'waitid\'))")" = False'
        script += " && $0 -m shardkv lock job -- $0 -m shardkv put a 1 && $0 -m shardkv get a"
        done = subprocess.run(
            ["/bin/sh", "-c", script, sys.executable],
            cwd=tmp_path, env=environment(**settings), capture_output=True, text=True, check=False,
        )  # fmt: skip
    finally:
        cluster.close()

    assert (done.returncode, done.stdout.split()[-1:]) == (0, ["1"]), done.stderr

"""Tests that only `labrpc/system/` contains code that differs between operating systems."""

import ast
import sys
from collections.abc import Iterator

import pytest

from tests.support.source_tree import MAY_IMPORT, ROOT, sources

SYSTEM = "labrpc/system/"
PORTABLE = {
    "os": """
        O_APPEND O_CLOEXEC O_CREAT O_DIRECTORY O_EXCL O_NOCTTY O_NOFOLLOW O_NONBLOCK O_RDONLY O_RDWR
        O_TRUNC O_WRONLY PRIO_PROCESS PathLike R_OK SEEK_CUR SEEK_END SEEK_SET ST_RDONLY WNOHANG
        W_OK X_OK _exit access chdir chmod chown close cpu_count devnull dup dup2 environ environb
        fchmod fdopen fork fsdecode fsencode fspath fstat ftruncate getcwd getegid geteuid
        getpgrp getpid getppid getpriority getuid isatty kill killpg link listdir lseek major
        makedirs minor mkdir nice open path pathsep pipe posix_spawnp pread pwrite read
        register_at_fork rename replace scandir sep set_blocking set_inheritable setpgid
        setpriority stat stat_result statvfs strerror truncate umask unlink urandom utime wait4
        waitpid waitstatus_to_exitcode walk write putenv F_OK fstatvfs rmdir
        POSIX_SPAWN_DUP2 __file__ fchdir fchown initgroups setgid setgroups setuid
    """,
    "socket": """
        AF_INET AF_INET6 AF_UNIX AF_UNSPEC AI_PASSIVE EAI_NONAME IPPROTO_IPV6 IPPROTO_TCP
        AddressFamily IPV6_V6ONLY SHUT_RDWR SOCK_DGRAM SOMAXCONN SO_RCVBUF SocketKind
        SHUT_WR SOCK_STREAM SOL_SOCKET SO_KEEPALIVE SO_LINGER SO_REUSEADDR SO_SNDTIMEO TCP_NODELAY
        create_connection create_server gaierror getaddrinfo gethostname socket socketpair
        SocketType
    """,
    "select": "PIPE_BUF POLLIN POLLOUT poll select",
    "signal": """
        ITIMER_REAL SIGALRM SIGCHLD SIGCONT SIGHUP SIGINT SIGKILL SIGPIPE SIGQUIT SIGSTOP SIGTERM
        SIGTSTP SIGTTIN SIGTTOU SIGUSR1 SIGUSR2 SIGWINCH SIGXFSZ SIG_DFL SIG_IGN Signals
        ITIMER_PROF SIGPROF default_int_handler getitimer getsignal raise_signal set_wakeup_fd
        SIGVTALRM pthread_kill setitimer signal ITIMER_VIRTUAL NSIG SIGURG alarm strsignal
    """,
    "fcntl": """
        F_DUPFD_CLOEXEC F_GETFL F_GETLK F_SETFL F_UNLCK F_WRLCK LOCK_EX LOCK_NB LOCK_SH LOCK_UN
        fcntl lockf
    """,
    "resource": """
        RUSAGE_CHILDREN RUSAGE_SELF getrusage
    """,
    "time": """
        gmtime localtime monotonic monotonic_ns perf_counter
        perf_counter_ns process_time sleep strftime thread_time time time_ns
    """,
}
"""What CPython 3.14 has on both Linux and macOS, with the same meaning, however it was built.
Before you add a name, check its availability in Python's documentation."""
PLATFORM_TESTS = {("sys", "platform"), ("platform", "system")}
LINUX_PATHS = ("/proc/", "/sys/", "/dev/shm/", "/dev/fd/")


def violations(source: str) -> Iterator[str]:
    """Yield the platform checks, optional calls and special paths in a source."""
    for node in ast.walk(ast.parse(source)):
        used = []
        match node:
            case ast.Attribute(value=ast.Name(id=module), attr=name):
                used = [(module, name)]
            case ast.ImportFrom(module=str(module), level=0):
                used = [(module, alias.name) for alias in node.names]
            case ast.Call(
                ast.Name("hasattr" | "getattr"), [ast.Name(module), ast.Constant(name), *_]
            ):
                used = [(module, name)]
            case ast.Call(ast.Name("_original"), [ast.Constant(module), ast.Constant(name)]):
                used = [(module, name)]
            case ast.Constant(str(text)) if f"{text}/".startswith(LINUX_PATHS):
                yield text
        for module, name in used:
            differs = module in PORTABLE and name not in PORTABLE[module].split()
            if differs or (module, name) in PLATFORM_TESTS:
                yield f"{module}.{name}"


@pytest.mark.long
def test_system_calls_that_differ_are_in_one_package() -> None:
    found = {
        path: names
        for path in sources(*MAY_IMPORT, "pytest_shardkv")
        if not path.startswith(SYSTEM) and (names := list(violations((ROOT / path).read_text())))
    }

    assert found == {}, f"use a function of {SYSTEM}, or list the name in PORTABLE"


@pytest.mark.parametrize(
    ("source", "found"),
    [
        ("os.memfd_create('x')", ["os.memfd_create"]),
        ("os.fsync(3)", ["os.fsync"]),
        ("from os import pidfd_open", ["os.pidfd_open"]),
        ("_original('select', 'epoll')", ["select.epoll"]),
        ("getattr(time, 'CLOCK_BOOTTIME', 1)", ["time.CLOCK_BOOTTIME"]),
        ("sys.platform == 'linux' or os.name", ["os.name", "sys.platform"]),
        ("open(f'/proc/{pid}')", ["/proc/"]),
        ("os.read(0, 1), '/process'", []),
    ],
)
def test_the_rule_finds_violations(source: str, found: list[str]) -> None:
    assert sorted(violations(source)) == found


def test_the_system_package_imports_only_the_standard_library() -> None:
    modules = set()
    for path in sources(SYSTEM):
        for node in ast.walk(ast.parse((ROOT / path).read_text())):
            if isinstance(node, ast.Import):
                modules.update(alias.name for alias in node.names)
            elif isinstance(node, ast.ImportFrom) and not node.module.startswith("labrpc.system"):
                modules.add(node.module)

    assert {module.partition(".")[0] for module in modules} <= sys.stdlib_module_names

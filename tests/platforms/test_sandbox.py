"""Tests that a confined process cannot reach the files, sockets or memory of its parent."""

import json
import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.platforms import imitating, needs_linux
from tests.support.processes import environment

pytestmark = [pytest.mark.long, needs_linux("seccomp")]

PROGRAM = """
import ctypes, json, os, resource, socket, sys
from labrpc.system.sandbox import confine

is_confined, file, port, inherited, attempts = json.loads(sys.argv[1])
parent, libc = os.getppid(), ctypes.CDLL(None, use_errno=True)

def call(function, *arguments):
    if function(*arguments) < 0:
        raise OSError(ctypes.get_errno(), "failed")

def in_a_child(attempt):
    if not (child := os.fork()):
        os._exit(0 if works(attempt) else 1)
    if os.wait4(child, 0)[1]:
        raise OSError

def works(attempt):
    try:
        eval(attempt)
    except OSError:
        return False
    return True

if is_confined:
    confine()
print(json.dumps([attempt for attempt in attempts if works(attempt)]))
"""
FORBIDDEN = [
    "open(file).close()",
    "open(file + '.new', 'w').close()",
    "os.stat(file)",
    "os.chmod(file, 0o600)",
    "os.listdir(os.path.dirname(file))",
    "os.read(inherited, 1)",
    "socket.socket().connect((b'127.0.0.1', port))",
    "socket.socket(socket.AF_UNIX)",
    "open(f'/proc/{parent}/environ').close()",
    "open(f'/proc/{parent}/mem').close()",
    "call(libc.process_vm_readv, parent, None, 0, None, 0, 0)",
    "os.kill(parent, 0)",
    "resource.prlimit(parent, resource.RLIMIT_NOFILE)",
    "os.posix_spawn(sys.executable, [sys.executable, '-S', '-c', ''], {})",
    "in_a_child('open(file).close()')",
]
ALLOWED = ["bytearray(50_000_000)", "os.urandom(8)", "os.pipe()", "in_a_child('os.pipe()')"]


@pytest.mark.parametrize("is_confined", [False, True])
def test_a_confined_process_can_only_compute(is_confined: bool, tmp_path: Path) -> None:
    (file := tmp_path / "key").write_text("canary")
    with socket.create_server(("127.0.0.1", 0)) as server, file.open() as inherited:
        port, attempts = server.getsockname()[1], FORBIDDEN + ALLOWED
        given = json.dumps([is_confined, str(file), port, inherited.fileno(), attempts])
        output = subprocess.check_output(
            [sys.executable, "-c", PROGRAM, given], pass_fds=[inherited.fileno()], env=environment()
        )

    possible = json.loads(output)
    if is_confined:
        assert possible == ALLOWED
    else:  # Some systems hide a parent's memory anyway.
        assert set(attempts) - set(possible) <= {a for a in attempts if "/mem" in a}


@pytest.mark.parametrize(
    ("before", "platform", "error"),
    [
        ("threading.Timer(0.5, int).start()", None, "other threads"),
        ("ctypes.CDLL('libseccomp.so.2'); confine()", None, "PermissionError"),
        ("pass", "darwin", "libSystem"),
    ],
    ids=["threads", "denied", "no library"],
)
def test_confinement_that_is_impossible_raises(before: str, platform: str, error: str) -> None:
    program = f"import ctypes, threading; from labrpc.system.sandbox import *; {before}; confine()"
    env = os.environ | (imitating(platform) if platform else {})

    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, env=env)

    assert done.returncode == 1 and error in done.stderr

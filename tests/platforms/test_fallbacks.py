"""Tests the fallbacks for system calls that a build of Python or a kernel lacks."""

import errno
import os
import select
import stat
import subprocess
import sys
import tempfile
from pathlib import Path

import pytest

from labrpc.system import files as system_files
from shardkv.datadir import node_directory
from shardkv.process.up import ExternalProcess
from shardkv.settings.table import ConfigError
from shardkv.util import output_files
from tests.support import certs
from tests.support.certs import Authority, variables
from tests.support.platforms import needs_linux
from tests.support.processes import Cluster, environment

ROOT = Path(__file__).parents[2]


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


@pytest.mark.long_except("missing-nothing", "refused-_SHARED_MEMORY")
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
        monkeypatch.setattr(system_files, missing, tmp_path / "absent")

    assert certs.flaw_of(files) == ""  # makes a handshake
    with pytest.raises(ConfigError, match="does not match the certificate"):
        certs.client_context(files._replace(key=other.key))
    assert list(scratch.iterdir()) == []


def test_a_private_file_on_disk_is_hidden_from_other_users(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(system_files, "_DESCRIPTORS", tmp_path / "absent")

    with system_files.private_file(b"key") as name:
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
        system_files.allocate(stream.fileno(), 1_500_000)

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
@needs_linux("waitid on every Python")
def test_up_notices_the_end_of_a_node_that_it_did_not_start(tmp_path: Path) -> None:
    command = [sys.executable, "-c", HOLD_LOCK, tmp_path / node_directory.LOCK_FILE]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as node:
        assert node.stdin and node.stdout and node.stdout.readline()
        found = ExternalProcess("n1", [], tmp_path, node.pid)
        assert found.exit_reason() == ""

        node.stdin.close()
        os.waitid(os.P_PID, node.pid, os.WEXITED | os.WNOWAIT)  # it stays a zombie

        assert found.exit_reason() == "exited"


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


@pytest.mark.long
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

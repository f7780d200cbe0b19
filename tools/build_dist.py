"""Build the release files from the current commit, and check each in a clean environment.

The files are the sdist, the wheel and the client wheel. They are built from an export of the
commit, so untracked files such as data and keys cannot end up in them. They reach the output
directory only after every check has passed.

Run it with `make dist`, which installs the build tools.
"""

import argparse
import os
import shlex
import shutil
import subprocess
import sys
import tarfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from tests.support.ports import free_base_port

ROOT: Final = Path(__file__).resolve().parents[1]
FILE_BYTES_MAX: Final = 2**20
SDIST_BYTES_MAX: Final = 8 * 2**20
CLUSTER_SECONDS_MAX: Final = 120
COMMAND_SECONDS_MAX: Final = 1800

CHECK_EMBEDDED: Final = """
import shardkv

with shardkv.open("store") as kv:
    kv.put("greeting", "hello")
with shardkv.open("store") as kv:
    assert kv.get("greeting") == b"hello"
"""

CHECK_CLIENT: Final = """
import importlib.util, sys, shardkv

for binding in ("plyvel", "plyvel_next"):
    assert importlib.util.find_spec(binding) is None, f"the client wheel installed {binding}"
with shardkv.connect(sys.argv[1]) as kv:
    assert kv.get("from-server") == b"hello"
    kv.put("from-client", "bye")
    assert kv.get("from-client") == b"bye"
"""


class DistError(Exception):
    """A release file could not be built, or failed a check."""


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("directory", type=Path, help="where to put the files")
    output: Path = parser.parse_args(arguments).directory
    try:
        with TemporaryDirectory(prefix="shardkv-dist-") as name:
            work = Path(name).resolve()
            source = export_commit(ROOT, work)
            sdist, wheel, client = build(source, work)
            check_sdist_contents(sdist, source)
            check_installations(wheel, client, work)
            output.mkdir(parents=True, exist_ok=True)
            for file in (sdist, wheel, client):
                print(f"{shutil.copy(file, output)}  ({file.stat().st_size / 2**20:.1f} MiB)")
    except DistError as error:
        sys.exit(f"{error}\nNothing was written to {output}.")


def export_commit(repository: Path, work: Path) -> Path:
    """Write the files of the current commit to a new directory in `work`, and return it."""
    commit = run("git", "rev-parse", "--short", "HEAD", cwd=repository).strip()
    dirty = run("git", "status", "--porcelain", "--untracked-files=no", cwd=repository)
    note = ", without the uncommitted changes" if dirty else ""
    print(f"Building commit {commit}{note}.", flush=True)
    run("git", "archive", "--prefix=source/", "-o", work / "source.tar", "HEAD", cwd=repository)
    run("tar", "-xf", "source.tar", cwd=work)
    return work / "source"


def build(source: Path, work: Path) -> tuple[Path, Path, Path]:
    """Return the sdist, the wheel and the client wheel.

    `build` makes each wheel from its sdist, which shows that the sdist is complete.
    """
    run(sys.executable, "-m", "build", "--outdir", "full", source, cwd=work)
    run(sys.executable, "-m", "build", "--outdir", "client", source / "client", cwd=work)
    (sdist,) = work.glob("full/*.tar.gz")
    (wheel,) = work.glob("full/*-py3-none-any.whl")
    (client,) = work.glob("client/*-py3-none-any.whl")
    return sdist, wheel, client


def check_sdist_contents(sdist: Path, source: Path) -> None:
    """Raise DistError if the sdist is too large, or has a large file or one not in `source`."""
    problems = []
    if sdist.stat().st_size > SDIST_BYTES_MAX:
        problems.append(f"it is larger than {SDIST_BYTES_MAX // 2**20} MiB")
    with tarfile.open(sdist) as archive:
        for member in archive:
            path = member.name.partition("/")[2]
            if path != "PKG-INFO" and not (source / path).exists():
                problems.append(f"{path} is not in the commit")
            if member.size > FILE_BYTES_MAX:
                problems.append(f"{path} is larger than {FILE_BYTES_MAX // 2**20} MiB")
    if problems:
        raise DistError(
            f"{sdist.name} was rejected: {'; '.join(problems)}. "
            "Add unwanted files to the sdist's `exclude` list in pyproject.toml."
        )


def check_installations(wheel: Path, client: Path, work: Path) -> None:
    """Install each wheel into its own environment, and write and read a key with it."""
    server_bin = install(wheel, work / "server-env")
    run(server_bin / "python", "-I", "-c", CHECK_EMBEDDED, cwd=work)

    client_bin = install(client, work / "client-env")
    print("Running the client wheel against a cluster.", flush=True)
    with cluster(server_bin / "shardkv", work) as endpoint:
        run(
            server_bin / "shardkv", "put", "--endpoints", endpoint, "from-server", "hello", cwd=work
        )
        run(client_bin / "python", "-I", "-c", CHECK_CLIENT, endpoint, cwd=work)


def install(file: Path, directory: Path) -> Path:
    """Install a file into a new virtual environment, and return its `bin` directory."""
    print(f"Checking {file.name}.", flush=True)
    run(sys.executable, "-m", "venv", "--without-pip", directory, cwd=directory.parent)
    pip = (sys.executable, "-m", "pip", "--python", directory / "bin/python")
    run(*pip, "install", "--no-compile", file, cwd=directory.parent)
    return directory / "bin"


@contextmanager
def cluster(shardkv: Path, work: Path) -> Iterator[str]:
    """Run `shardkv up` until the block ends, and yield the address of its first node."""
    port, log = free_base_port(nodes=3), work / "up.log"
    command = [str(shardkv), "up", "--data", "data", "--base-port", str(port)]
    with log.open("wb") as output:
        up = subprocess.Popen(command, cwd=work, env=environment(), stdout=output, stderr=output)
    try:
        deadline = time.monotonic() + CLUSTER_SECONDS_MAX
        while b"\nready" not in log.read_bytes():
            if up.poll() is not None or time.monotonic() > deadline:
                raise DistError(f"`shardkv up` did not become ready:\n{log.read_text()}")
            time.sleep(0.1)
        yield f"127.0.0.1:{port}"
    finally:
        up.terminate()
        try:
            up.wait(CLUSTER_SECONDS_MAX)
        finally:
            up.kill()


def environment() -> dict[str, str]:
    """Return the environment without the variables that select other code or another cluster."""
    return {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("PYTHON", "SHARDKV_"))
    }


def run(*command: str | Path, cwd: Path) -> str:
    """Run a command and return its output."""
    words = [str(word) for word in command]
    try:
        done = subprocess.run(
            words,
            cwd=cwd,
            env=environment(),
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=COMMAND_SECONDS_MAX,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise DistError(f"{shlex.join(words)} failed: {error}") from error
    if done.returncode:
        raise DistError(
            f"{shlex.join(words)} exited with status {done.returncode}:\n{done.stdout}{done.stderr}"
        )
    return done.stdout


if __name__ == "__main__":
    main()

"""An operator's shell on a machine that runs a cluster with authentication, and a writer.

The machine is a network namespace, so the manual's commands run with their own port numbers, and
firewall rules affect nothing else.
"""

import os
import re
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from tests.support import shard_writer
from tests.support.containers import Namespace
from tests.support.processes import environment, is_running, wait_for
from tests.support.versions import RELEASES, version_of

OLD_RELEASE = "0.10.0"
_PROGRAM = f"""#!/bin/sh
if [ "$1" = ctl ] && [ -n "$CTL_TIMEOUT" ]; then set -- "$@" --timeout "$CTL_TIMEOUT"; fi
exec {sys.executable} -m shardkv "$@"
"""


def client_port(node: str) -> int:
    return 7400 + 10 * (int(node[1:]) - 1)


class Job:
    """A command line that runs in its own process group."""

    def __init__(self, process: subprocess.Popen[bytes], output: Path) -> None:
        self.process, self.output = process, output.read_text

    def has_exited(self) -> bool:
        """Check without reaping the process, so that the PID in a `LOCK` file is not reused."""
        return not is_running(self.process.pid)

    def wait(self) -> int:
        wait_for(self.has_exited, f"the end of {self.process.args}", 90)
        return self.process.wait()

    def kill(self) -> None:
        if self.process.returncode is None:
            with suppress(ProcessLookupError):
                os.killpg(self.process.pid, signal.SIGKILL)
            wait_for(self.has_exited, f"the end of {self.process.args}")


class OperatorShell:
    """Runs command lines in `directory`, whose subdirectory `data` holds the cluster."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.nodes: dict[str, Job] = {}
        self.jobs: list[Job] = []
        self._namespace = Namespace()
        program = directory / "bin" / "shardkv"
        program.parent.mkdir()
        program.write_text(_PROGRAM)
        program.chmod(0o755)
        self._variables = environment(
            PATH=f"{program.parent}:{os.environ['PATH']}",
            COLUMNS="160",
            XDG_CONFIG_HOME=str(directory / "config"),
            SHARDKV_BALLAST_BYTES="65536",
        )

    def start_cluster(self, nodes: int, *, old: bool) -> None:
        if old:
            version_of(RELEASES[OLD_RELEASE], self.directory / "old")
        prefix = "env PYTHONPATH=$PWD/old " * old
        flags = f"--nodes {nodes} --groups 2 --shards {shard_writer.SHARDS}"
        up = self.begin(f"exec {prefix}shardkv up {flags}")
        try:
            wait_for(lambda: "ready" in up.output().splitlines(), "the cluster")
            self.run("shardkv ctl growth off && shardkv user add ops --operate --token ops.token")
            self._variables["SHARDKV_TOKEN_FILE"] = "ops.token"
            self.run("shardkv access on --yes")
        finally:
            up.process.send_signal(signal.SIGINT)
            up.wait()
        for number in range(1, nodes + 1):
            self.start_node(f"{prefix}shardkv node --data ./data/n{number}")
        self.run("shardkv ctl wait")
        self._writer = self.begin(f"exec {sys.executable} - < {shard_writer.__file__}")
        self.check_writable()

    def begin(self, line: str, **variables: str) -> Job:
        output = self.directory / f"{len(self.jobs)}.out"
        with output.open("wb") as file:
            process = subprocess.Popen(
                [*self._namespace.enter, "sh", "-c", line],
                cwd=self.directory,
                env=self._variables | variables,
                stdin=subprocess.DEVNULL,
                stdout=file,
                stderr=file,
                start_new_session=True,
            )
        self.jobs.append(Job(process, output))
        return self.jobs[-1]

    def run(self, line: str) -> str:
        """Run a command line that must succeed, and return its output."""
        job = self.begin(line)
        assert job.wait() == 0, f"$ {line}\n{job.output()}"
        return job.output()

    def start_node(self, line: str) -> None:
        """Run a node in the background, and wait until it listens or has exited."""
        (name,) = re.findall(r"data/(n\d)", line)
        job = self.begin(f"exec {line}")
        sockets = [*self._namespace.enter, "ss", "--listening", "--tcp", "--processes"]
        wait_for(
            lambda: (
                job.has_exited() or b"pid=%d," % job.process.pid in subprocess.check_output(sockets)
            ),
            f"the start of {name}",
            pause=0.1,
        )
        # A node that is stopping releases its directory before it exits, so only the outcome tells.
        if job.has_exited() and name in self.running():
            assert job.wait() == 5, "the directory is in use"
        else:
            self.nodes[name] = job

    def running(self) -> set[str]:
        return {name for name, job in self.nodes.items() if not job.has_exited()}

    def check_writable(self) -> None:
        """Check that no write has failed so far, and that every shard accepts another one."""
        writer = self._writer
        rounds = len(writer.output()) + 2
        wait_for(lambda: len(writer.output()) >= rounds or writer.has_exited(), "more writes")
        assert set(writer.output()) == {"."} and not writer.has_exited(), writer.output()

    def transcript(self) -> str:
        """Return the latest commands and the end of their output, for a failure message."""
        return "\n".join(
            f"$ {job.process.args[-1]}\n{job.output()[-600:]}" for job in self.jobs[-12:]
        )

    def close(self) -> None:
        for job in self.jobs:
            job.kill()
            job.process.wait()
        self._namespace.close()

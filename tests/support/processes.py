"""Starts and monitors clusters of real processes, injects faults, and always cleans up.

All waits poll until a deadline instead of sleeping for a fixed time. Signals are sent only to
processes whose command line contains the test's directory.
"""

import asyncio
import json
import os
import re
import shlex
import signal
import socket
import subprocess
import sys
import time
from collections.abc import AsyncIterator, Callable, Coroutine, Iterator, Mapping, Sequence
from contextlib import asynccontextmanager, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ruamel.yaml import YAML

from labrpc.grpc.transport import GrpcTransport
from labrpc.system.processes import running_processes
from shardkv.client.credentials import read_token_file
from shardkv.cluster.admin.operator import Operator
from shardkv.protocol.admin import NodeStatus, ReplicaStatus
from tests.support.partial_results import check_status
from tests.support.platforms import IS_LINUX, require_linux
from tests.support.ports import free_base_port
from tests.support.timeouts import PollingTimeout, Stopwatch, WaitTimeout

ROOT = Path(__file__).parents[2]
SOON = 20.0
"""The timeout for what takes 2 s on an idle machine. Only a failing test waits this long."""
START_SECONDS = 60.0
"""The timeout for starting a cluster, which may have to compile its sources first."""
PROGRAM = (sys.executable, "-m", "shardkv")
NODE_LINE = re.compile(r"(\w+) client (\S+) pid (\d+)")
EXIT_REPORT = re.compile(r"(n\d+) (.+); (?:restart it|start it again) with: (.+)")  # also in 0.3.0

LISTENING = "0A"

Seen = Mapping[str, NodeStatus | None]


def environment(**more: str) -> dict[str, str]:
    """Return our environment without the variables that would affect the programs under test."""
    kept = {key: value for key, value in os.environ.items() if not key.startswith("SHARDKV_")}
    kept["SHARDKV_FREE_PERCENT_MIN"] = "0"  # Tests must not depend on how full the disk is.
    return kept | {"PYTHONWARNINGS": "error", "PYTHONUNBUFFERED": "1"} | more


def longest_log(database: Path) -> int:
    """Return the used length of a database's longest write-ahead log, excluding trailing zeros."""
    return max(len(log.read_bytes().rstrip(b"\0")) for log in database.glob("*.log"))


def wait_for[T](
    condition: Callable[[], T], what: str, seconds: float = SOON, *, pause: float = 0.01
) -> T:
    """Poll until the result is true, and return it. `what` is used in the failure message."""
    patience = PollingTimeout(seconds)
    while not (found := condition()):
        if patience.has_expired():
            raise WaitTimeout(f"not within {seconds:g} s: {what}")
        time.sleep(pause)
    return found


def is_running(pid: int) -> bool:
    """Return whether the process exists and is not a zombie.

    A process looks like a zombie once its first thread exits, but holds its ports and locks until
    its last thread does.
    """
    if not IS_LINUX:
        return any(each == pid for each, _, _ in running_processes())
    try:
        stat = Path(f"/proc/{pid}/stat").read_text()
    except FileNotFoundError, ProcessLookupError:
        return False
    fields = stat.rpartition(")")[2].split()
    return fields[0] not in "ZX" or int(fields[17]) > 1


def connections_of(pid: int) -> list[tuple[str, str]]:
    """Return the local and remote address of each open TCP connection of a process."""
    require_linux("/proc")
    sockets = set()
    for file in Path(f"/proc/{pid}/fd").iterdir():
        with suppress(FileNotFoundError):  # it was closed just now
            sockets.add(os.readlink(file))
    found = []
    for table in ("tcp", "tcp6"):
        for line in Path(f"/proc/{pid}/net/{table}").read_text().splitlines()[1:]:
            _, here, there, state, *_, inode = line.split()[:10]
            if state != LISTENING and f"socket:[{inode}]" in sockets:
                found.append((here[-13:], there[-13:]))  # an IPv4 address is the IPv6 one's suffix
    return found


def processes_naming(directory: Path) -> list[int]:
    """Return every process whose command line refers to something in the directory."""
    name = os.fsencode(directory)
    return [
        pid
        for pid, words in command_lines().items()
        if pid != os.getpid()
        and any(word == name or word.startswith(name + b"/") for word in words)
    ]


def command_lines() -> dict[int, list[bytes]]:
    """Return the arguments of every process. Without `/proc`, they are split at spaces."""
    if not IS_LINUX:
        listing = subprocess.check_output(["ps", "-Aww", "-o", "pid=", "-o", "command="])
        return {int(pid): words for pid, *words in map(bytes.split, listing.splitlines())}
    found = {}
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit():
            with suppress(OSError):  # it has just exited
                found[int(entry.name)] = (entry / "cmdline").read_bytes().split(b"\0")
    return found


@dataclass(frozen=True, slots=True)
class ProgramResult:
    """A program's exit status and output."""

    status: int
    out: bytes
    err: str
    seconds: float
    """The duration, as measured by a `Stopwatch`."""


def run_program(
    *arguments: str | bytes, stdin: bytes = b"", seconds: float = 30, **env: str
) -> ProgramResult:
    """Run `shardkv ARGUMENTS` to completion."""
    watch = Stopwatch()
    done = subprocess.run(
        [*PROGRAM, *arguments],
        input=stdin,
        capture_output=True,
        timeout=seconds,
        cwd=ROOT,
        env=environment(**env),
        check=False,
    )
    ended = ProgramResult(done.returncode, done.stdout, done.stderr.decode(), watch.seconds())
    return _checked(arguments, ended)


def _checked(words: Sequence[str | bytes], ended: ProgramResult) -> ProgramResult:
    """Apply the rules that hold for every command."""
    assert "Traceback" not in ended.err, ended.err
    check_status(words, ended.status, ended.out.decode(errors="replace"), ended.err)
    return ended


_WARM = """
import gc, json, os, sys
from shardkv.cli.main import COMMANDS, run
import shardkv.aio, shardkv.process.node, shardkv.process.up, shardkv.cluster.admin.configuration
from shardkv.cli import import_command, keys, nodes, status
gc.collect(); gc.freeze()
for line in sys.stdin:
    order = json.loads(line)
    pid = os.fork()
    if not pid:
        for number, name in enumerate(order["streams"]):
            mode = os.O_RDONLY if number == 0 else os.O_WRONLY
            os.dup2(os.open(name, mode), number)
        os.environ.update(order["env"])
        status = 70
        try:
            status = run(order["words"])
            sys.stdout.flush()
        except SystemExit as end:
            status = end.code
        finally:
            os._exit(status)
    print(pid, flush=True)
    print(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]), flush=True)
"""


class ForkServer:
    """Runs commands, one at a time, each in a process forked from one with all imports done.

    This runs the same code as `shardkv`, but saves a third of a second of imports per command. If
    a test is interrupted before it reads its command's result, the next command gets a new parent
    process. Otherwise, every later command would receive the result of the previous one.

    Args:
        directory: The directory for the commands' standard streams.
        prefix: A wrapper command line, for example to run the commands in a pod.
    """

    def __init__(self, directory: Path, *, prefix: Sequence[str] = ()) -> None:
        self._streams = [directory / f"warm.{name}" for name in ("in", "out", "err")]
        self._prefix = prefix
        self._start()

    def _start(self) -> None:
        self._process = subprocess.Popen(
            [*self._prefix, sys.executable, "-c", _WARM],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            cwd=ROOT,
            env=environment(),
            text=True,
        )
        self._watch = Stopwatch()
        self._is_idle = True
        self._command: int | None = None  # the PID of the running command

    def run(self, *words: str | bytes, stdin: bytes = b"", **env: str) -> ProgramResult:
        """Run `shardkv WORDS` to completion."""
        self.begin(*words, stdin=stdin, **env)
        return self.end()

    def begin(self, *words: str | bytes, stdin: bytes = b"", **env: str) -> int:
        """Start `shardkv WORDS` and return its PID. The caller must then call `end`."""
        if not self._is_idle:
            self.close()
            self._start()
        assert self._process.stdin is not None
        self._is_idle, self._words = False, words
        for stream, content in zip(self._streams, (stdin, b"", b""), strict=True):
            stream.write_bytes(content)
        order = {
            "words": [os.fsdecode(word) for word in words],
            "streams": [str(stream) for stream in self._streams],
            "env": env,
        }
        self._watch = Stopwatch()
        self._process.stdin.write(json.dumps(order) + "\n")
        self._process.stdin.flush()
        self._command = int(self._answer())
        return self._command

    def stderr_so_far(self) -> str:
        """Return the running command's standard error so far."""
        return self._streams[2].read_text()

    def end(self) -> ProgramResult:
        """Wait for the running command to exit."""
        status = int(self._answer())
        self._is_idle, self._command = True, None
        ended = ProgramResult(
            status, self._streams[1].read_bytes(), self.stderr_so_far(), self._watch.seconds()
        )
        return _checked(self._words, ended)

    def _answer(self) -> str:
        assert self._process.stdout is not None
        line = self._process.stdout.readline()
        assert line, f"the forking process exited with {self._process.wait()}"
        return line

    def close(self) -> None:
        assert self._process.stdin is not None and self._process.stdout is not None
        if not self._is_idle:
            self._process.kill()
            if self._command is not None:
                with suppress(ProcessLookupError):
                    os.kill(self._command, signal.SIGKILL)
        with suppress(BrokenPipeError):  # it exited while a command was being sent
            self._process.stdin.close()
        self._process.stdout.close()
        self._process.wait(SOON)


@dataclass(slots=True)
class Node:
    """A node of the cluster. `process` is set once the test itself has restarted it."""

    name: str
    client: str
    peer: str
    data: Path
    pid: int
    process: subprocess.Popen[bytes] | None = None


class Cluster:
    """One `shardkv up` and its nodes, in a directory.

    Args:
        directory: An empty directory, or one in which a cluster was started before.
        data: The cluster's data directory, inside `directory`.
        settings: `SHARDKV_...` variables for every node's environment.
    """

    def __init__(
        self,
        directory: Path,
        *,
        nodes: int = 3,
        groups: int = 1,
        replicas: int = 3,
        shards: int = 8,
        data: Path | None = None,
        settings: Mapping[str, str] | None = None,
    ) -> None:
        self.directory = directory
        directory.mkdir(exist_ok=True)
        self.data = data or directory / "data"
        # Keep the ballast small, because tests copy node directories. One test overrides this.
        self.settings = {"SHARDKV_BALLAST_BYTES": "65536"} | dict(settings or {})
        self.nodes: dict[str, Node] = {}
        self.base_port = free_base_port(nodes + 3)
        self.flags = [
            *("--nodes", str(nodes), "--groups", str(groups), "--replicas", str(replicas)),
            *("--shards", str(shards), "--base-port", str(self.base_port)),
        ]
        self.token: Path | None = None
        """The file with an operator's token, once there is one (`auth_setup.py`)."""
        self._runs = 0
        self._warm: ForkServer | None = None
        self._started: list[subprocess.Popen[bytes]] = []
        self._up: subprocess.Popen[bytes] | None = None

    def leaked_connections(self) -> list[tuple[str, str]]:
        """Return the nodes' open connections whose other end is neither a node nor this process.

        Nodes connect to each other and to themselves on demand. They keep those connections, which
        use a few files and tasks, so the total number of open connections would not reveal a leak.
        """
        held = [connections_of(node.pid) for node in self.nodes.values()]
        known = {here for one in [*held, connections_of(os.getpid())] for here, _ in one}
        return [ends for one in held for ends in one if ends[1] not in known]

    # Starting

    def start(self, *flags: str) -> None:
        """Run `shardkv up`, and wait until it prints `ready`."""
        self.begin(*flags)
        self.wait_ready()

    def begin(self, *flags: str) -> None:
        """Start `shardkv up` without waiting for its output."""
        assert self._up is None or self._up.poll() is not None, "up is already running"
        self._runs += 1
        self._out = self.directory / f"up.{self._runs}.out"
        self._err = self.directory / f"up.{self._runs}.err"
        with self._out.open("wb") as out, self._err.open("wb") as err:
            self._up = subprocess.Popen(
                [*PROGRAM, "up", "--data", str(self.data), *(flags or self.flags)],
                stdin=subprocess.DEVNULL,
                stdout=out,
                stderr=err,
                cwd=self.directory,
                env=environment(**self.settings),
            )

    def wait_ready(self) -> None:
        """Wait until `up` has printed its last line, and parse its output."""
        up = self.up
        wait_for(
            lambda: "ready" in self.lines() or up.poll() is not None,
            "ready",
            START_SECONDS,
        )
        assert up.poll() is None, f"up ended with {up.poll()}: {self.up_stderr()}"
        listed = YAML(typ="safe").load((self.data / "cluster.yaml").read_text())
        self.endpoints: list[str] = listed["endpoints"]
        self.cluster = bytes.fromhex(listed["cluster"])
        *nodes, page = self.lines()[:-1]
        first = next(iter(listed["nodes"].values()))
        assert page in (f"page {way}://{first['http']}/" for way in ("http", "https")), page
        for line in nodes:
            match = NODE_LINE.fullmatch(line)
            assert match, f"an unexpected line: {line!r}"
            name, client, pid = match.groups()
            joined = self.data / name
            place = listed["nodes"].get(name) or {
                "peer": "",
                "data": joined,
                **YAML(typ="safe").load((joined / "node.yaml").read_text()),
            }
            assert place["client"] == client
            self.nodes[name] = Node(name, client, place["peer"], Path(place["data"]), int(pid))

    @property
    def up(self) -> subprocess.Popen[bytes]:
        assert self._up is not None
        return self._up

    def lines(self) -> list[str]:
        """Return the lines that `up` has printed."""
        return self._out.read_text().splitlines()

    def up_stderr(self) -> str:
        """Return what `up` has printed on standard error."""
        return self._err.read_text()

    # Fault injection

    def kill(self, name: str) -> None:
        """kill -9."""
        self.send(name, signal.SIGKILL)
        self.wait_ended(name)

    def pause(self, name: str) -> None:
        self.send(name, signal.SIGSTOP)

    def resume(self, name: str) -> None:
        self.send(name, signal.SIGCONT)

    def send(self, name: str, number: signal.Signals) -> None:
        os.kill(self.nodes[name].pid, number)

    def wait_ended(self, name: str, seconds: float = SOON) -> None:
        """Wait until the node's process is gone, or is a zombie that has not been reaped."""
        wait_for(lambda: not self.runs(name), f"the end of {name}", seconds)

    def runs(self, name: str) -> bool:
        node = self.nodes[name]
        if node.process is not None:
            return node.process.poll() is None
        return is_running(node.pid)

    def crash(self) -> None:
        """Kill `up` and all nodes at once with kill -9."""
        for node in self.nodes.values():
            if self.runs(node.name):
                os.kill(node.pid, signal.SIGKILL)
        self.up.kill()
        self.up.wait()
        for name in self.nodes:
            self.wait_ended(name)

    def interrupt(self, number: signal.Signals = signal.SIGINT) -> int:
        """Ask `up` to stop the cluster, and return its exit status."""
        self.up.send_signal(number)
        return self.up.wait(SOON)

    # Single nodes

    def exit_report(self, name: str) -> tuple[str, list[str]]:
        """Return what `up` reports for an exited node: how it exited, and its restart command."""

        def said() -> tuple[str, list[str]] | None:
            for line in reversed(self.up_stderr().splitlines()):
                match = EXIT_REPORT.search(line)
                if match and match[1] == name:
                    return match[2], shlex.split(match[3])
            return None

        return wait_for(said, f"a word of up about the end of {name}")

    def restart(
        self, name: str, *, wait: bool = True, program: Sequence[str] | None = None
    ) -> subprocess.Popen[bytes]:
        """Restart a node with the command that `up` printed, or with another `program`."""
        node = self.nodes[name]
        assert not self.runs(name)
        if node.process is None:
            words = self.exit_report(name)[1]
            assert words == ["shardkv", "node", "--data", str(node.data)]
        process = self.start_node(node.data, program=program or PROGRAM)
        node.process, node.pid = process, process.pid
        if wait:
            wait_for(
                lambda: listens(node.client) or process.poll() is not None, f"{name} listening"
            )
            assert process.poll() is None, f"{name} ended with {process.poll()}"
        return process

    def start_node(
        self,
        data: Path,
        *flags: str,
        prefix: Sequence[str] = (),
        program: Sequence[str] = PROGRAM,
    ) -> subprocess.Popen[bytes]:
        """Run `shardkv node --data DATA`, with its standard error redirected to a file."""
        with (self.directory / f"{data.name}.err").open("ab") as err:
            process = subprocess.Popen(
                [*prefix, *program, "node", "--data", str(data), *flags],
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=err,
                cwd=ROOT,
                env=environment(**self.settings),
            )
        self._started.append(process)
        return process

    def adopt(self, process: subprocess.Popen[bytes]) -> None:
        """Track a node that a test started itself, so that `close` waits for it too."""
        self._started.append(process)

    def cli(self, *words: str | bytes, stdin: bytes = b"", **env: str) -> ProgramResult:
        """Run a command against this cluster. Only one may run at a time."""
        if self._warm is None:
            self._warm = ForkServer(self.directory)
        logins = str(self.directory / "config")  # not the logins of the user who runs the tests
        env = {"SHARDKV_ENDPOINTS": ",".join(self.endpoints), "XDG_CONFIG_HOME": logins, **env}
        return self._warm.run(*words, stdin=stdin, **env)

    def disable_rebalancing(self) -> None:
        """Run `ctl growth off`, so that groups and replicas stay where the test puts them."""
        ended = self.cli("ctl", "growth", "off")
        assert ended.status == 0, ended

    # Shutdown

    def close(self) -> None:
        """Stop every process whose command line refers to our directory."""
        deadline = time.monotonic() + SOON
        if self._warm is not None:
            self._warm.close()
        if self._up is not None and self._up.poll() is None:
            self._up.kill()
            self._up.wait()
        while pids := [pid for pid in processes_naming(self.directory) if is_running(pid)]:
            assert time.monotonic() < deadline, f"these processes did not exit: {pids}"
            for pid in pids:
                for number in (signal.SIGKILL, signal.SIGCONT):
                    try:
                        os.kill(pid, number)
                    except ProcessLookupError:
                        break
            time.sleep(0.01)
        for process in self._started:  # including those that a restart replaced
            process.wait()

    def logs(self) -> str:
        """Return the end of every node's log, for a failure message."""
        tails = []
        for name, node in self.nodes.items():
            log = node.data / "node.log"
            lines = log.read_text().splitlines()[-25:] if log.exists() else ["no log"]
            tails += [f"--- {name} ---", *lines]
        return "\n".join([*tails, "--- up ---", self.up_stderr()])

    # Inspection

    def wait_until_healthy(self, seconds: float = SOON) -> None:
        """Wait until every node is running and every replica has caught up."""

        async def wait() -> None:
            async with self.status_poller() as poller:
                await poller.wait_caught_up(seconds)

        run(wait(), seconds + 70)

    @asynccontextmanager
    async def status_poller(self) -> AsyncIterator["StatusPoller"]:
        """Return an observer that polls the status of the cluster's nodes."""
        shown = read_token_file(self.token).wire_form if self.token is not None else b""
        transport = GrpcTransport(self.cluster, "test", credential=lambda _: shown)
        try:
            yield StatusPoller(Operator(transport, {n.name: n.client for n in self.nodes.values()}))
        finally:
            await transport.close()


def listens(address: str) -> bool:
    """Return whether the address accepts connections."""
    host, _, port = address.rpartition(":")
    with socket.socket() as probe:
        probe.settimeout(0.2)
        return probe.connect_ex((host, int(port))) == 0


class StatusPoller:
    """Polls the status of a cluster's nodes until a condition holds."""

    def __init__(self, operator: Operator) -> None:
        self._operator = operator

    async def until[T](self, condition: Callable[[Seen], T], what: str, seconds: float = SOON) -> T:
        """Poll the nodes' status until the result is true, and return it."""
        patience = PollingTimeout(seconds)
        while True:
            seen = await self._operator.observe()
            if found := condition(seen):
                return found
            if patience.has_expired():
                raise WaitTimeout(f"not within {seconds:g} s: {what}\n{format_status(seen)}")
            await asyncio.sleep(0.02)

    async def leader(self, gid: int, *, other_than: str = "") -> str:
        """Wait until a group has a leader, and return its node."""
        return await self.until(
            lambda seen: leader_in(seen, gid, other_than), f"a leader of group {gid}"
        )

    async def wait_caught_up(self, seconds: float = SOON) -> None:
        """Wait until every node responds, every group has a leader, and all replicas catch up.

        The target is each group's commit index when first seen, since it keeps rising under load.
        """
        commits: dict[int, int] = {}
        await self.until(
            lambda seen: is_caught_up(seen, commits), "the cluster whole and caught up", seconds
        )


def leader_in(seen: Seen, gid: int, other_than: str = "") -> str:
    """Return the node that claims to lead in the highest term, or "" if there is none."""
    leaders = [
        (replica.term, name)
        for name, replica in replicas_in(seen, gid)
        if replica.leads and name != other_than
    ]
    return max(leaders, default=(0, ""))[1]


def replicas_in(seen: Seen, gid: int) -> Iterator[tuple[str, ReplicaStatus]]:
    """Return every replica of a group, with its node."""
    for name, status in seen.items():
        if status is not None and (replica := status.replica(gid)) is not None:
            yield name, replica


def is_caught_up(seen: Seen, commits: dict[int, int]) -> bool:
    """Return whether all nodes respond, all groups have leaders and all replicas reach `commits`.

    Groups missing from `commits` are added to it with their current commit index.
    """
    if any(status is None or status.state != "running" for status in seen.values()):
        return False
    gids = {replica.gid for status in seen.values() if status for replica in status.replicas}
    for gid in gids:
        leader = leader_in(seen, gid)
        if not leader:
            return False
        replicas = dict(replicas_in(seen, gid))
        if replicas.keys() != {member.node for member in replicas[leader].voters}:
            return False
        commit = commits.setdefault(gid, replicas[leader].commit)
        if any(replica.applied < commit or replica.stopped for replica in replicas.values()):
            return False
    return True


def format_status(seen: Seen) -> str:
    """Summarize the nodes' status in a few lines."""
    lines = []
    for name, status in seen.items():
        if status is None:
            lines.append(f"{name} silent")
            continue
        replicas = ", ".join(
            f"{r.gid}: {r.role} t{r.term} c{r.commit} a{r.applied}{r.stopped and ' STOPPED'}"
            for r in status.replicas
        )
        lines.append(f"{name} {status.state} config {status.config_number} [{replicas}]")
    return "\n".join(lines)


def run[T](scenario: Coroutine[Any, Any, T], seconds: float = 90) -> T:
    """Run a scenario on a new event loop."""

    async def bounded() -> T:
        async with asyncio.timeout(seconds):
            return await scenario

    return asyncio.run(bounded())


@contextmanager
def running(directory: Path, **shape: Any) -> Iterator[Cluster]:
    """Yield a ready cluster, and always stop all of its processes afterwards."""
    cluster = Cluster(directory, **shape)
    try:
        cluster.start()
        yield cluster
    except BaseException:
        sys.stderr.write(cluster.logs() + "\n")
        raise
    finally:
        cluster.close()

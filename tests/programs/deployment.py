"""Runs the processes of a third-party program, watches them, and kills nodes under them."""

import json
import re
import subprocess
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import redis

from tests.programs.accounting import Account, account_for
from tests.support.processes import Cluster, PollingTimeout, run, wait_for
from tests.support.redis_gateways import program

GROUPS = (1, 2)
OUTAGE_SECONDS = 15
"""How long two of the three nodes stay down. Their restart adds to the outage."""
STALL_SECONDS = 90
"""How long a program may make no progress."""
ERROR = re.compile(r"Traceback|ERROR|CRITICAL")


def numbers_in(file: Path) -> list[int]:
    """Return the numbers in a file that has one per line, in ascending order."""
    return sorted(map(int, file.read_text().split()))


def leader_of(cluster: Cluster, gid: int) -> str:
    """Return the name of the node that leads a group."""

    async def leader() -> str:
        async with cluster.status_poller() as poller:
            return await poller.leader(gid)

    return run(leader())


class Deployment:
    """The processes of one program, and the servers that they use.

    Args:
        stack: Stops the processes when the test ends.
        directory: Holds the processes' output.
        cluster: The cluster behind the gateways, or None if the server is a real Redis.
        urls: The URLs of the two gateways.

    Attributes:
        client: A client for pre-filling and inspecting keys.
        env: The environment of the processes; see `jobs.py`.
    """

    def __init__(
        self, stack: ExitStack, directory: Path, cluster: Cluster | None, urls: Sequence[str]
    ) -> None:
        self.urls = urls
        self.client = stack.enter_context(redis.Redis.from_url(urls[0], socket_timeout=120))
        self._stack, self._directory, self._cluster = stack, directory, cluster
        self._runs = directory / "runs"
        self._acknowledged = directory / "acknowledged"
        self._unacknowledged = directory / "unacknowledged"
        for file in (self._runs, self._acknowledged, self._unacknowledged):
            file.touch()
        self._checked_bytes: dict[Path, int] = {}
        self._logs: dict[subprocess.Popen[bytes], Path] = {}
        self._services: list[subprocess.Popen[bytes]] = []
        self.env = {
            "JOBS_URL": urls[0],
            "JOBS_OTHER_URL": urls[1],
            "JOBS_FILE": str(self._runs),
            "JOBS_ACKNOWLEDGED": str(self._acknowledged),
            "JOBS_UNACKNOWLEDGED": str(self._unacknowledged),
            "PYTHONWARNINGS": "ignore",  # Third-party warnings are not failures of the gateway.
        }

    def serve(self, *words: object, **env: str) -> None:
        """Start a process, such as a worker, that must keep running until the test ends."""
        self._services.append(self._start(words, env))

    def call(self, *words: object) -> Any:
        """Run a command to completion, and return the JSON that it printed last."""
        process = self._start(words, {})
        self.wait(lambda: process.poll() is not None, f"the end of {words}", seconds=300)
        return json.loads(self._logs[process].read_text().splitlines()[-1])

    def runs(self) -> list[int]:
        """Return the number of each job that has run, once for each run, in ascending order."""
        return numbers_in(self._runs)

    def wait(
        self, is_done: Callable[[], object], what: str, seconds: float = STALL_SECONDS
    ) -> None:
        """Wait for a condition, but fail as soon as a process crashes or logs an error."""

        def check() -> object:
            done = is_done()
            self._check_processes()
            return done

        wait_for(check, what, seconds, pause=0.1)

    def settle(self, remaining: Callable[[], int]) -> None:
        """Wait until no work remains, or until the amount has stopped changing.

        A stall is no failure here, so that the accounting can say what became of the jobs.
        """
        while (seen := remaining()) > 0:
            patience = PollingTimeout(STALL_SECONDS)
            while remaining() == seen:
                if patience.has_expired():
                    return
                self._check_processes()
                time.sleep(0.1)

    def account(self, *words: object) -> Account:
        """Classify every job, given the command that prints the library's records."""
        records = self.call(*words)
        submitted = map(numbers_in, (self._acknowledged, self._unacknowledged))
        return account_for(*submitted, self.runs(), records)

    def run_jobs_through_faults(self, app: Sequence[object], count: int) -> set[int]:
        """Run `count` acknowledged jobs in three rounds: a failover, an outage and a failover.

        In each round, one producer submits three quarters of the jobs. The fault begins when a
        quarter have run, and a second producer then submits the rest into the fault.

        Args:
            app: The program's command line, to which `submit FIRST END` is appended.
            count: The number of jobs.

        Returns:
            The numbers of the acknowledged jobs of the round with the outage.
        """
        rounds = [range(count * at // 3, count * (at + 1) // 3) for at in range(3)]
        with self._round(app, rounds[0]) as submit_rest, self._leader_killed(GROUPS[0]):
            submit_rest()
            self._finish_jobs()
        before = set(numbers_in(self._acknowledged))
        with self._round(app, rounds[1]) as submit_rest, self._quorum_lost():
            rest = submit_rest()
            restart_at = time.monotonic() + (OUTAGE_SECONDS if self._cluster else 0)
            self.wait(lambda: time.monotonic() >= restart_at, "the end of the outage")
            is_early = rest[0] in numbers_in(self._acknowledged)
            assert not (self._cluster and is_early), "an enqueue succeeded without a quorum"
        in_outage_round = set(numbers_in(self._acknowledged)) - before
        with self._round(app, rounds[2]) as submit_rest, self._leader_killed(GROUPS[1]):
            submit_rest()
            self._finish_jobs()
        return in_outage_round

    def run_jobs_through_failovers(self, app: Sequence[object], count: int) -> None:
        """Run jobs 0 to `count - 1` in one round per group, killing its leader in mid-round.

        Args:
            app: The program's command line, to which `submit FIRST END` is appended.
            count: The number of jobs.
        """
        for index, gid in enumerate(GROUPS):
            first, end = (count * at // len(GROUPS) for at in (index, index + 1))
            producer = self._start([*app, "submit", first, end], {})
            self._wait_for_runs(first + (end - first) // 4)
            with self._leader_killed(gid):
                assert not self._cluster or len(self.runs()) < end, "the kill came too late"
                self._wait_for_runs(end)
                self.wait(lambda ended=producer.poll: ended() is not None, "the producer's end")

    def _start(self, words: Sequence[object], env: dict[str, str]) -> subprocess.Popen[bytes]:
        log = self._directory / f"process-{len(self._logs)}.log"
        process = self._stack.enter_context(program(*map(str, words), log=log, **self.env | env))
        self._logs[process] = log
        return process

    def _wait_for_runs(self, count: int) -> None:
        while (seen := len(self.runs())) < count:
            self.wait(lambda: len(self.runs()) > seen, f"another job after {seen} of {count}")

    def _check_processes(self) -> None:
        for process, log in self._logs.items():
            status, checked = process.poll(), self._checked_bytes.get(log, 0)
            with log.open("rb") as file:
                file.seek(checked)
                output = file.read()
            self._checked_bytes[log] = checked + output.rfind(b"\n") + 1
            is_well = status is None or (status == 0 and process not in self._services)
            if not is_well or ERROR.search(output.decode(errors="replace")):
                text = log.read_text()
                error = ERROR.search(text)
                excerpt = text[error.start() :][:6000] if error else text[-6000:]
                raise AssertionError(f"{process.args} has status {status}:\n{excerpt}")

    @contextmanager
    def _round(self, app: Sequence[object], jobs: range) -> Iterator[Callable[[], range]]:
        """Yield, in mid-round, a function that starts the second producer and returns its jobs."""
        rest = jobs[len(jobs) * 3 // 4 :]

        def submit_rest() -> range:
            self._start([*app, "submit", rest.start, rest.stop], {})
            return rest

        runs_before = len(self.runs())
        self._start([*app, "submit", jobs.start, rest.start], {})
        self._wait_for_runs(runs_before + len(jobs) // 4)
        yield submit_rest
        self._finish_jobs()

    def _finish_jobs(self) -> None:
        """Wait until the producers have exited and every acknowledged job has run."""
        producers = [process for process in self._logs if process not in self._services]

        def have_exited() -> bool:
            return all(process.poll() is not None for process in producers)

        while not have_exited():
            size = self._acknowledged.stat().st_size
            self.wait(
                lambda size=size: have_exited() or self._acknowledged.stat().st_size > size,
                "another acknowledged enqueue",
            )
        self._check_processes()
        acknowledged = set(numbers_in(self._acknowledged))
        self.settle(lambda: len(acknowledged.difference(self.runs())))

    @contextmanager
    def _leader_killed(self, gid: int) -> Iterator[None]:
        with self._killed(lambda cluster: [leader_of(cluster, gid)]):
            yield

    @contextmanager
    def _quorum_lost(self) -> Iterator[None]:
        """Kill all nodes but one leader, which accepts writes that it can no longer commit."""
        with self._killed(
            lambda cluster: [*cluster.nodes.keys() - {leader_of(cluster, GROUPS[0])}]
        ):
            yield

    @contextmanager
    def _killed(self, choose: Callable[[Cluster], list[str]]) -> Iterator[None]:
        cluster = self._cluster
        if cluster is None:
            yield
            return
        victims = choose(cluster)
        for victim in victims:
            cluster.kill(victim)
        yield
        for victim in victims:
            cluster.restart(victim)
        cluster.wait_until_healthy(600)  # A node may have missed thousands of jobs.

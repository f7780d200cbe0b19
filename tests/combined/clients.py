"""Starts the client processes of a scenario, and gives them their commands."""

import json
import os
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any, Final

from tests.combined.loader import ROUND_BYTES
from tests.support.processes import ROOT, environment, wait_for

MEGABYTES: Final = int(os.environ.get("COMBINED_MB") or 60)
STEP_SECONDS: Final = 60 + MEGABYTES // 2
"""The timeout for a step whose duration grows with the data."""


@contextmanager
def timed(step: str) -> Iterator[None]:
    began = time.monotonic()
    yield
    print(f"{step}: {time.monotonic() - began:.1f} s")


class Client:
    """A process that runs `worker.py` or `record_worker.py`."""

    def __init__(self, process: subprocess.Popen[str]) -> None:
        self._process = process

    def send(self, *command: object) -> None:
        print(json.dumps(command), file=self._process.stdin, flush=True)

    def receive(self) -> Any:
        line = self._process.stdout.readline()
        assert line, f"{self._process.args[-1]} failed; its traceback is on standard error"
        return json.loads(line)

    def call(self, *command: object) -> Any:
        self.send(*command)
        return self.receive()


class Clients(list[Client]):
    """Clients that work concurrently, each on an equal share of the data."""

    def call(self, *command: object) -> list[Any]:
        for client in self:
            client.send(*command)
        return [client.receive() for client in self]

    def start_load(self, share: float = 1) -> None:
        self.call("start_load", int(share * MEGABYTES * 10**6 / len(self)))

    def progress(self) -> Counter[str]:
        """Return the number of rounds of the loads, and of each outcome of the floods."""
        return sum(map(Counter, self.call("progress")), Counter())

    def wait_for_writes(self, share: float) -> None:
        """Wait until a further share of the data has been written, and a round by each client."""
        before = [progress["rounds"] for progress in self.call("progress")]

        def is_written() -> bool:
            now = [progress["rounds"] for progress in self.call("progress")]
            rounds = [new - old for new, old in zip(now, before, strict=True)]
            return all(rounds) and sum(rounds) * ROUND_BYTES >= share * MEGABYTES * 10**6

        wait_for(is_written, "progress of the load", STEP_SECONDS, pause=0.1)

    def finish(self) -> list[dict[str, Any]]:
        results = self.call("finish")
        print(*results, sep="\n")
        return results

    def check_lock(self) -> None:
        assert self[0].call("locked_increments") == self.progress()["rounds"]

    def verify(self) -> None:
        with timed("verification"):
            print(self.call("verify"))
        wait_for(lambda: not any(self.call("unexpired_keys")), "the expiry of keys", pause=0.5)


@contextmanager
def client_processes(
    prefix: Sequence[str] = (), sources: Sequence[Path] = (ROOT, ROOT, ROOT), module: str = "worker"
) -> Iterator[Clients]:
    """Start a client for each directory in `sources`, from which it imports `shardkv`."""
    with ExitStack() as stack:
        clients = Clients()
        for number, source in enumerate(sources):
            process = subprocess.Popen(
                [*prefix, sys.executable, "-m", f"tests.combined.{module}", f"client-{number}"],
                stdin=subprocess.PIPE,
                stdout=subprocess.PIPE,
                cwd=source,
                env=environment(PYTHONPATH=str(ROOT)),
                text=True,
            )
            stack.enter_context(process)
            stack.callback(process.kill)
            clients.append(Client(process))
        yield clients

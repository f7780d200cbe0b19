"""The MapReduce worker, which requests, runs and reports tasks until the job finishes."""

import asyncio
import os
from collections.abc import Iterable, Iterator
from itertools import groupby
from operator import itemgetter
from pathlib import Path
from typing import Final

from labrpc.errors import Unknown, Unreachable
from labrpc.grpc.transport import GrpcTransport
from labs.mapreduce import files
from labs.mapreduce.apps import App
from labs.mapreduce.files import Pair
from labs.mapreduce.protocol import (
    ASK,
    CLUSTER,
    DONE,
    Exit,
    MapWork,
    ReduceWork,
    Wait,
    Work,
    address_of,
    decode_work,
    encode_done,
)

CALL_SECONDS: Final = 5.0
COORDINATOR_SECONDS: Final = 3.0
"""How long a worker that starts first waits for the coordinator."""
WAIT_SECONDS: Final = 0.1
"""The polling interval of an idle worker."""


class NoCoordinator(Exception):
    """No coordinator ever responded, because the job has finished or was never started."""


def run_map(app: App, work: MapWork, directory: Path) -> None:
    _, task, attempt = work.assignment
    contents = files.read_input(directory / work.file)
    files.write_pairs(directory, task, attempt, app.map(work.file, contents))


def run_reduce(app: App, work: ReduceWork, directory: Path) -> None:
    _, task, attempt = work.assignment
    pairs = files.read_pairs(directory, task, work.map_attempts)
    path = directory / files.reduced_name(task, attempt)
    files.write_output(path, reduce_pairs(app, pairs))


def reduce_pairs(app: App, pairs: Iterable[Pair]) -> Iterator[Pair]:
    """Reduce each distinct key once, in key order. Each key's values keep their order."""
    for key, own in groupby(sorted(pairs, key=itemgetter(0)), key=itemgetter(0)):
        yield Pair(key, app.reduce(key, [value for _, value in own]))


async def work_for(app: App, *, socket: Path, directory: Path) -> None:
    """Run tasks until the coordinator reports that the job has finished, or exits.

    The app runs in a thread, so that a long Map or Reduce does not block the connection.

    Raises:
        NoCoordinator: No coordinator responded within `COORDINATOR_SECONDS`.
    """
    transport = GrpcTransport(CLUSTER, f"worker {os.getpid()}")
    address = address_of(socket)
    met = False
    until = asyncio.get_running_loop().time() + COORDINATOR_SECONDS
    try:
        while True:
            try:
                work = decode_work(await transport.call(address, ASK, b"", timeout=CALL_SECONDS))
                met = True
                if isinstance(work, Exit):
                    return
                if isinstance(work, Wait):
                    await asyncio.sleep(WAIT_SECONDS)
                    continue
                await asyncio.to_thread(_do, app, work, directory)
                done = encode_done(work.assignment)
                await transport.call(address, DONE, done, timeout=CALL_SECONDS)
            except Unreachable as error:
                if met:
                    return  # the coordinator exits only when the job has finished
                if asyncio.get_running_loop().time() >= until:
                    raise NoCoordinator(
                        f"no coordinator at {socket}: the job has finished or was not started "
                        "in this directory"
                    ) from error
                await asyncio.sleep(WAIT_SECONDS)
            except Unknown:
                continue  # the next request finds out, and a lost task is reassigned
    finally:
        await transport.close()


def _do(app: App, work: Work, directory: Path) -> None:
    match work:
        case MapWork():
            run_map(app, work, directory)
        case ReduceWork():
            run_reduce(app, work, directory)

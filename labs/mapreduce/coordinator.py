"""The MapReduce coordinator, which assigns tasks and accepts the first completion of each."""

import asyncio
import os
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from labrpc.errors import Refused
from labrpc.grpc.transport import GrpcTransport
from labs.mapreduce import files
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
    decode_done,
    encode_work,
)
from labs.mapreduce.schedule import Phase, Schedule

LINGER_SECONDS: Final = 5.0
"""How long the coordinator keeps telling workers to exit after the job finishes.

A worker that calls later finds no coordinator, and draws the same conclusion.
"""


class Coordinator:
    """The coordinator of one job in one directory. `done` is set when all output is final.

    Args:
        inputs: The input files, one per map task, relative to the directory.
    """

    def __init__(self, inputs: Sequence[str], directory: Path, schedule: Schedule) -> None:
        self.done = asyncio.Event()
        self._inputs, self._directory, self._schedule = list(inputs), directory, schedule
        self._end_if_finished()

    async def ask(self, body: bytes) -> bytes:
        """Handle an idle worker's request for a task."""
        return encode_work(self._next())

    def _next(self) -> Work:
        if self._schedule.finished:
            return Exit()
        assignment = self._schedule.assign(asyncio.get_running_loop().time())
        if assignment is None:
            return Wait()
        if assignment.phase is Phase.MAP:
            return MapWork(assignment, self._inputs[assignment.task])
        return ReduceWork(assignment, self._schedule.map_attempts)

    async def report(self, body: bytes) -> bytes:
        """Handle a worker's report of a completed attempt."""
        try:
            ended = decode_done(body)
            counts = self._schedule.report(ended)
        except ValueError as error:
            raise Refused("INVALID_ARGUMENT", str(error)) from error
        if counts and ended.phase is Phase.REDUCE:
            files.publish(self._directory, ended.task, ended.attempt)
        self._end_if_finished()
        return b""

    def _end_if_finished(self) -> None:
        if self._schedule.finished:
            self.done.set()


async def coordinate(
    inputs: Sequence[str],
    *,
    socket: Path,
    directory: Path,
    schedule: Schedule,
    linger_seconds: float = LINGER_SECONDS,
) -> None:
    """Serve a job on `socket` until its output is final, and then for `linger_seconds`.

    Raises:
        AddressInUse, CannotListen: The socket cannot be bound.
        FileNotFoundError: An input file does not exist.
    """
    for name in inputs:
        (directory / name).stat()
    coordinator = Coordinator(inputs, directory, schedule)
    name = f"coordinator {os.getpid()}"
    transport = GrpcTransport(CLUSTER, name, address=address_of(socket))
    transport.serve(ASK, coordinator.ask)
    transport.serve(DONE, coordinator.report)
    await transport.start()
    try:
        await coordinator.done.wait()
        await asyncio.sleep(linger_seconds)
    finally:
        await transport.close()

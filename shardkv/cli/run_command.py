"""Run a child program for a command, such as `lock`, that must release a resource afterward.

Signals that would terminate or stop this process are forwarded to the program, so the program
decides when to exit and the resource is released only after that. If the program exits by itself,
any processes that it leaves behind, such as a server, keep running. In all other cases, its
descendants are terminated before the release. An intermediate process (`supervisor.py`) does this,
and survives even if this process is killed.
"""

import asyncio
import contextlib
import errno
import fcntl
import os
import signal
import sys
from collections.abc import Awaitable, Callable, Mapping, Sequence
from math import inf
from typing import Any, Final

import click

from labrpc.system.processes import adopt_orphans
from shardkv.cli import supervisor
from shardkv.cli.output import note
from shardkv.settings.sources import environment
from shardkv.util.text import shown_path

POLL_SECONDS: Final = 0.25
"""Interval between checks of the program's deadline."""
EXIT_NOT_EXECUTABLE: Final = 126
EXIT_NOT_FOUND: Final = 127
"""The exit statuses that shells use for a command that cannot be run or is not found."""
CAUGHT: Final = (signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGHUP, signal.SIGTSTP)
"""Signals that would terminate this process, or stop it while its child keeps running."""


def no_deadline() -> float:
    return inf


async def run_while(
    until: Callable[[], float],
    command: Sequence[str],
    variables: Mapping[str, str],
    signals: "SignalInterceptor",
    grace_seconds: float,
    stdin: bytes | None = None,
) -> int | None:
    """Run a program until it exits or its deadline passes.

    Args:
        until: Returns the current deadline, on the clock of `monotonic_with_suspend`.
        variables: Additional environment variables.
        grace_seconds: Seconds from SIGTERM to SIGKILL.
        stdin: The program's standard input, or None to inherit this process's.

    Returns:
        The status in the form of `Popen.returncode`, or None if the deadline passed.
    """
    adopt_orphans()  # in case the supervisor is killed
    read_end, write_end = _pipe()
    result_read, result_write = _pipe()
    program = (sys.executable, "-I", "-S", supervisor.__file__, str(read_end), str(result_write))
    try:
        process = await asyncio.create_subprocess_exec(
            *(*program, str(_terminal_job()), f"{grace_seconds:.3f}", *command),
            stdin=None if stdin is None else asyncio.subprocess.PIPE,
            env={**environment(), **variables},
            pass_fds=(read_end, result_write),
            process_group=0,
        )
    except BaseException:
        for end in (write_end, result_read):
            os.close(end)
        raise
    finally:
        os.close(read_end)
        os.close(result_write)
    ended = asyncio.ensure_future(process.communicate(stdin))
    try:
        await _drive_supervisor(ended, until, write_end, signals)
    finally:
        os.close(write_end)  # To the supervisor, this looks as if this process had been killed.
        await asyncio.wait([ended])
        result = os.read(result_read, 4096).split()
        os.close(result_read)
    if not result:
        await asyncio.to_thread(supervisor.terminate_descendants, grace_seconds)
        return -signal.SIGKILL
    if result[0] == b"refused":
        number = int(result[1])
        why = os.strerror(number)
        note(f"cannot run {shown_path(command[0])}: {why}")
        return EXIT_NOT_FOUND if number == errno.ENOENT else EXIT_NOT_EXECUTABLE
    return int(result[1]) if result[0] == b"ended" else None


async def _drive_supervisor(
    ended: "asyncio.Future[Any]",
    until: Callable[[], float],
    write_end: int,
    signals: "SignalInterceptor",
) -> None:
    """Send deadline updates and signals to the supervisor until it exits."""

    def send(verb: str, what: float) -> None:
        with contextlib.suppress(BrokenPipeError, BlockingIOError):  # It has exited or is stopped.
            os.write(write_end, f"{verb} {what}\n".encode())

    def forward(number: int) -> None:
        if number != signal.SIGTSTP:
            send("signal", number)
            return
        send("signal", signal.SIGSTOP)
        os.kill(os.getpid(), signal.SIGSTOP)
        send("signal", signal.SIGCONT)  # This process has been resumed.

    signals.forward_to(forward)
    known = inf
    while not ended.done():
        if (now := until()) != known:
            known = now
            send("until", now)
        await asyncio.wait([ended], timeout=POLL_SECONDS)


def _pipe() -> tuple[int, int]:
    """Create a pipe whose descriptors do not collide with the three standard streams."""
    ends = os.pipe()
    reads, writes = (fcntl.fcntl(end, fcntl.F_DUPFD_CLOEXEC, 3) for end in ends)
    for end in ends:
        os.close(end)
    os.set_blocking(writes, False)
    return reads, writes


def _terminal_job() -> int:
    """Return this process's group if it has a controlling terminal, else 0.

    Only members of that group can read from the terminal, whether through standard input or
    otherwise.
    """
    try:
        os.close(os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY))
    except OSError:
        return 0
    return os.getpgrp()


def exit_like_child(code: int) -> None:
    """Exit in the same way as the child did, or return if it succeeded."""
    if code == -signal.SIGINT:
        # Die from SIGINT with the default action. On any other exit status, a shell would continue
        # with the next command of its script or loop.
        sys.stdout.flush()
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        signal.raise_signal(signal.SIGINT)
    if code:
        raise click.exceptions.Exit(code if code > 0 else 128 - code)


async def with_signals(work: Callable[["SignalInterceptor"], Awaitable[int]]) -> int:
    """Return the status from `work`, or the negated number of the signal that canceled it."""
    with SignalInterceptor() as signals:
        try:
            return await work(signals)
        except asyncio.CancelledError:
            if signals.ended_by is None:
                raise
            return -signals.ended_by


class SignalInterceptor:
    """A context manager that intercepts the signals that would terminate or stop this process.

    Initially, a signal cancels the task that entered the block. Signals that were ignored at
    startup, as with `nohup` or `&` in a script, remain ignored by this process and its child.

    Attributes:
        ended_by: The signal that canceled the task.
        last_signal: The most recent termination signal.
    """

    def __init__(self) -> None:
        self.ended_by: int | None = None
        self.last_signal: int | None = None
        self._loop = asyncio.get_running_loop()
        self._intercepted: list[signal.Signals] = []
        self._queued: list[int] = []
        self._handler: Callable[[int], None] | None = None

    def __enter__(self) -> "SignalInterceptor":
        self._task = asyncio.current_task()
        self.cancel_on_signal()
        for number in CAUGHT:
            if signal.getsignal(number) is not signal.SIG_IGN:
                self._loop.add_signal_handler(number, self._on_signal, number)
                self._intercepted.append(number)
        return self

    def __exit__(self, *_: object) -> None:
        for number in self._intercepted:
            self._loop.remove_signal_handler(number)

    def cancel_on_signal(self) -> None:
        """Make subsequent signals cancel the task."""
        self.forward_to(self._cancel)

    def queue_signals(self) -> None:
        """Queue subsequent signals until a handler is set."""
        self._handler = None

    def forward_to(self, to: Callable[[int], None]) -> None:
        """Pass queued and subsequent signals to `to`."""
        self._handler = to
        waiting, self._queued = self._queued, []
        for number in waiting:
            to(number)

    def _on_signal(self, number: int) -> None:
        if number != signal.SIGTSTP:
            self.last_signal = number
        if self._handler is None:
            self._queued.append(number)
        else:
            self._handler(number)

    def _cancel(self, number: int) -> None:
        if number == signal.SIGTSTP:
            os.kill(os.getpid(), signal.SIGSTOP)
            return
        assert self._task is not None, "Signals must be used inside a task"
        self.ended_by = number
        self._task.cancel()

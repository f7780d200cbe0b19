"""Runs another program on behalf of a command that has something to leave when that has ended.

What would end this process, or stop it, goes to the program. So the program decides when it ends,
and what was held for it is left after that. What it leaves behind when it ends by itself, such as a
server, stays. In all other cases whatever came from it ends before that, too: by a process between
the two, which goes on even if this one is killed (`supervisor.py`).
"""

import asyncio
import contextlib
import errno
import fcntl
import os
import signal
import sys
from collections.abc import Callable, Mapping, Sequence
from math import inf
from typing import Any, Final

import click

from shardkv.cli import supervisor
from shardkv.settings.sources import environment
from shardkv.util.text import shown

LOOK_SECONDS: Final = 0.25
"""How often it is looked how long the program may go on."""
NOT_RUN: Final = 126
NOT_THERE: Final = 127
"""What shells say of a command that cannot be run, or is not there."""
TAKEN: Final = (signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGHUP, signal.SIGTSTP)
"""Signals that would end this process, or stop it while its command goes on."""


def wait_forever() -> float:
    return inf


async def run_while(
    until: Callable[[], float],
    command: Sequence[str],
    more: Mapping[str, str],
    signals: "Signals",
    patience: float,
    given: bytes | None = None,
) -> int | None:
    """Run a program; returns how it ended, as `Popen.returncode` says it, or None if it was ended
    since its time was over.

    Args:
        until: When that is, as known by now, by `guard.now`.
        more: What its environment has besides ours.
        patience: Seconds from SIGTERM to SIGKILL.
        given: Its standard input; None: ours.
    """
    supervisor.adopt_orphans()  # in case that somebody kills the guard
    told, tells = _pipe()
    heard, says = _pipe()
    program = (sys.executable, "-I", "-S", supervisor.__file__, str(told), str(says))
    try:
        process = await asyncio.create_subprocess_exec(
            *(*program, str(_terminal_job()), f"{patience:.3f}", *command),
            stdin=None if given is None else asyncio.subprocess.PIPE,
            env={**environment(), **more},
            pass_fds=(told, says),
            process_group=0,
        )
    except BaseException:
        for end in (tells, heard):
            os.close(end)
        raise
    finally:
        os.close(told)
        os.close(says)
    ended = asyncio.ensure_future(process.communicate(given))
    try:
        await _watch_over(ended, until, tells, signals)
    finally:
        os.close(tells)  # to the guard that is as if this process had been killed
        await asyncio.wait([ended])
        said = os.read(heard, 4096).split()
        os.close(heard)
    if not said:
        await asyncio.to_thread(supervisor.terminate_descendants, patience)
        return -signal.SIGKILL
    if said[0] == b"refused":
        number = int(said[1])
        why = os.strerror(number)
        click.echo(f"shardkv: cannot run {shown(os.fsencode(command[0]))}: {why}", err=True)
        return NOT_THERE if number == errno.ENOENT else NOT_RUN
    return int(said[1]) if said[0] == b"ended" else None


async def _watch_over(
    ended: "asyncio.Future[Any]", until: Callable[[], float], tells: int, signals: "Signals"
) -> None:
    """Return when the guard has ended; tell it until when the program may go on, and what comes."""

    def tell(verb: str, what: float) -> None:
        with contextlib.suppress(BrokenPipeError, BlockingIOError):  # it has ended, or is stopped
            os.write(tells, f"{verb} {what}\n".encode())

    def pass_on(number: int) -> None:
        if number != signal.SIGTSTP:
            tell("signal", number)
            return
        tell("signal", signal.SIGSTOP)
        os.kill(os.getpid(), signal.SIGSTOP)
        tell("signal", signal.SIGCONT)  # by now this process goes on

    signals.pass_to(pass_on)
    known = inf
    while not ended.done():
        if (now := until()) != known:
            known = now
            tell("until", now)
        await asyncio.wait([ended], timeout=LOOK_SECONDS)


def _pipe() -> tuple[int, int]:
    """None of its ends is one of the three that a program knows by number."""
    ends = os.pipe()
    reads, writes = (fcntl.fcntl(end, fcntl.F_DUPFD_CLOEXEC, 3) for end in ends)
    for end in ends:
        os.close(end)
    os.set_blocking(writes, False)
    return reads, writes


def _terminal_job() -> int:
    """Our group of processes, where there is a terminal: only what is in there may read from it, be
    it by another way than standard input. 0: there is none."""
    try:
        os.close(os.open("/dev/tty", os.O_RDWR | os.O_NOCTTY))
    except OSError:
        return 0
    return os.getpgrp()


def exit_like_child(code: int) -> None:
    """End this process as the program has ended; return if that was well."""
    if code == -signal.SIGINT:
        # As a program ends that does not know SIGINT. A shell that sees any other status goes on
        # with the next command of its script or loop.
        sys.stdout.flush()
        signal.signal(signal.SIGINT, signal.SIG_DFL)
        signal.raise_signal(signal.SIGINT)
    if code:
        raise click.exceptions.Exit(code if code > 0 else 128 - code)


class Signals:
    """Takes what would end or stop this process, for the time of a block.

    At first it cancels the task that entered the block. What this process was started to ignore, as
    `nohup` and the `&` of a script do, it still ignores, and so does its command.

    Attributes:
        ended_by: The signal that cancelled the task.
        came: The last one that asks for an end.
    """

    def __init__(self) -> None:
        self.ended_by: int | None = None
        self.came: int | None = None
        self._loop = asyncio.get_running_loop()
        self._taken: list[signal.Signals] = []
        self._waiting: list[int] = []
        self._to: Callable[[int], None] | None = None

    def __enter__(self) -> "Signals":
        self._task = asyncio.current_task()
        self.cancel()
        for number in TAKEN:
            if signal.getsignal(number) is not signal.SIG_IGN:
                self._loop.add_signal_handler(number, self._came, number)
                self._taken.append(number)
        return self

    def __exit__(self, *_: object) -> None:
        for number in self._taken:
            self._loop.remove_signal_handler(number)

    def cancel(self) -> None:
        """From here on a signal cancels the task."""
        self.pass_to(self._cancel)

    def wait(self) -> None:
        """From here on signals wait until it is said whom they are for."""
        self._to = None

    def pass_to(self, to: Callable[[int], None]) -> None:
        """From here on `to` is called with each, and with those that wait."""
        self._to = to
        waiting, self._waiting = self._waiting, []
        for number in waiting:
            to(number)

    def _came(self, number: int) -> None:
        if number != signal.SIGTSTP:
            self.came = number
        if self._to is None:
            self._waiting.append(number)
        else:
            self._to(number)

    def _cancel(self, number: int) -> None:
        if number == signal.SIGTSTP:
            os.kill(os.getpid(), signal.SIGSTOP)
            return
        assert self._task is not None, "Signals must be used inside a task"
        self.ended_by = number
        self._task.cancel()

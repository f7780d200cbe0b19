"""Stands between a command and whoever holds something for it, and outlives both.

`run_command.py` runs this file as a program of its own, with nothing but the standard library. It
starts the command, and is the one that orphans come to (`PR_SET_CHILD_SUBREAPER`): so whatever came
from the command is below it, be it in a group or a session of its own, or a daemon that forked
twice. It ends all that when the time is over that it was given last, or when nobody is left to give
any.

It is in a group of its own. Programs such as `sudo` take no signal from their own group, and what a
terminal sends to the command does not reach it.

By a pipe it is told, a line each: `until SECONDS` of the clock below, and `signal NUMBER`. By
another it says in the end `refused ERRNO`, `over`, or `ended STATUS` as `Popen.returncode` has it.
"""

import contextlib
import os
import select
import signal
import sys
import time
from collections.abc import Iterator, Sequence
from math import inf
from pathlib import Path

LINUX = sys.platform == "linux"
SUBREAPER = 36
"""Of prctl(2)."""
LOOK_SECONDS = 0.05
LOOK_SECONDS_MAX = 1.0
"""A timer stands still while the machine sleeps."""
TERMINAL_SIGNALS = (signal.SIGINT, signal.SIGQUIT)
IGNORED = (
    *(signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGHUP, signal.SIGPIPE),
    *(signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU),
)


def now() -> float:
    """Seconds that pass while the machine sleeps, too."""
    return time.clock_gettime(getattr(time, "CLOCK_BOOTTIME", time.CLOCK_MONOTONIC))


def adopt_orphans() -> None:
    """Let this process be the parent of whatever came from it and has lost its own."""
    if LINUX:
        import ctypes

        ctypes.CDLL(None).prctl(SUBREAPER, 1, 0, 0, 0)


def new_group() -> int:
    """Create a process group whose leader has exited. The group lasts until that is reaped."""
    reading, writing = os.pipe()
    leader = os.fork()
    if not leader:
        os.setpgid(0, 0)
        os._exit(0)
    os.close(writing)
    os.read(reading, 1)  # returns when the leader exits
    os.close(reading)
    if hasattr(os, "waitid"):
        os.waitid(os.P_PID, leader, os.WEXITED | os.WNOWAIT)
    return leader


def processes() -> Iterator[tuple[int, int, int]]:
    """Each process that runs, its parent and its group."""
    if LINUX:
        for place in Path("/proc").glob("[0-9]*/stat"):
            try:
                state, parent, group = place.read_bytes().rpartition(b")")[2].split()[:3]
            except OSError:
                continue  # it has ended
            if state != b"Z":
                yield int(place.parent.name), int(parent), int(group)
    else:  # an orphan goes to the first process there, and is not found
        import subprocess

        said = subprocess.run(("/bin/ps", "-A", "-o", "pid=,ppid=,pgid="), stdout=-1, check=True)
        for line in said.stdout.splitlines():
            pid, above, its = map(int, line.split())
            yield pid, above, its


def descendants(root: int) -> dict[int, int]:
    """All that came from a process and still runs, and the group of each."""
    children: dict[int, list[tuple[int, int]]] = {}
    for pid, parent, group in processes():
        children.setdefault(parent, []).append((pid, group))
    found: dict[int, int] = {}
    todo = [root]
    while todo:
        for pid, group in children.get(todo.pop(), ()):
            found[pid] = group
            todo.append(pid)
    return found


def send_signal(pid: int, number: int) -> bool:
    """Whether it may be told."""
    try:
        os.kill(pid, number)
    except ProcessLookupError:
        pass
    except PermissionError:
        return False
    return True


def reap() -> dict[int, int]:
    """Which children have ended, and how."""
    found: dict[int, int] = {}
    while True:
        try:
            pid, status = os.waitpid(-1, os.WNOHANG)
        except ChildProcessError:
            return found
        if not pid:
            return found
        found[pid] = os.waitstatus_to_exitcode(status)


def terminate_descendants(patience: float) -> None:
    """End all that came from this process, and return when nothing of it runs."""
    told: set[int] = set()
    until = time.monotonic() + patience
    while True:
        reap()
        left = descendants(os.getpid())
        is_over = time.monotonic() >= until
        heard = [
            send_signal(pid, number)
            for pid in left
            if is_over or pid not in told
            for number in ((signal.SIGKILL,) if is_over else (signal.SIGTERM, signal.SIGCONT))
        ]
        told |= left.keys()
        if not left or (is_over and not any(heard)):
            break
        time.sleep(LOOK_SECONDS)
    reap()
    for pid in left:
        sys.stderr.write(
            f"shardkv: cannot terminate process {pid}, which belongs to another user\n"
        )


class Supervisor:
    """Args:
    told, tells: The pipes.
    job: The group that a terminal knows, for the command to be in; 0: there is no terminal.
    patience: Seconds from SIGTERM to SIGKILL.
    """

    def __init__(self, told: int, tells: int, job: int, patience: float) -> None:
        self._told = told
        self._tells = tells
        self._job = job
        self._patience = patience
        self._until = inf
        self._text = b""
        self._has_struck = False
        self._child = 0

    def run(self, command: Sequence[bytes]) -> str:
        """Returns what to say."""
        adopt_orphans()
        woken, wakes = os.pipe()
        os.set_blocking(wakes, False)
        for end in (self._told, self._tells):
            os.set_inheritable(end, False)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        signal.set_wakeup_fd(wakes, warn_on_full_buffer=False)
        try:
            self._child = self._start(command)
        except OSError as error:
            return f"refused {error.errno}"
        nothing = os.open(os.devnull, os.O_RDWR)
        for end in (0, 1):  # whoever reads what the command writes waits for nobody else
            os.dup2(nothing, end)
        while (left := self._until - now()) > 0:
            ready = select.select((self._told, woken), (), (), min(left, LOOK_SECONDS_MAX))[0]
            if woken in ready:
                os.read(woken, 4096)
                status = reap().get(self._child)
                if status is not None:
                    if self._has_struck or status < 0:
                        terminate_descendants(self._patience)
                    return f"ended {status}"
            if self._told in ready and not self._hear():
                break
        terminate_descendants(self._patience)
        return "over"

    def _start(self, command: Sequence[bytes]) -> int:
        taken = [number for number in IGNORED if signal.getsignal(number) != signal.SIG_IGN]
        for number in taken:
            signal.signal(number, signal.SIG_IGN)
        # The command does not lead its group: only then `setsid` runs a program in its place.
        group = self._job or new_group()
        usual = (*taken, signal.SIGCHLD, signal.SIGPIPE, signal.SIGXFSZ)  # Python ignores the last
        return os.posix_spawnp(
            command[0], tuple(command), os.environb, setpgroup=group, setsigdef=usual
        )

    def _hear(self) -> bool:
        """Take what was said; False: there is nobody any more."""
        said = os.read(self._told, 4096)
        *lines, self._text = (self._text + said).split(b"\n")
        for line in lines:
            verb, what = line.split()
            if verb == b"until":
                self._until = float(what)
            else:
                self._pass_on(int(what))
        return bool(said)

    def _pass_on(self, number: int) -> None:
        """Tell the command, and whoever is in its group by now."""
        found = descendants(os.getpid())
        group = found.get(self._child)
        if number in (signal.SIGSTOP, signal.SIGCONT):
            told = [
                pid for pid, its in found.items() if its != self._job or number == signal.SIGCONT
            ]
        elif group == self._job and number in TERMINAL_SIGNALS:
            told = []
        else:
            told = [pid for pid, its in found.items() if its == group]
            self._has_struck = True
        for pid in told:
            send_signal(pid, number)


if __name__ == "__main__":
    told, tells, job, patience = sys.argv[1:5]
    said = Supervisor(int(told), int(tells), int(job), float(patience)).run(
        [os.fsencode(word) for word in sys.argv[5:]]
    )
    with contextlib.suppress(BrokenPipeError):  # nobody is left
        os.write(int(tells), said.encode())

"""A supervisor process between a lock or lease holder and the command that it runs.

`run_command.py` runs this file as a separate program that imports only `labrpc.system`. It starts
the command and becomes a subreaper (`PR_SET_CHILD_SUBREAPER`), so all of the command's descendants
stay below it, even those that create a process group or session, or double-fork. It terminates them
all when the latest deadline passes or its parent exits. macOS has no subreapers, so a process whose
parent has exited is not found there.

The supervisor has its own process group, because programs such as `sudo` ignore signals from their
own group, and so that terminal signals for the command do not reach it.

It reads one instruction per line from a pipe: `until SECONDS` (by `monotonic_with_suspend`) or
`signal NUMBER`. On exit, it writes one result to a second pipe: `refused ERRNO`, `over`, or `ended
STATUS` with the status in the form of `Popen.returncode`.
"""

import contextlib
import os
import select
import signal
import sys
import time
from collections.abc import Sequence
from math import inf
from pathlib import Path

if __name__ == "__main__":  # Python was started in isolated mode and without site-packages.
    sys.path.append(str(Path(__file__).parents[2]))

from labrpc.system.clocks import monotonic_with_suspend
from labrpc.system.processes import adopt_orphans, running_processes, wait_without_reaping

POLL_SECONDS = 0.05
POLL_SECONDS_MAX = 1.0
"""Longest wait between deadline checks, because timers do not advance during system suspend."""
TERMINAL_SIGNALS = (signal.SIGINT, signal.SIGQUIT)
IGNORED = (
    *(signal.SIGINT, signal.SIGQUIT, signal.SIGTERM, signal.SIGHUP, signal.SIGPIPE),
    *(signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU),
)


def new_group() -> int:
    """Create a process group whose leader has exited. It lasts until the leader is reaped."""
    reading, writing = os.pipe()
    leader = os.fork()
    if not leader:
        os.setpgid(0, 0)
        os._exit(0)
    os.close(writing)
    os.read(reading, 1)  # returns when the leader exits
    os.close(reading)
    wait_without_reaping(leader)
    return leader


def descendants(root: int) -> dict[int, int]:
    """Return the running descendants of a process, mapped to their process groups."""
    children: dict[int, list[tuple[int, int]]] = {}
    for pid, parent, group in running_processes():
        children.setdefault(parent, []).append((pid, group))
    found: dict[int, int] = {}
    todo = [root]
    while todo:
        for pid, group in children.get(todo.pop(), ()):
            found[pid] = group
            todo.append(pid)
    return found


def send_signal(pid: int, number: int) -> bool:
    """Send a signal, and return False if permission is denied."""
    try:
        os.kill(pid, number)
    except ProcessLookupError:
        pass
    except PermissionError:
        return False
    return True


def reap() -> dict[int, int]:
    """Reap exited children and return their exit codes by PID."""
    found: dict[int, int] = {}
    while True:
        try:
            pid, status = os.waitpid(-1, os.WNOHANG)
        except ChildProcessError:
            return found
        if not pid:
            return found
        found[pid] = os.waitstatus_to_exitcode(status)


def terminate_descendants(grace_seconds: float) -> None:
    """Terminate all descendants of this process and wait until they have exited."""
    signaled: set[int] = set()
    until = time.monotonic() + grace_seconds
    while True:
        reap()
        left = descendants(os.getpid())
        is_over = time.monotonic() >= until
        delivered = [
            send_signal(pid, number)
            for pid in left
            if is_over or pid not in signaled
            for number in ((signal.SIGKILL,) if is_over else (signal.SIGTERM, signal.SIGCONT))
        ]
        signaled |= left.keys()
        if not left or (is_over and not any(delivered)):
            break
        time.sleep(POLL_SECONDS)
    reap()
    for pid in left:
        sys.stderr.write(
            f"shardkv: cannot terminate process {pid}, which belongs to another user\n"
        )


class Supervisor:
    """Run a command and enforce its deadline.

    Args:
        from_parent, to_parent: The pipes from and to the parent.
        job: The terminal's process group for the command to join, or 0 if there is no terminal.
        grace_seconds: Seconds from SIGTERM to SIGKILL.
    """

    def __init__(self, from_parent: int, to_parent: int, job: int, grace_seconds: float) -> None:
        self._from_parent = from_parent
        self._to_parent = to_parent
        self._job = job
        self._grace_seconds = grace_seconds
        self._deadline = inf
        self._buffer = b""
        self._has_terminated = False
        self._child = 0

    def run(self, command: Sequence[bytes]) -> str:
        """Run the command and return the result to send to the parent."""
        adopt_orphans()
        woken, wakes = os.pipe()
        os.set_blocking(wakes, False)
        for end in (self._from_parent, self._to_parent):
            os.set_inheritable(end, False)
        signal.signal(signal.SIGCHLD, lambda *_: None)
        signal.set_wakeup_fd(wakes, warn_on_full_buffer=False)
        try:
            self._child = self._start(command)
        except OSError as error:
            return f"refused {error.errno}"
        nothing = os.open(os.devnull, os.O_RDWR)
        for end in (0, 1):  # Do not keep the command's pipes open, so that its reader sees EOF.
            os.dup2(nothing, end)
        while (left := self._deadline - monotonic_with_suspend()) > 0:
            ready = select.select((self._from_parent, woken), (), (), min(left, POLL_SECONDS_MAX))[
                0
            ]
            if woken in ready:
                os.read(woken, 4096)
                status = reap().get(self._child)
                if status is not None:
                    if self._has_terminated or status < 0:
                        terminate_descendants(self._grace_seconds)
                    return f"ended {status}"
            if self._from_parent in ready and not self._read_instructions():
                break
        terminate_descendants(self._grace_seconds)
        return "over"

    def _start(self, command: Sequence[bytes]) -> int:
        taken = [number for number in IGNORED if signal.getsignal(number) != signal.SIG_IGN]
        for number in taken:
            signal.signal(number, signal.SIG_IGN)
        # The command must not be a group leader, or `setsid` would fork instead of calling exec.
        group = self._job or new_group()
        usual = (*taken, signal.SIGCHLD, signal.SIGPIPE, signal.SIGXFSZ)  # Python ignores SIGXFSZ.
        return os.posix_spawnp(
            command[0], tuple(command), os.environb, setpgroup=group, setsigdef=usual
        )

    def _read_instructions(self) -> bool:
        """Process instructions from the parent. Return False if the parent has closed the pipe."""
        data = os.read(self._from_parent, 4096)
        *lines, self._buffer = (self._buffer + data).split(b"\n")
        for line in lines:
            verb, what = line.split()
            if verb == b"until":
                self._deadline = float(what)
            else:
                self._forward_signal(int(what))
        return bool(data)

    def _forward_signal(self, number: int) -> None:
        """Forward a signal to the command and the current members of its process group."""
        found = descendants(os.getpid())
        group = found.get(self._child)
        if number in (signal.SIGSTOP, signal.SIGCONT):
            signaled = [
                pid for pid, its in found.items() if its != self._job or number == signal.SIGCONT
            ]
        elif group == self._job and number in TERMINAL_SIGNALS:
            signaled = []
        else:
            signaled = [pid for pid, its in found.items() if its == group]
            self._has_terminated = True
        for pid in signaled:
            send_signal(pid, number)


if __name__ == "__main__":
    from_parent, to_parent, job, grace_seconds = sys.argv[1:5]
    result = Supervisor(int(from_parent), int(to_parent), int(job), float(grace_seconds)).run(
        [os.fsencode(word) for word in sys.argv[5:]]
    )
    with contextlib.suppress(BrokenPipeError):  # The parent has exited.
        os.write(int(to_parent), result.encode())

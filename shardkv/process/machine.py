"""`shardkv auto --processes 8`: several nodes on one machine by one command, since a node uses one
core.

The first one is the node that was asked for. Beside `n1` there are `n1-2`, `n1-3` and so on, each
with a directory beside the first one's, and with ports ten further up. They join the cluster that
the first nodes of all machines found, and take their share of its work as any node does. This
process only starts them, passes signals on, and starts again what died.
"""

import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from types import FrameType
from typing import Final

from shardkv.client.credentials import without_logins
from shardkv.datadir import node_directory
from shardkv.process.auto import with_default_addresses
from shardkv.settings import sources, values
from shardkv.settings.shared import addresses
from shardkv.settings.table import NodeConfig

PORTS_APART: Final = 10
AGAIN_SECONDS: Final = 2.0
"""What died is started again after so long ..."""
FATAL_EXIT_STATUSES: Final = frozenset({2, 4})
"""... unless it says by its status that settings or data are wrong: then all stop."""
STOP_SECONDS: Final = 15.0
"""How long nodes may take to stop before they are killed."""


def node_settings(config: NodeConfig, number: int) -> dict[str, str]:
    """The settings by which a machine's node `number` (from 1) differs from the one asked for."""
    if number == 1:
        return {}
    found = {"node": f"{config.node}-{number}"}
    for key in ("client", "peer", "http"):
        address = getattr(config, key)
        if address != values.OFF:
            host, _, port = address.rpartition(":")
            found[key] = f"{host}:{int(port) + PORTS_APART * (number - 1)}"
    return found


class Machine:
    """The processes of one machine's nodes.

    Args:
        commands: Of each node, its arguments after `shardkv`.
        say: Told each line for standard error.
    """

    def __init__(self, commands: Sequence[Sequence[str]], say: Callable[[str], None]) -> None:
        self._commands = commands
        self._say = say
        self._reading, self._writing = os.pipe()  # the nodes stop when this process ends
        self._stop = threading.Event()
        self._signal = signal.SIGTERM

    def run(self) -> int:
        """Until a signal, or until a node cannot run at all; returns the exit status."""
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            signal.signal(number, self._on_signal)
        running = [self._started(command) for command in self._commands]
        status = 0
        while not self._stop.wait(0.2):
            for at, process in enumerate(running):
                if (ended := process.poll()) is None:
                    continue
                self._say(f"{' '.join(self._commands[at])} exited with status {ended}")
                if ended in FATAL_EXIT_STATUSES:
                    status = ended
                    self._stop.set()
                    break
                self._stop.wait(AGAIN_SECONDS)
                if not self._stop.is_set():
                    running[at] = self._started(self._commands[at])
        return self._stopped(running) or status

    def _on_signal(self, number: int, _: FrameType | None) -> None:
        self._signal = signal.Signals(number)
        self._stop.set()

    def _started(self, command: Sequence[str]) -> "subprocess.Popen[bytes]":
        program = [sys.executable, "-P", "-m", "shardkv", *command]
        return subprocess.Popen(  # noqa: S603  (our own program, no shell)
            [*program, "--lifeline", str(self._reading)],
            stdin=subprocess.DEVNULL,
            pass_fds=(self._reading,),
            env=without_logins(sources.environment()),
            start_new_session=True,  # Ctrl-C is for this process, which passes it on
        )

    def _stopped(self, running: Sequence["subprocess.Popen[bytes]"]) -> int:
        """Stop them all; returns 1 if one had to be killed."""
        for process in running:
            process.send_signal(self._signal)
        until, killed = time.monotonic() + STOP_SECONDS, 0
        for process in running:
            try:
                process.wait(max(0.0, until - time.monotonic()))
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
                killed = 1
        return killed


def run(
    directory: Path,
    processes: int,
    *,
    flags: Mapping[str, str],
    others: Sequence[str],
    file: Path | None,
    say: Callable[[str], None],
) -> int:
    """Run so many nodes until a signal; returns the exit status.

    Args:
        directory: The first node's.
        flags: Settings given on the command line.
        others: What else was given there, for all of them.
        file: As of `auto.run`.

    Raises:
        ConfigError: as `auto.run`; or a node would have no port, or too long a name.
    """
    environment = sources.environment()
    named = {} if file is None else addresses(file, environment)
    settings = with_default_addresses(named | dict(flags), environment)
    config = sources.load(flags=settings, environment=environment, file=file).config
    node_directory.check_place(directory)
    commands = []
    for number in range(1, processes + 1):
        given = dict(flags) | node_settings(config, number)
        sources.load(flags=settings | given, environment=environment, file=file)
        words = [word for key, text in given.items() for word in (sources.flag(key), text)]
        name = directory.name if number == 1 else f"{directory.name}-{number}"
        place = str(directory.with_name(name))
        commands.append(["auto", "--data", place, "--processes", "1", *others, *words])
    return Machine(commands, say).run()

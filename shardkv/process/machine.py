"""`shardkv auto --processes N`: run several nodes on one machine, since each uses one core.

The first node has the requested settings. If it is `n1`, the others are `n1-2`, `n1-3` and so on,
each with a sibling directory and with ports 10 higher than the previous node's. They join the
cluster that the first nodes of all machines bootstrap, and take their share of its load like any
other node. This process only starts and stops the nodes, and restarts those that exit.
"""

import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from pathlib import Path
from typing import Final

from shardkv.client.credentials import without_logins
from shardkv.datadir import node_directory
from shardkv.process.auto import load_own_settings
from shardkv.protocol.monitoring import SIBLINGS_VARIABLE
from shardkv.settings import sources, values
from shardkv.settings.table import NodeConfig

PORT_STEP: Final = 10
RESTART_DELAY_SECONDS: Final = 2.0
"""The delay before a node that exited is restarted."""
FATAL_EXIT_STATUSES: Final = frozenset({2, 4})
"""The exit statuses for invalid settings or data. They stop all nodes, with no restart."""
STOP_SECONDS: Final = 15.0
"""How long nodes may take to stop before they are killed."""


def node_settings(config: NodeConfig, number: int) -> dict[str, str]:
    """Return the settings that differ between node `number` (counted from 1) and the first node."""
    if number == 1:
        return {}
    found = {"node": f"{config.node}-{number}"}
    for key in ("client", "peer", "http"):
        address = getattr(config, key)
        if address != values.OFF:
            host, _, port = address.rpartition(":")
            found[key] = f"{host}:{int(port) + PORT_STEP * (number - 1)}"
    return found


def _supervise(commands: Mapping[str, Sequence[str]], report: Callable[[str], None]) -> int:
    """Run nodes until a signal arrives or one fails fatally, and return the exit status.

    Args:
        commands: The `shardkv` arguments of each node, by name.
        report: Called with each line for standard error.
    """
    lifeline, _ = os.pipe()  # The write end stays open, so the nodes stop when this process exits.
    stop = threading.Event()

    def spawn(node: str) -> "subprocess.Popen[bytes]":
        return subprocess.Popen(  # noqa: S603  (our own program, no shell)
            [sys.executable, "-P", "-m", "shardkv", *commands[node], "--lifeline", str(lifeline)],
            stdin=subprocess.DEVNULL,
            pass_fds=(lifeline,),
            env={**without_logins(sources.environment()), SIBLINGS_VARIABLE: " ".join(commands)},
            start_new_session=True,  # Only this process receives Ctrl-C.
        )

    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        # Under `nohup`, SIGHUP must stay ignored.
        if number != signal.SIGHUP or signal.getsignal(number) is not signal.SIG_IGN:
            signal.signal(number, lambda *_: stop.set())
    running = {node: spawn(node) for node in commands}
    while not stop.wait(0.2):
        for node, process in running.items():
            if (ended := process.poll()) is None:
                continue
            report(f"{' '.join(commands[node])} exited with status {ended}")
            if ended in FATAL_EXIT_STATUSES:
                return _stop_all(running.values()) or ended
            if not stop.wait(RESTART_DELAY_SECONDS):
                running[node] = spawn(node)
    return _stop_all(running.values())


def _stop_all(running: Collection["subprocess.Popen[bytes]"]) -> int:
    """Stop all nodes, and return 1 if any had to be killed."""
    for process in running:
        process.terminate()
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
    report: Callable[[str], None],
) -> int:
    """Run `processes` nodes until a signal arrives, and return the exit status.

    Args:
        directory: The first node's directory.
        flags: The settings given on the command line.
        others: The remaining command-line arguments, passed to every node.
        file: See `auto.run`.

    Raises:
        ConfigError: As for `auto.run`, or a node's port would be out of range or its name too long.
    """
    environment = sources.environment()
    settings, (config, *_) = load_own_settings(flags, file)
    node_directory.reject_mount_point(directory)
    commands = {}
    for number in range(1, processes + 1):
        given = dict(flags) | node_settings(config, number)
        node = sources.load(flags=settings | given, environment=environment, file=file).config.node
        words = [word for key, text in given.items() for word in (sources.flag(key), text)]
        name = directory.name if number == 1 else f"{directory.name}-{number}"
        place = str(directory.with_name(name))
        commands[node] = ["auto", "--data", place, "--processes", "1", *others, *words]
    return _supervise(commands, report)

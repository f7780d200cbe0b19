"""Replays logs in the state machine of this version, or of an older one from the Git history.

The older version runs this file as a script, so it imports only what every release has.
"""

import subprocess
import sys
from importlib import import_module
from pathlib import Path

import msgpack

ROOT = Path(__file__).parents[2]
MACHINES = (
    "shardkv/group/statemachine/store_machine.py",
    "shardkv/statemachine/store_machine.py",
    "shardkv/machine.py",
)
"""Where the releases define `StoreMachine`."""


def replay(gid, nshards, log, root=ROOT):
    """Apply a log, a list of entries of encoded commands. Return the results and the final rows."""
    from raft.disk.overlay import Overlay
    from tests.support.memory_rows import MemoryRows

    path = next(path for path in MACHINES if (root / path).exists())
    module = import_module(path.removesuffix(".py").replace("/", "."))
    assert root == ROOT or Path(module.__file__).is_relative_to(root)
    machine, rows, answers = module.StoreMachine(gid, nshards), MemoryRows(), []
    for index, commands in enumerate(log, 1):
        overlay = Overlay(rows)
        answers += [machine.apply(index, command, overlay).encode() for command in commands]
        rows.write(overlay.writes())
    return [answers, dict(sorted(rows.map.items()))]


def replay_in(commit, directory, logs):
    """Return what `replay` returns for each of these argument tuples in the code of a commit."""
    from tests.support.versions import version_of

    version_of(commit, directory)
    command = [sys.executable, "-P", __file__, str(directory)]
    done = subprocess.run(command, input=msgpack.packb(logs), stdout=subprocess.PIPE, check=True)
    return msgpack.unpackb(done.stdout)


if __name__ == "__main__":
    sys.path = [sys.argv[1], *sys.path, str(ROOT)]
    replayed = [replay(*log, Path(sys.argv[1])) for log in msgpack.unpackb(sys.stdin.buffer.read())]
    sys.stdout.buffer.write(msgpack.packb(replayed))

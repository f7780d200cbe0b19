"""A test build of `shardkv` whose node dies by kill -9 when it applies a shard migration step.

`TEST_DOOM` names a directory of trigger files, each named after a command type and a group (such as
`freeze-1`). When the group's leader applies a matching command, it deletes the file and dies. This
happens after the step is committed, but before its rows are stored or any reply is sent. Each file
therefore kills exactly one node once. The program is otherwise unchanged.
"""

import os
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

from raft.types import Index
from shardkv.cli import main
from shardkv.group.server.group_machine import GroupStateMachine
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.protocol.command_codec import decode
from shardkv.protocol.commands import Command
from tests.support.processes import ROOT, Cluster, environment

VARIABLE = "TEST_DOOM"


def install(directory: Path) -> None:
    """Make this process die at the steps that the directory's trigger files name."""
    apply = StoreMachine.apply
    leaders: dict[int, GroupStateMachine] = {}
    attach = GroupStateMachine.__init__

    def attached(self: GroupStateMachine, machine: StoreMachine, *rest: Any) -> None:
        attach(self, machine, *rest)
        leaders[machine.gid] = self

    def fatal(self: StoreMachine, index: Index, command: bytes | Command, rows: Any) -> Any:
        answer = apply(self, index, command, rows)
        if leaders[self.gid].is_leader:
            decoded = decode(command) if isinstance(command, bytes) else command
            doom = directory / f"{type(decoded).__name__.lower()}-{self.gid}"
            try:
                doom.unlink()
            except FileNotFoundError:
                return answer
            os.kill(os.getpid(), signal.SIGKILL)
        return answer

    GroupStateMachine.__init__ = attached  # type: ignore[method-assign]
    StoreMachine.apply = fatal  # type: ignore[method-assign]


def start(cluster: Cluster, name: str, directory: Path) -> None:
    """Restart a stopped node like `Cluster.restart`, but with the trigger files enabled."""
    node = cluster.nodes[name]
    assert not cluster.runs(name)
    with (cluster.directory / f"{name}.err").open("ab") as err:
        process = subprocess.Popen(
            [sys.executable, "-m", "tests.support.crashing_node", "node", "--data", str(node.data)],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
            stderr=err,
            cwd=ROOT,
            env=environment(**cluster.settings) | {VARIABLE: str(directory)},
        )
    cluster.adopt(process)
    node.process, node.pid = process, process.pid


if __name__ == "__main__":
    install(Path(os.environ[VARIABLE]))
    main()

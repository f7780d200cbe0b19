"""Drive the controller's state machine directly, without Raft."""

from collections.abc import Callable, Sequence

from raft.disk.overlay import Overlay
from raft.types import GroupId, Index
from shardctrler.commands import (
    Change,
    Code,
    Command,
    CommandResult,
    Join,
    Leave,
    Move,
    OpenSession,
    Request,
    encode_command,
)
from shardctrler.machine import ControllerMachine
from shardctrler.types import (
    ConfigNumber,
    ShardId,
)
from tests.support.controllers import group
from tests.support.memory_rows import MemoryRows

NSHARDS = 10


class Controller:
    """One replica of the state machine, with its rows and a client that has a session."""

    def __init__(self, *, last_may_leave: bool = False, groups_max: int = 64) -> None:
        self.rows = MemoryRows()
        self.make: Callable[[], ControllerMachine] = lambda: ControllerMachine(
            NSHARDS, last_may_leave=last_may_leave, groups_max=groups_max
        )
        self.machine = self.make()
        self.machine.reload(self.rows)
        self.index = 0
        self.session = self.apply_entry(OpenSession()).details[0]
        self.seq = 0

    def apply_entry(self, *commands: Command) -> CommandResult:
        """Apply these commands as one entry, and return the last command's result."""
        self.index += 1
        overlay = Overlay(self.rows)
        for command in commands:
            answer = self.machine.apply(Index(self.index), encode_command(command), overlay)
        self.rows.write(overlay.writes())
        return answer

    def ask(self, change: Change, expect: int | None = None) -> CommandResult:
        self.seq += 1
        number = None if expect is None else ConfigNumber(expect)
        return self.apply_entry(Request(self.session, self.seq, self.seq, change, number))

    def join(self, *numbers: int) -> CommandResult:
        return self.ask(Join(tuple(group(number) for number in numbers)))

    def leave(self, *numbers: int) -> CommandResult:
        return self.ask(Leave(tuple(GroupId(number) for number in numbers)))

    def move(self, shard: int, gid: int) -> CommandResult:
        return self.ask(Move(ShardId(shard), GroupId(gid)))

    @property
    def shards(self) -> Sequence[int]:
        return self.machine.view.config.shards

    def restarted(self) -> ControllerMachine:
        machine = self.make()
        machine.reload(self.rows)
        return machine


def ok(number: int) -> CommandResult:
    return CommandResult(Code.OK, (number,))

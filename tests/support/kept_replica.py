"""A state machine with the keeper of its key directory, driven as a Raft replica drives them."""

from raft.disk.overlay import Overlay
from shardkv.group.server.directory_keeper import DirectoryKeeper
from shardkv.group.statemachine.store_machine import StoreMachine
from tests.support.memory_rows import MemoryRows
from tests.support.stores import A


class KeptReplica:
    def __init__(self, gid=A, has_disk_space=True):
        self.gid, self.rows, self.index = gid, MemoryRows(), 0
        self.has_disk_space = has_disk_space
        self.restart()

    def restart(self):
        self.machine = StoreMachine(self.gid, 4)
        self.keeper = DirectoryKeeper(self.machine, lambda: self.has_disk_space)
        self.machine.reload(self.rows)
        self.keeper.reload(self.rows)

    def apply(self, *entries):
        """Apply several entries, each a sequence of commands, as one batch. Return the results."""
        overlay, answers = Overlay(self.rows), []
        for commands in entries:
            self.index += 1
            answers += [self.machine.apply(self.index, each, overlay) for each in commands]
        self.keeper.after_batch(overlay)
        self.rows.write(overlay.writes())
        return answers

    def work(self, rows_max):
        """Take one step in the background, and return whether there was one."""
        writes = self.keeper.background_writes(self.rows, rows_max)
        self.rows.write(writes)
        return bool(writes)

    def finish_work(self):
        while self.work(100):
            pass

"""Tests that a replica's caches of decoded rows do not affect its behavior.

Several replicas apply the same log. One runs continuously. One restarts after each entry, so it has
only its rows. One receives commands as a leader does, writes lazily encoded rows, and occasionally
installs a snapshot. All must return the same results and end with the same rows.
"""

from collections.abc import Callable, Iterator, Sequence
from random import Random

import pytest

from raft.disk.overlay import LazyOverlay, Overlay
from raft.disk.write_buffer import materialize
from raft.ports import LazyRow, LazyWrite
from raft.types import GroupId, Index
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.protocol.command_codec import decode, encode
from shardkv.protocol.commands import Command
from tests.support.cross_group_model import run as over_groups
from tests.support.memory_rows import MemoryRows
from tests.support.migration_model import NSHARDS, World
from tests.support.transaction_model import run as within_groups

pytestmark = pytest.mark.long

Log = Sequence[Sequence[Command]]
Outcome = tuple[list[bytes], list[tuple[bytes, bytes | None]]]
"""A replica's results and final rows."""


class LateRows:
    """Rows that are encoded only when they are read, or at the end."""

    def __init__(self) -> None:
        self.map: dict[bytes, bytes | LazyRow] = {}

    def get(self, key: bytes) -> bytes | None:
        return materialize(self.map.get(key))

    def range(
        self, lo: bytes, hi: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        for key in sorted([key for key in self.map if lo <= key < hi], reverse=reverse):
            row = materialize(self.map[key])
            assert row is not None
            yield key, row

    def write(self, batch: Sequence[LazyWrite]) -> None:
        for key, row in batch:
            if row is None:
                self.map.pop(key, None)
            else:
                self.map[key] = row


def applied(gid: GroupId, log: Log, *, is_fresh: bool) -> Outcome:
    """Apply the log on a replica that runs continuously, or that restarts after each entry."""
    machine, rows, answers = StoreMachine(gid, NSHARDS), MemoryRows(), []
    for index, commands in enumerate(log, 1):
        overlay = Overlay(rows)
        answers += [machine.apply(Index(index), encode(each), overlay) for each in commands]
        rows.write(overlay.writes())
        if is_fresh:
            machine = StoreMachine(gid, NSHARDS)
            machine.reload(rows)
    return [answer.encode() for answer in answers], sorted(rows.map.items())


def led(gid: GroupId, log: Log, rng: Random) -> Outcome:
    """Apply the log as a leader does, with an occasional reload as after a snapshot."""
    machine, rows, answers = StoreMachine(gid, NSHARDS), LateRows(), []
    for index, commands in enumerate(log, 1):
        overlay = LazyOverlay(rows)
        read = [decode(encode(each)) for each in commands]
        answers += [machine.apply(Index(index), each, overlay) for each in read]
        rows.write(overlay.writes())
        if rng.random() < 0.02:
            machine.reload(rows)
    written = [(key, materialize(row)) for key, row in sorted(rows.map.items())]
    return [answer.encode() for answer in answers], written


@pytest.mark.parametrize("seed", range(40))
@pytest.mark.parametrize("run_model", [within_groups, over_groups], ids=["one group", "several"])
def test_replicas_agree_with_cold_and_warm_caches(
    run_model: Callable[[int], World], seed: int
) -> None:
    for gid, group in run_model(seed).groups.items():
        steady = applied(gid, group.log, is_fresh=False)

        assert applied(gid, group.log, is_fresh=True) == steady
        assert led(gid, group.log, Random(seed)) == steady

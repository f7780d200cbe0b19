"""Tests that stale commands from an aborted shard transfer do not disturb the next transfer.

A shard is transferred in small chunks, and every attempt except the last restarts halfway. After
each step of the last attempt, all commands proposed for the earlier ones are replayed.
"""

import pytest

from shardctrler.types import ConfigNumber
from shardkv.common.types import DONE
from shardkv.group.statemachine.phases import Phase
from shardkv.protocol.commands import Command, Freeze, Install, RestartTransfer
from tests.support.stores import S0, A, B, Group, configures, put

NUMBER = ConfigNumber(2)
ROWS = 12
CHUNK_BYTES = 40


class Move:
    """A migration of shard 0 from A to B."""

    def __init__(self) -> None:
        self.source, self.target = Group(A), Group(B)
        first, second = configures([A, A, A, A], [B, A, A, A])
        for group in (self.source, self.target):
            assert group.apply(first) == DONE
        session = self.source.open()
        for seq in range(1, ROWS + 1):
            self.source.apply(put(session, seq, b"key %d" % seq, b"value"))
        for group in (self.source, self.target):
            assert group.apply(second) == DONE
        self.past: list[tuple[Group, Command]] = []

    def do(self, group: Group, command: Command) -> None:
        assert group.apply(command) == DONE
        self.past.append((group, command))

    def copy(self, chunks: int | None, past: list[tuple[Group, Command]]) -> int:
        """Stage `chunks` chunks or, if None, stage all and install. Return the number staged."""
        cursor, copied = b"", 0
        transfer_id = self.source.machine.record(S0).transfer_id
        while chunks is None or copied < chunks:
            pulled = self.source.pulled(S0, NUMBER, cursor, bytes_max=CHUNK_BYTES)
            if pulled.chunk is not None:
                self.do(self.target, pulled.chunk)
                cursor = pulled.chunk.next_cursor
                copied += 1
            elif pulled.end is None:
                self.do(self.source, Freeze(S0, NUMBER, transfer_id))
            else:
                self.do(self.target, Install(S0, NUMBER, transfer_id, pulled.end))
                return copied
            for group, command in past:
                group.apply(command)
        return copied


@pytest.mark.parametrize("given_up", [1, 3])
def test_stale_transfer_steps_do_not_disturb_a_newer_transfer(given_up: int) -> None:
    alone, disturbed = Move(), Move()
    for move in (alone, disturbed):
        for _ in range(given_up):
            move.copy(4, [])
            move.do(
                move.source, RestartTransfer(S0, NUMBER, move.source.machine.record(S0).transfer_id)
            )

    chunks = alone.copy(None, [])

    assert chunks > 4
    assert disturbed.copy(None, list(disturbed.past)) == chunks
    assert disturbed.target.machine.record(S0).phase is Phase.SERVING
    assert disturbed.target.copy(S0) == disturbed.source.copy(S0)

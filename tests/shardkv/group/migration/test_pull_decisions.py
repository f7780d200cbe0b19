"""Enumerates what a destination does with the reply to a pull."""

from itertools import product

from shardkv.common.types import NO_TRANSFER
from shardkv.group.migration.plan import Pull, due_install, matches_pull
from shardkv.group.statemachine import transitions
from shardkv.group.statemachine.phases import Phase
from shardkv.group.statemachine.rows import ShardRecord
from shardkv.protocol.commands import ROWS_DONE, Chunk, Install, changes_cursor
from tests.support.stores import S1, S2, B

CURSORS = (b"", b"dk", ROWS_DONE, changes_cursor(3))
POSITIONS = ((NO_TRANSFER, b""), *product((7,), CURSORS[1:]))


def test_the_leader_proposes_exactly_the_chunks_that_the_state_machine_stages():
    for position, transfer_id, cursor in product(POSITIONS, (6, 7, 8), CURSORS):
        pull = Pull(S1, 5, B, *position)
        record = ShardRecord(Phase.ARRIVING, 5, 0, 10, B, *position)
        chunk = Chunk(S1, 5, transfer_id, cursor, changes_cursor(4), ())
        is_staged = isinstance(transitions.stage(record, chunk, 20), ShardRecord)

        assert matches_pull(pull, chunk) == is_staged, (pull, chunk)
        assert not matches_pull(pull, chunk._replace(shard=S2))
        assert not matches_pull(pull, chunk._replace(number=4))


def test_an_install_is_due_once_the_latest_transfer_reaches_its_end():
    pull = Pull(S1, 5, B, 7, changes_cursor(3))
    for chunk, install in (
        (None, Install(S1, 5, 7, 3)),
        (Chunk(S1, 5, 7, pull.cursor, changes_cursor(4), ()), Install(S1, 5, 7, 4)),
        (Chunk(S1, 5, 8, b"", ROWS_DONE, ()), Install(S1, 5, 8, 0)),
    ):
        for end in (None, *range(6)):
            expected = install if end == install.end else None
            assert due_install(pull, chunk, end) == expected, (chunk, end)

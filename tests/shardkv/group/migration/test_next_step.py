"""Tests for deriving a leader's next migration steps from its state machine."""

from collections.abc import Sequence

import pytest

from shardctrler.types import ConfigNumber, ShardId
from shardkv.common.limits import RESTARTS_MAX
from shardkv.common.types import NO_TRANSFER, Generation, TransferId
from shardkv.group.migration.plan import (
    AdvanceConfig,
    ConfirmTakeover,
    MigrationStep,
    Pull,
    due_install,
    matches_pull,
)
from shardkv.group.migration.plan import due_steps as due
from shardkv.group.statemachine.phases import Phase
from shardkv.group.statemachine.rows import ShardRecord
from shardkv.protocol.commands import (
    ROWS_DONE,
    Chunk,
    Freeze,
    Install,
    RestartTransfer,
    changes_cursor,
)
from tests.support.stores import S0, S1, S2, A, B, C, Group, configures

N2 = ConfigNumber(2)
GENERATION = Generation(9)


def todo(
    number: ConfigNumber, unsettled: Sequence[tuple[ShardId, ShardRecord]], changes: int = 0
) -> tuple[MigrationStep, ...]:
    return due(number, unsettled, lambda shard: changes, 100)


def test_a_settled_group_looks_for_the_next_configuration() -> None:
    assert todo(ConfigNumber(0), ()) == (AdvanceConfig(ConfigNumber(1)),)
    assert todo(N2, ()) == (AdvanceConfig(ConfigNumber(3)),)


def test_each_migrating_shard_has_an_independent_next_step() -> None:
    arriving = ShardRecord(Phase.ARRIVING, N2, generation=GENERATION, peer=A)
    under_way = arriving._replace(transfer_id=TransferId(7), cursor=b"dk")
    leaving = ShardRecord(
        Phase.LEAVING, N2, generation=GENERATION, peer=C, transfer_id=TransferId(5)
    )
    moving = leaving._replace(phase=Phase.MOVING)

    steps = todo(
        N2,
        (
            (S0, arriving),
            (S1, under_way),
            (S2, leaving),
            (ShardId(8), moving),
            (ShardId(9), under_way._replace(cursor=changes_cursor(3))),
        ),
    )

    assert steps == (
        Pull(S0, N2, A, NO_TRANSFER, b""),
        Pull(S1, N2, A, TransferId(7), b"dk"),
        ConfirmTakeover(S2, N2, C),
        Pull(ShardId(9), N2, A, TransferId(7), changes_cursor(3)),
    )


def test_lagging_transfer_restarts_and_finally_freezes() -> None:
    """L4: the transfer finishes however fast the shard is written."""
    moving = ShardRecord(Phase.MOVING, N2, generation=GENERATION, peer=B, transfer_id=TransferId(5))
    tired = moving._replace(restarts=RESTARTS_MAX)

    assert todo(N2, ((S0, moving),), changes=100) == ()
    (again,) = todo(N2, ((S0, moving),), changes=101)
    (last,) = todo(N2, ((S0, tired),), changes=101)
    # Compare types too, because commands with equal fields are equal tuples.
    assert (type(again), again) == (RestartTransfer, (S0, N2, TransferId(5)))
    assert (type(last), last) == (Freeze, (S0, N2, TransferId(5)))


@pytest.mark.parametrize("phase", [Phase.ABSENT, Phase.SERVING, Phase.PARKED])
def test_settled_shard_in_the_unsettled_list_fails_an_assertion(phase: Phase) -> None:
    with pytest.raises(AssertionError):
        todo(N2, ((S0, ShardRecord(phase, N2)),))


def test_due_steps_match_the_state_machine() -> None:
    first, second = configures([A, A, B, B], [B, A, B, B])
    a, b = Group(A), Group(B)
    for group in (a, b):
        group.apply(first)
        assert todo(group.machine.config_number, group.machine.migrating) == (AdvanceConfig(N2),)
        group.apply(second)

    assert todo(N2, a.machine.migrating) == ()
    first_pull = Pull(S0, N2, A, NO_TRANSFER, b"")
    assert todo(N2, b.machine.migrating) == (first_pull,)
    chunk = a.pull(S0, 2)
    assert due_install(first_pull, chunk, None) is None
    b.apply(chunk)
    (pull,) = todo(N2, b.machine.migrating)
    assert pull == Pull(S0, N2, A, chunk.transfer_id, ROWS_DONE)
    a.apply(Freeze(S0, N2, chunk.transfer_id))
    assert todo(N2, a.machine.migrating) == (ConfirmTakeover(S0, N2, B),)
    rest = a.pulled(S0, 2, ROWS_DONE)
    assert isinstance(pull, Pull) and rest == (None, 0, 0)
    last = due_install(pull, rest.chunk, rest.end)
    assert last == Install(S0, N2, chunk.transfer_id, 0) == due_install(first_pull, chunk, 0)
    assert isinstance(last, Install)
    b.apply(last)
    assert todo(N2, b.machine.migrating) == (AdvanceConfig(ConfigNumber(3)),)


def test_chunk_is_matched_to_its_pull() -> None:
    pull = Pull(S0, N2, A, TransferId(7), b"dk")
    chunk = Chunk(S0, N2, TransferId(7), b"dk", b"dz", ((b"dk", b"v"),))

    assert matches_pull(pull, chunk)
    assert matches_pull(pull._replace(transfer_id=NO_TRANSFER), chunk)
    begun_again = chunk._replace(transfer_id=TransferId(8), cursor=b"")
    assert matches_pull(pull, begun_again)
    for other in (
        begun_again._replace(transfer_id=TransferId(6)),
        chunk._replace(shard=S1),
        chunk._replace(number=ConfigNumber(3)),
        chunk._replace(transfer_id=TransferId(8)),
        chunk._replace(cursor=b"da"),
    ):
        assert not matches_pull(pull, other)

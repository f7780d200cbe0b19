"""Tests for shard state transitions that only a late message or a rare history can trigger."""

import pytest

from raft.types import GroupId, Index
from shardctrler.types import ConfigNumber, ShardId
from shardkv.common.types import NO_TRANSFER, Generation, TransferId
from shardkv.group.statemachine import transitions
from shardkv.group.statemachine.phases import Phase
from shardkv.group.statemachine.rows import ShardRecord
from shardkv.protocol.commands import RestartTransfer

G1, G2 = GroupId(1), GroupId(2)
MOVING = ShardRecord(
    Phase.MOVING, ConfigNumber(4), ConfigNumber(2), Generation(9), G2, TransferId(17), restarts=1
)
FROZEN = MOVING._replace(phase=Phase.LEAVING)


def test_restart_assigns_a_new_transfer_id() -> None:
    after = transitions.restart(
        MOVING, RestartTransfer(ShardId(3), ConfigNumber(4), TransferId(17)), Index(30)
    )

    assert after == MOVING._replace(transfer_id=TransferId(30), restarts=2)


@pytest.mark.parametrize(
    ("record", "transfer_id"),
    [
        pytest.param(FROZEN, 17, id="late: the copy is frozen, and its end is reported"),
        pytest.param(MOVING, 16, id="of the copy before"),
        pytest.param(MOVING._replace(transfer_id=TransferId(30)), 30, id="twice in one entry"),
    ],
)
def test_out_of_step_restart_changes_nothing(record: ShardRecord, transfer_id: int) -> None:
    """Restarting a frozen transfer would allow writes that the destination never receives. A step
    that no phase allows would stop every replica of the group."""
    step = RestartTransfer(ShardId(3), ConfigNumber(4), TransferId(transfer_id))

    assert transitions.restart(record, step, Index(30)) == transitions.TRANSFER_MISMATCH


@pytest.mark.parametrize(
    ("previous", "lost", "phase"),
    [
        pytest.param(G1, False, Phase.SERVING, id="nobody had it since: it stays"),
        pytest.param(G1, True, Phase.ABSENT, id="others may have had it in between"),
        pytest.param(G2, False, Phase.ABSENT, id="the history gave it on"),
    ],
)
def test_abandon_keeps_a_shard_only_if_no_other_group_can_have_it(
    previous: GroupId, lost: bool, phase: Phase
) -> None:
    """An intermediate configuration may name another owner, which would also serve it (S1)."""
    after = transitions.abandon(MOVING, G1, previous, lost, ConfigNumber(9), Index(40))

    assert after.phase is phase
    assert after.transfer_id == NO_TRANSFER
    assert (after.generation == MOVING.generation) == (phase is Phase.SERVING)

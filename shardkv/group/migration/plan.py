"""Shard migration planning: the steps that a group's leader must take next.

`due_steps` derives the due steps from the applied state and performs no I/O. The leader executes
them (`driver.py`) in any order and with any concurrency, and then calls `due_steps` again. The
planner is stateless, so a new leader resumes from the applied state where its predecessor stopped.
If two leaders propose the same step, it takes effect once, because the state machine accepts a step
only in the state that it was meant for (`statemachine/ownership.py`).

=====================  ===========================================================================
Phase of the shard     Step
=====================  ===========================================================================
ARRIVING               `Pull`: request the next chunk from any replica of the source, and propose
                       it. Once the rows are copied and only change rows remain, also ask the
                       source's leader to freeze the shard if little is left. The reply then says
                       that the shard is frozen and where its change rows end. Propose `Install`
                       together with the last chunk.
MOVING                 None, until the shard has too many change rows; then propose
                       `RestartTransfer`. After `RESTARTS_MAX` restarts, propose `Freeze` instead,
                       provided that the destination is pulling the shard.
LEAVING                `ConfirmTakeover`: ask the owners since configuration n whether one of them
                       has taken over the shard in n or later. If so, propose `Drop`.
MOVING or LEAVING, in  `RecoverMigration`, before any other step. This group may have lost its
a recovered group      record of what it did with the shard, while others have acted on it
                       (`transitions.renew`).
No shard is migrating  `AdvanceConfig`: fetch the next configuration and propose `Configure`.
=====================  ===========================================================================

`due_steps` never returns `StopWaiting`, because that step does not follow from the applied state.
The leader starts it when it learns that a group it is waiting for has been abandoned
(`abandoned.py`).

**No step waits for another (invariant L12).** A group serves pulls and takeover queries from its
applied state, regardless of the progress of its own transfers. Two groups that swap shards
therefore send and receive at the same time.

**The cluster always makes progress.** Consider a group whose configuration n is the lowest of all
groups. The sources of its incoming shards have reached n, so they serve its pulls. The destinations
of its outgoing shards can reach n or have passed it. The group therefore never waits for a group
that is further behind. Each transfer also finishes at any write rate: the number of change rows is
limited, so is the number of restarts while the destination is pulling, and after the last restart
the shard is frozen.

A source that has not yet learned of configuration n responds with TRANSFER_MISMATCH. Retrying is
correct, because a request with an unknown configuration number makes the source look for newer
configurations.
"""

from collections.abc import Callable, Sequence
from typing import NamedTuple

from raft.types import GroupId
from shardctrler.types import ConfigNumber, ShardId
from shardkv.common.limits import CHANGE_ROWS_MAX, RESTARTS_MAX
from shardkv.common.types import NO_TRANSFER, TransferId
from shardkv.group.statemachine.epochs import is_renewed
from shardkv.group.statemachine.phases import Phase
from shardkv.group.statemachine.rows import ShardRecord
from shardkv.protocol.commands import (
    Chunk,
    Freeze,
    Install,
    RecoverMigration,
    RestartTransfer,
    changes_cursor,
)


class Pull(NamedTuple):
    """Step that requests the chunk of `shard` at `cursor` from group `source` and proposes it."""

    shard: ShardId
    number: ConfigNumber
    source: GroupId
    transfer_id: TransferId  # NO_TRANSFER before the first chunk, which matches any transfer
    cursor: bytes


class ConfirmTakeover(NamedTuple):
    """Step that checks whether an owner since configuration `number` has taken over `shard`.

    The first of these owners is `owner`. The later ones are queried too,
    because `owner` may have received the shard, passed it on and been shut down. After a
    confirmation, the leader proposes `Drop(shard, number)`.
    """

    shard: ShardId
    number: ConfigNumber
    owner: GroupId


class AdvanceConfig(NamedTuple):
    """Step that applies the next configuration, `number`, as soon as it exists."""

    number: ConfigNumber


class StopWaiting(NamedTuple):
    """Step that stops waiting for groups that a later configuration abandons (`abandoned.py`)."""

    number: ConfigNumber  # this group's current configuration


type MigrationStep = (
    Pull
    | Freeze
    | RestartTransfer
    | RecoverMigration
    | ConfirmTakeover
    | AdvanceConfig
    | StopWaiting
)


def due_steps(
    number: ConfigNumber,
    migrating: Sequence[tuple[ShardId, ShardRecord]],
    change_count: Callable[[ShardId], int],
    changes_max: int = CHANGE_ROWS_MAX,
    recovered: ConfigNumber | None = None,
) -> tuple[MigrationStep, ...]:
    """Return the steps that are due, in shard order. The steps are independent of each other.

    Args:
        number: The number of the group's current configuration (`StoreMachine.config_number`).
        migrating: The incoming and outgoing shards (`StoreMachine.migrating`).
        change_count: Returns the number of change rows of a shard (`StoreMachine.change_count`).
        changes_max: The number of change rows above which a transfer restarts.
        recovered: For a recovered group that has not yet reached the configuration that names it,
            the number of that configuration or of a later one that names it identically. None for
            any other group.
    """
    if not migrating:
        return (AdvanceConfig(ConfigNumber(number + 1)),)
    steps = [
        _due_step(shard, record, change_count, changes_max, recovered)
        for shard, record in migrating
    ]
    return tuple([step for step in steps if step is not None])


def _due_step(
    shard: ShardId,
    record: ShardRecord,
    change_count: Callable[[ShardId], int],
    changes_max: int,
    recovered: ConfigNumber | None,
) -> MigrationStep | None:
    if (
        recovered is not None
        and record.phase is not Phase.ARRIVING
        and not is_renewed(record.transfer_id)
    ):
        return RecoverMigration(shard, record.number, recovered, arriving=False)
    match record.phase:
        case Phase.ARRIVING:
            return Pull(shard, record.number, record.peer, record.transfer_id, record.cursor)
        case Phase.LEAVING:
            return ConfirmTakeover(shard, record.number, record.peer)
        case Phase.MOVING:
            if change_count(shard) <= changes_max:
                return None
            step = RestartTransfer if record.restarts < RESTARTS_MAX else Freeze
            return step(shard, record.number, record.transfer_id)
    raise AssertionError((shard, record))


def matches_pull(pull: Pull, chunk: Chunk) -> bool:
    """Return whether `chunk` is the one that `pull` requested, or the start of a newer transfer.

    Any other chunk is late or belongs to another pull, and is discarded. This check only saves log
    space; the state machine checks the chunk again on apply.
    """
    if (chunk.shard, chunk.number) != (pull.shard, pull.number):
        return False
    if pull.transfer_id in (NO_TRANSFER, chunk.transfer_id):
        return chunk.cursor == pull.cursor
    return chunk.transfer_id > pull.transfer_id and not chunk.cursor


def due_install(pull: Pull, chunk: Chunk | None, end: int | None) -> Install | None:
    """Return the `Install` that is due once `chunk` is staged, or None if data is still missing.

    Args:
        chunk: The chunk that the source returned for `pull`, if any.
        end: The final number of change rows, as reported by the source. None if the shard is not
            frozen.
    """
    staged = (pull.transfer_id, pull.cursor)
    transfer_id, cursor = staged if chunk is None else (chunk.transfer_id, chunk.next_cursor)
    if end is None or cursor != changes_cursor(end):
        return None
    return Install(pull.shard, pull.number, transfer_id, end)

"""Transitions of a shard's record for each configuration change and migration step.

Each step carries its configuration number and, if it concerns a transfer, the transfer ID. A step
that is late, duplicated or meant for another transfer returns DONE, STALE_CONFIG or
TRANSFER_MISMATCH and changes nothing (S7). These functions only compute the new record. The state
machine stores it and writes the other rows of the step.
"""

from typing import Final

from raft.types import GroupId, Index
from shardctrler.types import NO_GROUP, ConfigNumber
from shardkv.common.limits import RESTARTS_MAX
from shardkv.common.types import DONE, NO_TRANSFER, Answer, Code, Generation, TransferId
from shardkv.group.statemachine.epochs import is_renewed, renewed_transfer_id
from shardkv.group.statemachine.phases import Event, Phase, next_phase
from shardkv.group.statemachine.rows import ShardRecord
from shardkv.protocol.commands import (
    Chunk,
    Drop,
    Freeze,
    Install,
    MigrationStep,
    RecoverMigration,
    RestartTransfer,
    changes_cursor,
)

TRANSFER_MISMATCH: Final = Answer(Code.TRANSFER_MISMATCH)

Outcome = ShardRecord | Answer


def assign(
    record: ShardRecord,
    gid: GroupId,
    owner: GroupId,
    previous: GroupId,
    number: ConfigNumber,
    index: Index,
) -> ShardRecord:
    """Return a shard's record in group `gid` after configuration `number` at log `index`.

    The shard must be ABSENT, SERVING or PARKED. This takes O(1) time regardless of the shard's
    size.

    Args:
        owner: The shard's owner in this configuration, or 0 if it has none.
        previous: The shard's last owner before this configuration, or 0 if it never had one.
    """
    if record.phase is Phase.ABSENT:
        if owner != gid:
            return record
        created = previous == NO_GROUP
        return ShardRecord(
            next_phase(record.phase, Event.CREATED if created else Event.ASSIGNED),
            number=number,
            taken_in=number if created else record.taken_in,
            generation=Generation(index),
            peer=previous,
        )
    if owner == gid:
        if record.phase is Phase.SERVING:
            return record
        # No other group has owned the shard since it was parked here, so these rows are current.
        phase = next_phase(record.phase, Event.RETURNED)
        return record._replace(phase=phase, number=number, taken_in=number)
    if owner == NO_GROUP:
        if record.phase is Phase.PARKED:
            return record
        phase = next_phase(record.phase, Event.UNASSIGNED)
        return record._replace(phase=phase, number=number)
    phase = next_phase(record.phase, Event.REASSIGNED)
    return record._replace(phase=phase, number=number, peer=owner, transfer_id=TransferId(index))


def fence(record: ShardRecord, step: MigrationStep) -> Answer | None:
    """Return the rejection for a step of another configuration, or None if the numbers match."""
    if step.number < record.number:
        return Answer(Code.STALE_CONFIG, (record.number,))
    return None if step.number == record.number else TRANSFER_MISMATCH


def advance(record: ShardRecord, step: MigrationStep, index: Index) -> Outcome:
    """Return a shard's record after the step in the entry at `index`, or a result without one."""
    if (rejection := fence(record, step)) is not None:
        return rejection
    match step:
        case Chunk():
            return stage(record, step, index)
        case Install():
            return install(record, step)
        case Freeze():
            return freeze(record, step)
        case RestartTransfer():
            return restart(record, step, index)
        case RecoverMigration():
            return renew(record, step, index)
        case Drop():
            return drop(record, step)


def stage(record: ShardRecord, chunk: Chunk, index: Index) -> Outcome:
    """Accept a chunk at the destination if it is the next one of the transfer being staged (S3).

    A first chunk with a higher transfer ID means that the source restarted the transfer and will
    never freeze the previous one. The new transfer is staged from the beginning under a new
    generation, so it contains no rows of the previous one. Two transfers must not start in the same
    log entry, because they would share a generation.
    """
    if _is_installed(record):
        return DONE  # a duplicate that arrived after the install
    if record.phase is not Phase.ARRIVING:
        return TRANSFER_MISMATCH
    if record.transfer_id in (NO_TRANSFER, chunk.transfer_id):
        if chunk.cursor < record.cursor:
            return DONE  # a duplicate of a chunk that is already staged
        if chunk.cursor != record.cursor:
            return TRANSFER_MISMATCH
        return record._replace(transfer_id=chunk.transfer_id, cursor=chunk.next_cursor)
    if (
        chunk.transfer_id > record.transfer_id
        and not chunk.cursor
        and int(record.generation) != index
    ):
        return record._replace(
            generation=Generation(index), transfer_id=chunk.transfer_id, cursor=chunk.next_cursor
        )
    return TRANSFER_MISMATCH


def install(record: ShardRecord, step: Install) -> Outcome:
    """Start serving the staged copy if it is complete up to the end position set by the freeze.

    The staged generation becomes the live one in O(1) time.
    """
    if _is_installed(record):
        return DONE
    if record.phase is not Phase.ARRIVING:
        return TRANSFER_MISMATCH
    if record.transfer_id != step.transfer_id or record.cursor != changes_cursor(step.end):
        return TRANSFER_MISMATCH
    return ShardRecord(
        next_phase(record.phase, Event.INSTALLED),
        number=record.number,
        taken_in=record.number,
        generation=record.generation,
    )


def freeze(record: ShardRecord, step: Freeze) -> Outcome:
    """Freeze the shard at the source, which stops serving it from this entry on."""
    if record.transfer_id != step.transfer_id:
        return TRANSFER_MISMATCH
    if record.phase is Phase.LEAVING:
        return DONE
    if record.phase is not Phase.MOVING:
        return TRANSFER_MISMATCH
    return record._replace(phase=next_phase(record.phase, Event.FROZEN))


def restart(record: ShardRecord, step: RestartTransfer, index: Index) -> Outcome:
    """Restart the transfer at the source under a new transfer ID.

    A transfer ID is a log index and must be unique, so a second start within the same entry is
    rejected.
    """
    if record.phase is not Phase.MOVING or record.transfer_id != step.transfer_id:
        return TRANSFER_MISMATCH
    if int(record.transfer_id) == index:
        return TRANSFER_MISMATCH
    return record._replace(
        phase=next_phase(record.phase, Event.RESTARTED),
        transfer_id=TransferId(index),
        restarts=min(record.restarts + 1, RESTARTS_MAX),
    )


def renew(record: ShardRecord, step: RecoverMigration, index: Index) -> Outcome:
    """Return a migrating shard's record after a recovery that may have lost migration steps.

    The group admits no clients until it reaches configuration `step.recovered_in`
    (`OwnedShards.is_named`).

    - *The shard is outgoing.* The destination may have staged rows that this group has lost, and
      may even have installed the shard. The shard is therefore frozen, and its transfer restarts
      under a transfer ID above any that the lost entries can have issued. The destination then
      stages it from the beginning or, if it has already installed the shard, confirms that, and the
      shard is dropped as usual. A plain log index cannot serve as the transfer ID, because indexes
      are reused after a loss. The ID is derived from the recovery's configuration instead, whose
      number is higher with each recovery. A transfer that was already renewed is left unchanged,
      because this log contains the entry that renewed it, and hence all earlier entries.
    - *The shard is incoming, and the source no longer has it.* A lost entry installed the shard
      here, and later lost entries may have passed it on. The shard restarts empty. If a later owner
      has the shard, this group finds out when it reaches that owner's configuration.
    """
    if step.arriving:
        if record.phase is not Phase.ARRIVING:
            return TRANSFER_MISMATCH
        return ShardRecord(
            next_phase(record.phase, Event.ABANDONED),
            number=record.number,
            taken_in=record.number,
            generation=Generation(index),
        )
    if record.phase not in (Phase.MOVING, Phase.LEAVING):
        return TRANSFER_MISMATCH
    if is_renewed(record.transfer_id):
        return DONE
    event = Event.FROZEN if record.phase is Phase.MOVING else Event.RENEWED
    return record._replace(
        phase=next_phase(record.phase, event),
        transfer_id=renewed_transfer_id(step.recovered_in, index),
        restarts=0,
    )


def drop(record: ShardRecord, step: Drop) -> Outcome:
    """Drop the frozen copy at the source in O(1) time, which turns its rows into garbage.

    The proposer must have a later owner's confirmation that it installed the shard (S8).
    """
    if record.phase is Phase.ABSENT:
        return DONE
    if record.phase is not Phase.LEAVING:
        return TRANSFER_MISMATCH
    return ShardRecord(
        next_phase(record.phase, Event.CONFIRMED), number=record.number, taken_in=record.taken_in
    )


def abandon(
    record: ShardRecord,
    gid: GroupId,
    previous: GroupId,
    lost: bool,
    number: ConfigNumber,
    index: Index,
) -> ShardRecord:
    """Return the record of a migrating shard whose peer group was abandoned as permanently lost.

    - *The shard is outgoing, and the abandoning configuration names this group as its last owner.*
      The shard stays here. The lost group can have served it only if it is LEAVING here, and in
      that case the operator was warned that writes made there are lost. A frozen shard stays frozen
      (PARKED) until the abandoning configuration assigns it again. The record takes that
      configuration's number, so the earlier configurations that assigned the shard to the lost
      group no longer affect it (`OwnedShards._configure`).
    - *The shard is outgoing, and the configuration history has moved it on from the lost group.* It
      is dropped here and restarts empty at its next owner.
    - *The shard is incoming.* It restarts empty here, under a new generation. An install would have
      proved that no earlier owner still serves the shard (S1). Without one, the leader verifies
      this before it proposes the step (`migration/abandoned.py`).

    Args:
        previous: The shard's last owner according to the abandoning configuration.
        lost: Whether that configuration lists the shard as lost.
        number: The number of that configuration.
    """
    if record.phase is Phase.ARRIVING:
        return ShardRecord(
            next_phase(record.phase, Event.ABANDONED),
            number=record.number,
            taken_in=record.number,
            generation=Generation(index),
        )
    if previous == gid and not lost:
        phase = next_phase(record.phase, Event.ABANDONED)
        return record._replace(
            phase=phase, number=number, peer=NO_GROUP, transfer_id=NO_TRANSFER, restarts=0
        )
    phase = next_phase(record.phase, Event.LOST)
    return ShardRecord(phase, number=record.number, taken_in=record.taken_in)


def _is_installed(record: ShardRecord) -> bool:
    return record.phase is Phase.SERVING and record.taken_in == record.number

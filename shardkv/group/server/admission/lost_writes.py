"""Holds back what could break a unique index, in a shard that has just lost writes.

**Invariant: after a loss of acknowledged writes, a unique index accepts no duplicate.** The shard
may have lost fingerprints, or its catalog, so it cannot even tell which indexes exist. Only the
other shards can. The labels U1 to U9 refer to `shardkv/client/indexes/unique.py`.

- **L1.** The entry that serves a shard again after a loss also starts a new epoch, which makes the
  loss *unreported* (`is_unreported`). There is no window, and no operator's command has to survive.
- **L2.** Until the loss is reported, the leader admits no write of a record or a guard to the
  shard, and no catalog with a unique index that is not suspended. Other values are not delayed.
- **L3.** Nor does it list the catalogs of a prefix, so `create_index` cannot find an index ready
  that is about to be suspended.
- **L4.** The leader suspends every unique index that the shard can have, in all shards, and only
  then reports the loss (`shardkv/node/index_suspension.py`). Both steps can be repeated. A former
  leader looks for the report after it has read the catalogs, so it spares a rebuilt index. Versions
  follow the clock, and cannot tell whether a catalog was written before the loss.
- **L5.** A suspended index rejects every new value (U1), and has a new ID, so a write that was
  verified earlier is rejected too. No rebuild ever stops enforcing it (`builds.py`).
- **L6.** Meanwhile, the other shards may still accept values, by guards that are complete (U9) and
  lookups that see the current records.

As with `OwnedShards.is_named`, checking at admission suffices, because no write to the shard is
admitted between the loss and the start of the epoch. The log therefore replays as it always has.
Older nodes cannot read a suspended index, so none of this applies below `SUSPENSION_LEVEL`.
"""

import asyncio
from collections.abc import Callable

from raft.ports import Reader
from shardctrler.types import ShardId
from shardkv.group.statemachine.epochs import follows_loss
from shardkv.group.statemachine.rows import ROW_OVERHEAD_BYTES
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.protocol.commands import (
    Addition,
    BatchWrite,
    ClientRequest,
    Op,
    parts_of,
)
from shardkv.protocol.index_fields import starts_like_an_object
from shardkv.protocol.indexes import (
    CATALOG,
    GUARD,
    SUSPENSION_LEVEL,
    IndexState,
    decode_catalog,
    encode_report,
    prefix_of,
    report_key,
)
from shardkv.protocol.internal_keys import form_of


def is_unreported(epoch_start: int, report: bytes | None) -> bool:
    """Return whether a shard's epoch began with an unreported loss, given its row of the report."""
    if report is None:
        return follows_loss(epoch_start)
    return report[ROW_OVERHEAD_BYTES:] != encode_report(epoch_start)


class LossGate:
    """Finds the unreported losses of one replica's shards, and the requests that must wait.

    Args:
        rows: Returns the rows that the state machine has applied.
        cluster_level: Returns the cluster's feature level, which a new group may not have yet.
    """

    def __init__(
        self, machine: StoreMachine, rows: Callable[[], Reader], cluster_level: Callable[[], int]
    ) -> None:
        self._machine = machine
        self._rows = rows
        self._cluster_level = cluster_level
        self._open_epochs = [0] * machine.nshards  # the latest that is known to need no report
        self.may_have_work = asyncio.Event()
        """Set whenever a closed shard is found."""

    def is_closed(self, shard: ShardId) -> bool:
        """Return whether a shard has an unreported loss."""
        machine = self._machine
        held = machine.shards[shard]
        if held.epoch_start == self._open_epochs[shard] or not held.serves:
            return False
        report = self._rows().get(held.data_prefix + report_key(shard, machine.nshards))
        if not is_unreported(held.epoch_start, report):
            self._open_epochs[shard] = held.epoch_start
            return False
        if max(machine.level, self._cluster_level()) < SUSPENSION_LEVEL:
            return False
        self.may_have_work.set()
        return True

    def holds_back(self, command: ClientRequest) -> bool:
        """Return whether a command must wait (L2)."""
        for shard, _, writes in parts_of(command):
            if self.is_closed(shard) and any(map(_may_break_index, writes)):
                return True
        return False


def _may_break_index(write: BatchWrite | Addition) -> bool:
    if isinstance(write, Addition) or write.op is Op.DELETE:
        return False
    if write.key.startswith(CATALOG) and (prefix := prefix_of(write.key)) is not None:
        indexes = decode_catalog(prefix, write.value)
        return any(each.is_unique and each.state is not IndexState.SUSPENDED for each in indexes)
    # An append can complete a JSON object.
    is_json = starts_like_an_object(write.value) or write.value.rstrip().endswith(b"}")
    may_be_record = is_json and form_of(write.key) is None
    return may_be_record or write.key.startswith(GUARD)

"""Reads served by any replica, leader or follower.

Each consistency level is guaranteed as follows:

- *Linearizable*: the replica waits for a read barrier (ReadIndex), which concurrent requests share.
  After it, the applied state contains every write that was acknowledged before any of those
  requests arrived (`raft/core/reads.py`).
- *Stale*: by this replica's own clock, the applied state was up to date at most `age_ms_max` before
  the request arrived (`raft/host/staleness.py`). If the state is older, the replica waits for a
  barrier instead, and rejects the read if no leader confirms one.
- *Session*: the shard's applied state covers the request's causal token.

A read may then wait for its turn (`labrpc/admission/time_slice.py`), which can only make the state
newer. The causal token and the shard's phase (`StoreMachine.get`) are checked in the step that
reads the row. A shard that has migrated away in the meantime is therefore rejected, whatever the
replica waited for (S1). A replica that has stopped rejects the read too, because it may have
applied only part of an entry.

Listings (`listing.py`) are served under the same conditions.
"""

import asyncio
from collections.abc import Sequence
from functools import partial
from math import ceil, inf, isfinite
from typing import Final

from labrpc.calls import UNKNOWN_CALLER, Caller
from raft.errors import RaftError
from shardctrler.types import ShardId
from shardkv.common.types import Answer
from shardkv.group.server.group import REPLY_BYTES_MAX, GroupServer
from shardkv.protocol.causal_tokens import ShardPosition
from shardkv.protocol.kv import Status
from shardkv.protocol.reads import (
    UNKNOWN_AGE_MS,
    ReadFailureReason,
    ReadFrame,
    ReadRejection,
    ReadReply,
    Result,
    ServedRow,
)

BARRIER_SECONDS: Final = 1.5
"""How long a replica waits for a barrier. The client tries another replica soon afterward."""
UNCONFIRMED: Final = ReadRejection(ReadFailureReason.UNCONFIRMED)


class ReplicaReads:
    """Serves reads from one replica of a group, whether or not it is the leader."""

    def __init__(self, server: GroupServer) -> None:
        self._server = server

    @property
    def age_ms(self) -> int:
        """An upper bound on the applied state's staleness, rounded up so that 0 means current."""
        age = inf if self._server.key_expirer.is_behind() else self._server.replica.age
        return min(ceil(age * 1000), UNKNOWN_AGE_MS) if isfinite(age) else UNKNOWN_AGE_MS

    async def wait_until_readable(
        self, stale: bool, age_ms_max: int, positions: Sequence[tuple[ShardId, ShardPosition]]
    ) -> ReadRejection | None:
        """Wait until this replica may serve a read and return None, or return a rejection."""
        rsm = self._server.rsm
        if rsm.stop_reason is not None:
            return UNCONFIRMED
        if stale and self.age_ms <= age_ms_max and self._covers_all(positions):
            return None
        try:
            async with asyncio.timeout(BARRIER_SECONDS):
                await rsm.read()
                if self._server.key_expirer.is_behind():
                    await self._server.key_expirer.wait_ready()
        except RaftError, TimeoutError:  # no leader confirmed a read index
            return self._check_without_barrier(stale, age_ms_max)
        # A read whose causal token is still not covered is rejected individually later.
        return None

    def _check_without_barrier(self, stale: bool, age_ms_max: int) -> ReadRejection | None:
        # A stopped replica may have applied only part of an entry.
        if self._server.rsm.stop_reason is not None:
            return UNCONFIRMED
        if not stale:
            return ReadRejection(ReadFailureReason.UNCONFIRMED, self.age_ms)
        return (
            ReadRejection(ReadFailureReason.TOO_OLD, self.age_ms)
            if self.age_ms > age_ms_max
            else None
        )

    def covers(self, shard: ShardId, position: ShardPosition) -> bool:
        """Return whether the shard's applied state is at or beyond this causal token."""
        epoch = self._server.machine.epoch(shard)
        return position.is_covered_by(epoch, self._server.replica.applied)

    def _covers_all(self, positions: Sequence[tuple[ShardId, ShardPosition]]) -> bool:
        return all(self.covers(shard, position) for shard, position in positions)

    async def serve(self, frame: ReadFrame, caller: Caller = UNKNOWN_CALLER) -> ReadReply:
        """Serve a frame of reads. May raise `Shed`."""
        server = self._server
        server.refresh_config(frame.config_number)
        routing = server.routing
        shards = [routing(read.key) for read in frame.reads]
        if server.incoming:
            await server.incoming.wait(shards)
        positions = [
            (shard, read.position)
            for shard, read in zip(shards, frame.reads, strict=True)
            if read.position.epoch
        ]
        refusal = await self.wait_until_readable(frame.stale, frame.age_ms_max, positions)
        if refusal is not None:
            return self._reply([refusal] * len(shards))
        return await server.reading.run(partial(self._read_rows, frame, shards), caller)

    def _read_rows(self, frame: ReadFrame, shards: Sequence[ShardId]) -> ReadReply:
        server, machine = self._server, self._server.machine
        if server.rsm.stop_reason is not None:
            return self._reply([UNCONFIRMED] * len(shards))
        results: list[Result] = []
        rows, bytes_left = server.replica.store.reader, REPLY_BYTES_MAX
        for shard, (key, position) in zip(shards, frame.reads, strict=True):
            if bytes_left <= 0:
                results.append(ReadRejection(ReadFailureReason.REPLY_FULL))
                continue
            found = machine.get(rows, shard, key)
            if isinstance(found, Answer):
                results.append(machine.with_owner_hint(found, shard))
            elif position.epoch and not self.covers(shard, position):
                results.append(ReadRejection(ReadFailureReason.BEHIND, self.age_ms))
            else:
                bytes_left -= 0 if found.value is None else len(found.value)
                results.append(ServedRow(found, machine.epoch(shard)))
        return self._reply(results)

    def _reply(self, results: Sequence[Result]) -> ReadReply:
        number, applied = self._server.machine.config_number, self._server.replica.applied
        return ReadReply(Status.ANSWERED, number, applied, tuple(results))

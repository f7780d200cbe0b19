"""Answers reads from one replica, whether it leads or not, where that is right.

Why an answer is right:

- *Linearizable*: the replica waits for one barrier that all questions of the moment share. After
  it, the state applied here holds everything that was acknowledged before any of them came
  (`raft/core/reads.py`).
- *Stale*: the state applied here was complete at most `age_ms_max` before the row is read, by this
  replica's own clock (`raft/host/staleness.py`), and so at most that long before the question came.
  If the state is older, the replica waits for the barrier instead, and refuses if no leader
  confirms one.
- *Session*: the state of the shard here covers the mark.

All of this, and the shard's phase (`StoreMachine.get`), is checked in the same step of the loop
that reads the row. So a shard that was given away meanwhile is refused there, whoever asked and
whatever the replica had waited for (S1).

A page of keys is made from the shards that the replica has (`answer_list`);
`shardkv/protocol/lists.py` says what a page is.
"""

import asyncio
from collections.abc import Sequence
from heapq import heapify, heappop, heapreplace
from math import ceil, isfinite
from typing import Final

from raft.disk.range_heads import Head, Range, heads
from raft.errors import RaftError
from raft.ports import Reader
from shardctrler.types import ShardId
from shardkv.limits import (
    MIB,
    PAGE_BYTES_MAX,
    PAGE_ROWS_MAX,
)
from shardkv.protocol.causal_tokens import Mark
from shardkv.protocol.kv import BadFrame, Status
from shardkv.protocol.lists import ROW_OVERHEAD_BYTES, Listed, ListFrame, ListReply, ShardPage
from shardkv.protocol.reads import (
    UNKNOWN_AGE_MS,
    ReadFailureReason,
    ReadFrame,
    ReadReply,
    Refusal,
    Result,
    ServedRow,
)
from shardkv.server.group import REPLY_BYTES_MAX, GroupServer
from shardkv.statemachine.rows import DATA_KEY_BYTES, decode_row
from shardkv.statemachine.rows import ROW_OVERHEAD_BYTES as VERSION_BYTES
from shardkv.types import LOCKED, Answer

WAIT_SECONDS: Final = 1.5
"""How long a replica waits for a barrier. Soon after that its clerk asks another one."""


# A replica


class ReplicaReads:
    """Answers questions from one replica of a group, whether it leads or not."""

    def __init__(self, server: GroupServer) -> None:
        self._server = server

    @property
    def age_ms(self) -> int:
        """How old the state here may be at most, rounded up; so 0 says that it
        is not old at all."""
        age = self._server.replica.age
        return min(ceil(age * 1000), UNKNOWN_AGE_MS) if isfinite(age) else UNKNOWN_AGE_MS

    async def confirm(
        self, stale: bool, age_ms_max: int, marks: Sequence[tuple[ShardId, Mark]]
    ) -> Refusal | None:
        """Wait until this replica may answer; returns why it may not, or None.

        A None holds until the caller's next await, and no longer.
        """
        rsm = self._server.rsm
        if rsm.stopped_because is not None:
            return Refusal(ReadFailureReason.UNCONFIRMED)
        if stale and self.age_ms <= age_ms_max and self._covers_all(marks):
            return None
        try:
            async with asyncio.timeout(WAIT_SECONDS):
                await rsm.read()
        except (RaftError, TimeoutError):  # nobody confirmed how far this replica has to be
            return self._unconfirmed(stale, age_ms_max)
        # Marks that are still not covered are each refused when their question is answered.
        return None

    def _unconfirmed(self, stale: bool, age_ms_max: int) -> Refusal | None:
        if self._server.rsm.stopped_because is not None:  # perhaps in the middle of an entry
            return Refusal(ReadFailureReason.UNCONFIRMED)
        if not stale:
            return Refusal(ReadFailureReason.UNCONFIRMED, self.age_ms)
        return Refusal(ReadFailureReason.TOO_OLD, self.age_ms) if self.age_ms > age_ms_max else None

    def covers(self, shard: ShardId, mark: Mark) -> bool:
        """Whether the state of the shard here is at the mark or beyond it."""
        epoch = self._server.machine.epoch(shard)
        return mark.is_covered_by(epoch, self._server.replica.applied)

    def _covers_all(self, marks: Sequence[tuple[ShardId, Mark]]) -> bool:
        return all(self.covers(shard, mark) for shard, mark in marks)

    async def answer(self, frame: ReadFrame) -> ReadReply:
        """Answer a frame of questions."""
        server = self._server
        server.look_for(frame.config_number)
        routing = server.routing
        shards = [routing(question.key) for question in frame.questions]
        if server.holds:
            await server.holds.wait(shards)
        marks = [
            (shard, question.mark)
            for shard, question in zip(shards, frame.questions, strict=True)
            if question.mark.epoch
        ]
        refusal = await self.confirm(frame.stale, frame.age_ms_max, marks)
        machine, applied = server.machine, server.replica.applied
        if refusal is not None:
            results: list[Result] = [refusal] * len(shards)
            return ReadReply(Status.ANSWERED, machine.number, applied, tuple(results))
        results = []
        rows, room = server.replica.store.reader, REPLY_BYTES_MAX
        for shard, (key, mark) in zip(shards, frame.questions, strict=True):
            if room <= 0:
                results.append(Refusal(ReadFailureReason.REPLY_FULL))
                continue
            found = machine.get(rows, shard, key)
            if isinstance(found, Answer):
                results.append(machine.pointing(found, shard))
            elif mark.epoch and not self.covers(shard, mark):
                results.append(Refusal(ReadFailureReason.BEHIND, self.age_ms))
            else:
                room -= 0 if found.value is None else len(found.value)
                results.append(ServedRow(found, machine.epoch(shard)))
        return ReadReply(Status.ANSWERED, machine.number, applied, tuple(results))


SCAN_BYTES_MAX: Final = 4 * MIB
"""How much one answer may look at."""
_SPARE_ROWS: Final = 2
"""Rows of each shard that are read beyond its fair share: most have no more among the least."""
_REPLY_FULL: Final = Refusal(ReadFailureReason.REPLY_FULL)


# A replica


async def answer_list(server: GroupServer, frame: ListFrame) -> ListReply:
    """The page that a question asks for, from this replica."""
    server.look_for(frame.config_number)
    machine = server.machine
    known = [start for start in frame.starts if start.shard < machine.nshards]
    if len(known) < len(frame.starts):
        raise BadFrame(f"shard out of range: this cluster has shards 0 to {machine.nshards - 1}")
    if server.holds:
        await server.holds.wait([start.shard for start in known])
    reads = ReplicaReads(server)
    marks = [(start.shard, start.mark) for start in known if start.mark.epoch]
    refusal = await reads.confirm(frame.stale, frame.age_ms_max, marks)
    applied = server.replica.applied
    if refusal is not None:
        return ListReply(Status.ANSWERED, machine.number, applied, (refusal,) * len(known))
    parts, rows = _page(server, frame, reads)
    return ListReply(Status.ANSWERED, machine.number, applied, tuple(parts), rows)


def _page(
    server: GroupServer, frame: ListFrame, reads: ReplicaReads
) -> tuple[Sequence[ShardPage | Answer | Refusal], tuple[Listed, ...]]:
    """What is said of each shard, and the rows; in one step of the loop."""
    machine = server.machine
    parts: list[ShardPage | Answer | Refusal] = []
    spans: list[Range] = []
    places: list[int] = []  # of the spans, among the parts
    shards = [start.shard for start in frame.starts]
    found = machine.spans(shards, [start.after for start in frame.starts], frame.prefix)
    for (shard, _, mark), span in zip(frame.starts, found, strict=True):
        part: ShardPage | Answer | Refusal = _REPLY_FULL
        if isinstance(span, Answer):  # first: a shard that is not served here covers no mark either
            part = machine.pointing(span, shard)
        elif mark.epoch and not reads.covers(shard, mark):
            part = Refusal(ReadFailureReason.BEHIND, reads.age_ms)
        else:
            places.append(len(parts))
            spans.append(span)
        parts.append(part)
    rows_max, bytes_max = min(frame.rows_max, PAGE_ROWS_MAX), min(frame.bytes_max, PAGE_BYTES_MAX)
    reader = server.replica.store.reader
    while True:
        # Whether its row or the next one is to be shown nobody knows yet: the page ends before it.
        locked = machine.first_locked([shards[place] for place in places], spans)
        end = None if locked is None else locked[0]
        least = SmallestKeys(reader, _until(spans, end), rows_max, DATA_KEY_BYTES)
        rows = least.take(rows_max, bytes_max, frame.values)
        if rows or locked is None:
            break
        parts[places[locked[1]]] = LOCKED  # nothing comes before it: the page goes on without it
        del places[locked[1]], spans[locked[1]]
    alike: dict[tuple[int, bool], ShardPage] = {}
    for at, place in enumerate(places):
        if (more := least.more(at)) is not None:
            told = machine.epoch(shards[place]), more or end is not None
            if told not in alike:
                alike[told] = ShardPage(*told)
            parts[place] = alike[told]
    return parts, rows


def _until(spans: Sequence[Range], end: bytes | None) -> Sequence[Range]:
    """The spans, but for keys from `end` on."""
    if end is None:
        return spans
    return [(lo, max(lo, min(hi, lo[:DATA_KEY_BYTES] + end))) for lo, hi in spans]


class SmallestKeys:
    """The least keys of many spans of one state, in order: read and used in one step of the loop.

    A few rows of each span are read at once. Of the few spans that turn out to have more among the
    least, more are read.

    Args:
        spans: Ranges of row keys, one for each shard.
        skip: How many bytes stand before the client's key in a row's key.
    """

    def __init__(self, reader: Reader, spans: Sequence[Range], rows_max: int, skip: int) -> None:
        self._reader = reader
        self._spans = spans
        self._skip = skip
        self._scan = SCAN_BYTES_MAX  # bytes that may still be read
        self._share = _SPARE_ROWS - (-rows_max // max(len(spans), 1))
        self._rows: list[list[tuple[bytes, bytes]]] = []  # of each span: not taken yet, least last
        self._ended: list[bool] = []  # of each span: whether it is read to its end
        self._heads: list[tuple[bytes, int]] = []
        for at, (rows, ended, _) in enumerate(self._read(spans)):
            if rows:
                self._heads.append((rows[0][0], at))
                rows.reverse()
            self._rows.append(rows)
            self._ended.append(ended)
        heapify(self._heads)

    def more(self, at: int) -> bool | None:
        """Whether rows of a span may follow those taken; None: the span was not looked at."""
        if at >= len(self._rows):
            return None
        return bool(self._rows[at]) or not self._ended[at]

    def take(self, rows_max: int, bytes_max: int, values: bool) -> tuple[Listed, ...]:
        """The least rows, as many as fit, and at least one if there is any. To be called once."""
        taken: list[Listed] = []
        room, heads_, all_rows = bytes_max, self._heads, self._rows
        while heads_ and len(taken) < rows_max:
            key, at = heads_[0]
            rows = all_rows[at]
            raw = rows[-1][1]
            room -= len(key) + ROW_OVERHEAD_BYTES + (len(raw) - VERSION_BYTES if values else 0)
            if taken and room < 0:
                break
            value, version = decode_row(key, raw)
            taken.append(Listed(key, version, value if values else None))
            rows.pop()
            if not rows and not self._ended[at]:
                if not self._read_on(at, key):
                    heappop(heads_)
                    break  # its next row may be the least
                rows = all_rows[at]
            if rows:
                heapreplace(heads_, (rows[-1][0], at))
            else:
                heappop(heads_)
        return tuple(taken)

    def _read_on(self, at: int, after: bytes) -> bool:
        """Read more of a span; returns False if no more may be read for this answer."""
        lo, hi = self._spans[at]
        found = self._read([(lo[: self._skip] + after + b"\0", hi)])
        for rows, ended, _ in found:
            rows.reverse()
            self._rows[at], self._ended[at] = rows, ended
        return bool(found)

    def _read(self, ranges: Sequence[Range]) -> list[Head]:
        found = heads(self._reader, ranges, self._share, self._scan, self._skip)
        self._scan -= sum([head.size for head in found])
        return found

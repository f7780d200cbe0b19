"""Turn the groups' states at one instant into a backup, in which nothing is in progress.

**Invariant (P4): the result has every shard once, and every transaction whole or not at all.**

- *Shards.* At most one group serves a shard (S1), and that copy is current. Between the freeze and
  the takeover none does, and the frozen copy is current. Any other state is refused. The rows go to
  the shard's owner in the controller's newest configuration, as the migration would have put them.
- *Transactions.* A prepared participant commits if its home shard (coordinator) has the commit
  record, which exists from the commit point until every participant has finished (X5). Otherwise it
  aborts. The restored home shard rejects a late `Commit`, because a restore skips session numbers.

Both arguments need all states to be from the same instant (`point_rounds.py`).
"""

from collections.abc import Iterable, Iterator, Mapping
from typing import Final

from raft.disk.overlay import Overlay
from raft.ports import Reader
from raft.types import GroupId, Index
from shardctrler.codec import encode_config
from shardctrler.types import ShardConfig, ShardId
from shardkv.cluster.backup.rows import BackupDamaged
from shardkv.common.types import DONE, LOCKED, Generation
from shardkv.group.statemachine.phases import SERVING_PHASES, Phase
from shardkv.group.statemachine.rows import (
    CONFIG_KEY,
    LEVEL_MIN,
    RECORDS,
    ShardRecord,
    decode_level,
    decode_record,
    encode_config_row,
    encode_record,
    end_of_rows,
    generation_prefix,
    record_key,
    record_shard,
)
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.group.statemachine.wide_locks import RELEASED
from shardkv.protocol.commands import Finish
from shardkv.protocol.recovery import ShardState

GENERATION: Final = Generation(1)
"""The generation of every settled shard. Later ones are log indexes, which are higher."""
ALL_ROWS: Final = (b"", b"\xff")


class InconsistentShard(BackupDamaged):
    """The groups do not have exactly one current copy of a shard."""


def find_holders(
    config: ShardConfig, states: Mapping[GroupId, Iterable[ShardState]]
) -> list[GroupId]:
    """Return the group that has the current copy of each shard, or [] if there are no groups.

    Raises:
        InconsistentShard: A shard has no such group among `states`, or several.
    """
    by_shard: list[dict[int, ShardState]] = [{} for _ in config.shards if config.groups]
    for gid, shards in states.items():
        for state in shards:
            by_shard[state.shard][gid] = state
    holders = []
    for shard, copies in enumerate(by_shard):
        current = [gid for gid, state in copies.items() if state.phase in SERVING_PHASES] or [
            gid
            for gid, state in copies.items()
            if state.phase == Phase.LEAVING and not _has_taken_over(copies.get(state.peer), state)
        ]
        if len(current) != 1:
            found = f"groups {current} each have" if current else "no responding group has"
            raise InconsistentShard(f"{found} a current copy of shard {shard}")
        holders.append(GroupId(current[0]))
    return holders


def _has_taken_over(destination: ShardState | None, source: ShardState) -> bool:
    """Return False only if the destination is known not to have taken over the shard."""
    return destination is None or destination.taken_in >= source.number


def settle(config: ShardConfig, groups: Mapping[GroupId, Reader]) -> dict[GroupId, Reader]:
    """Return the settled rows of each group in `config`. They are read from `groups` on demand.

    Raises:
        InconsistentShard: See `find_holders`.
    """
    records = {
        gid: {record_shard(key): decode_record(key, row) for key, row in rows.range(*RECORDS)}
        for gid, rows in groups.items()
    }
    states = {
        gid: [ShardState(shard, r.phase, r.number, r.taken_in, r.peer) for shard, r in own.items()]
        for gid, own in records.items()
    }
    holders = find_holders(config, states)
    level = max(map(_feature_level, groups.values()), default=LEVEL_MIN)
    record = encode_record(ShardRecord(Phase.SERVING, config.number, config.number, GENERATION))
    settled, machines = {}, {}
    for gid in config.groups:
        copies = {}
        for shard in config.shards_of(gid):
            holder = holders[shard]
            old_prefix = generation_prefix(shard, records[holder][shard].generation)
            copies[generation_prefix(shard, GENERATION)] = (groups[holder], old_prefix)
        rows = settled[gid] = Overlay(_MovedCopies(copies))
        rows.put(CONFIG_KEY, encode_config_row(encode_config(config), level))
        for shard in config.shards_of(gid):
            rows.put(record_key(shard), record)
        machines[gid] = StoreMachine(gid, len(config.shards))
        machines[gid].reload(rows)
    committed = {id_ for machine in machines.values() for id_, _ in machine.commit_records()}
    for gid, machine in machines.items():
        while parts := list(machine.prepared_parts()):  # Each pass finishes one piece of each.
            for shard, id_, _ in parts:
                answer = machine.apply(Index(0), Finish(shard, id_, id_ in committed), settled[gid])
                assert answer in (DONE, RELEASED, LOCKED), answer
    return dict(settled)


def _feature_level(rows: Reader) -> int:
    row = rows.get(CONFIG_KEY)
    return LEVEL_MIN if row is None else decode_level(row)


class _MovedCopies:
    """A `Reader` of shard copies that are stored elsewhere, under other prefixes.

    Args:
        copies: The rows and the stored prefix of each copy, by its new prefix in ascending order.
    """

    _PREFIX_BYTES: Final = len(generation_prefix(ShardId(0), GENERATION))

    def __init__(self, copies: Mapping[bytes, tuple[Reader, bytes]]) -> None:
        self._copies = copies

    def get(self, key: bytes) -> bytes | None:
        found = self._copies.get(key[: self._PREFIX_BYTES])
        return None if found is None else found[0].get(found[1] + key[self._PREFIX_BYTES :])

    def range(
        self, lo: bytes, hi: bytes, *, reverse: bool = False
    ) -> Iterator[tuple[bytes, bytes]]:
        size = self._PREFIX_BYTES
        is_one_copy = lo[:size] == hi[:size] and lo[:size] in self._copies
        for new in [lo[:size]] if is_one_copy else sorted(self._copies, reverse=reverse):
            first, end = max(lo, new), min(hi, end_of_rows(new))
            if first < end:
                rows, old = self._copies[new]
                for key, value in rows.range(old + first[size:], old + end[size:], reverse=reverse):
                    yield new + key[size:], value

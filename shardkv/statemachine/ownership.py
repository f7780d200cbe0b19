"""Which shards a group has by its log: configurations, hand-overs, and what they leave (pure).

`StoreMachine` applies the whole log, and does what clients ask; it is made from `OwnedShards`.

The safety argument of a hand-over (invariants of shards S1 to S9), by configuration n that takes
shard s from group A to group B; `phases.py` has the table, `transitions.py` what each step needs,
`chunks.py` why a copy is right, `migration/plan.py` who does what when:

1. *Configure.* A applies `Configure(n)`: s is MOVING. It is served as before, and each row of it
   that a command puts or deletes has a change row in the same batch (`change_log.py`). The entry's
   index is the copy id.
2. *Copy.* Any replica of A that has applied the copy id gives out rows, then what the change rows
   name. Each chunk is a command in B's log and is staged only at the cursor where the last one
   ended, of the same copy; so late, repeated and overtaken chunks change nothing, all replicas of B
   stage the same, and a new leader of B goes on. `Restart` begins a copy again under a new id; B
   then stages that from its beginning, under a generation of its own.
3. *Freeze.* A applies `Freeze(n, copy id)`: s is LEAVING from this entry on, and no row of it
   changes any more. A write that was let in before and is applied after is refused by
   `StoreMachine._mutate`, not at the door (S9). The number of change rows is the copy's *end*, the
   same on every replica; and only one that has applied the freeze tells it.
4. *Install.* `Install(n, copy id, end)` counts only where B's cursor is that end: so B holds what A
   froze, data, sessions, counter, floors (S3, S4), and serves from this entry on. A does not serve
   since step 3; so at every instant one group at most does (S1).
5. *Drop.* A forgets the copy only after a later owner has said from applied state that (s, >= n)
   is in (`is_in`; S8). It names n; should A own s again by then, its record has a higher number,
   and the drop changes nothing.

A shard that nobody owned for a while is frozen where it lies (PARKED); it goes to LEAVING at once,
and its end is 0. A hand-over that freezes first, as the labs' controller drives it, is these steps
with the freeze right after the configuration.

A group takes configuration n + 1 only when no shard of n is on its way here or away (S5), and each
configuration in turn; each names the last owner of every shard, also of one that nobody owned for a
while (`ShardConfig.previous`). So the owners of s follow the history one by one (S2).

In memory, beside the rows, stand mirrors: each shard's record, the configuration, the highest
versions. They follow from the rows alone (`reload`), and change as the rows do.
"""

from typing import Final, NamedTuple

from raft.errors import StopReplica
from raft.host.sessions import SessionTable
from raft.mypyc_attributes import mypyc_attr
from raft.ports import Reader, Rows, Write
from raft.types import GroupId, GroupUuid, Index
from shardctrler.codec import BadConfig, decode_config
from shardctrler.machine import SESSIONS_SKIPPED
from shardctrler.types import NO_GROUP, ConfigNumber, ShardConfig, ShardId
from shardkv.limits import (
    CHUNK_BYTES_MAX,
    GARBAGE_BYTES_MAX,
    SLOTS,
)
from shardkv.protocol.commands import (
    Abandoned,
    Chunk,
    Configure,
    Drop,
    Freeze,
    Install,
    Raise,
    Renew,
    Restart,
    counter_at,
)
from shardkv.protocol.migration import PullRequest
from shardkv.statemachine import chunks, epochs, transitions
from shardkv.statemachine.change_log import LATEST_BYTES_MAX
from shardkv.statemachine.phases import SETTLED, Phase
from shardkv.statemachine.rows import (
    ABSENT_RECORD,
    CONFIG_KEY,
    LEVEL_MIN,
    RECORDS,
    SESSIONS,
    ShardRecord,
    copy_of,
    decode_config_row,
    decode_record,
    encode_config_row,
    encode_record,
    end_of_copy,
    level_in,
    prefix_of,
    record_key,
    record_shard,
)
from shardkv.statemachine.shard import HeldShard, find_dead, prefixes
from shardkv.types import DONE, NO_COPY, Answer, Code

_BAD_COMMAND: Final = Answer(Code.BAD_COMMAND)


class OwnershipStatus(NamedTuple):
    """What a group knows of configurations and shards: for status, oracles and tests."""

    gid: GroupId
    config: ShardConfig | None  # None before the first
    records: tuple[ShardRecord, ...]  # one a shard


@mypyc_attr(allow_interpreted_subclasses=True)
class OwnedShards:
    """One group's shards, as its log gives them and takes them away.

    Args:
        gid: The group's number, from 1.
        nshards: How many shards the cluster has, in [1, 16384]; fixed when it is created.
        window: How many requests of one session may be unacknowledged.
        sessions_max: How many sessions a shard keeps.
    """

    def __init__(self, gid: GroupId, nshards: int, *, window: int, sessions_max: int) -> None:
        if gid == NO_GROUP:
            raise ValueError("gid 0 is reserved for the controller, which owns no shards")
        if not 1 <= nshards <= SLOTS:
            raise ValueError(f"shards must be between 1 and {SLOTS}, not {nshards}")
        self.gid = gid
        self.nshards = nshards
        self._window = window
        self._sessions_max = sessions_max
        self._uuid: GroupUuid | None = None
        self._clear()

    @property
    def uuid(self) -> GroupUuid | None:
        """Of the group that this is the machine of; None where none was said."""
        return self._uuid

    def be(self, uuid: GroupUuid) -> None:
        """Be the machine of the group with this uuid: it lets clients in only while its
        configuration names it so.

        A group that was recovered under another uuid (`shardctrler.commands.Recover`) may have
        forgotten the newest moves; it serves again only once it has come to the configuration that
        names it, and so has taken every move before it. Asked at the door and for reads, and not
        when a write is applied: what the survivor's log holds was let in by the group it was, and
        must be applied; nothing else is in the log before the door opens. Where no uuid is said,
        any will do.
        """
        self._uuid = uuid
        self._note_name()

    def _clear(self) -> None:
        self.config: ShardConfig | None = None
        self.level = LEVEL_MIN
        """The newest format of commands that this group takes. It never falls."""
        self.is_named = True  # whether the configuration knows this group by its uuid
        self._shards = [self._shard(ShardId(s), ABSENT_RECORD) for s in range(self.nshards)]
        self._unsettled: dict[ShardId, None] = {}
        # What the keys of garbage begin with, and from where on there is some left: a reader that
        # began at the front each time would walk over everything that is deleted already.
        self._dead: dict[bytes, bytes] = {}
        self._index = Index(0)  # of the entry that is applied
        # Shards whose time was said, and shards that came in with a time, since somebody asked last
        # (`shardkv/server/key_expiry.py`).
        self.said: dict[ShardId, None] = {}
        self.came: dict[ShardId, None] = {}

    # Facts

    @property
    def number(self) -> ConfigNumber:
        """Of the configuration in force; 0 before the first."""
        return ConfigNumber(0) if self.config is None else self.config.number

    def _note_name(self) -> None:
        """Bring `is_named` in line with the configuration, which still names a group that has left
        while shards are to come from it.

        Whether a group that is not named at all was recovered nobody can say. So it serves nothing;
        it may hold shards where a later configuration gave up the group that was to have them."""
        info = None if self.config is None else self.config.group(self.gid)
        if info is not None:
            self.is_named = self._uuid in (None, info.uuid)
        else:
            self.is_named = self._uuid is None or all(
                held.record.phase is Phase.ABSENT for held in self._shards
            )
        for held in self._shards:
            held.is_named = self.is_named
            held.note()

    @property
    def facts(self) -> OwnershipStatus:
        """Everything that the mirrors say, as a value; costs a pass over all shards."""
        return OwnershipStatus(self.gid, self.config, tuple(shard.record for shard in self._shards))

    @property
    def unsettled(self) -> tuple[tuple[ShardId, ShardRecord], ...]:
        """The shards that are on their way here or away, by number: what is left to do."""
        return tuple((shard, self._shards[shard].record) for shard in sorted(self._unsettled))

    @property
    def unsettled_count(self) -> int:
        return len(self._unsettled)

    def serves(self, shard: ShardId) -> bool:
        """Whether clients are answered about a shard here."""
        return self._answers_about(self._shards[shard])

    def lets_in(self, shard: ShardId) -> bool:
        """Whether nothing at all stands in the way of a write to the shard."""
        held = self._shards[shard]
        return held.plain and held.is_named

    def refusal(self, shard: ShardId) -> Answer | None:
        """Why this group does not answer clients about a shard now; None: it does."""
        held = self._shards[shard]
        return None if held.serves and self.is_named else self._elsewhere(held)

    def pointing(self, answer: Answer, shard: ShardId) -> Answer:
        """An answer as clients get it: who does not serve a shard also says who had it last by this
        group's own configuration. Where that is an old one, he has it still, or names the next."""
        if answer.code is Code.WRONG_GROUP and self.config is not None:
            return Answer(Code.WRONG_GROUP, (self.number, self.config.holder(shard)))
        return answer

    def _answers_about(self, held: HeldShard) -> bool:
        """Whether clients are answered about a shard here; see `be` for the second half."""
        return held.serves and self.is_named

    def _elsewhere(self, held: HeldShard) -> Answer:
        if held.record.phase is Phase.ARRIVING:
            return Answer(Code.NOT_READY, (self.number, held.record.peer))
        return Answer(Code.WRONG_GROUP, (self.number,))

    def record(self, shard: ShardId) -> ShardRecord:
        return self._shards[shard].record

    def epoch(self, shard: ShardId) -> int:
        """By which sessions tell the logs apart that a shard's state was in: see
        `shardkv/protocol/causal_tokens.py`."""
        held = self._shards[shard]
        return max(2 * held.record.taken + 1, 2 * held.epoch_number)

    def is_in(self, shard: ShardId, number: ConfigNumber) -> bool:
        """Whether this group has taken over `shard` under configuration `number` or a later one.

        True means that the frozen copy which a former owner keeps for `number` is of no use any
        more (S8). It stays true when the shard has moved on from here. Ask applied state only:
        what is applied is committed.
        """
        return 0 <= shard < self.nshards and self._shards[shard].record.taken >= number > 0

    # Configurations

    def _configure(self, index: Index, command: Configure, rows: Rows) -> Answer:
        """Take the next configuration; from this entry on what leaves and arrives is on its way."""
        try:
            config = decode_config(command.config)
        except BadConfig as error:
            # The leader that proposed it could read it: so it is of a newer version than this one.
            raise StopReplica(
                f"cannot decode the configuration in entry {index}: {error}"
            ) from error
        if not self._counts_as(config, index):
            return _BAD_COMMAND
        if config.number <= self.number:  # S7: repeated is done, older changes nothing
            return DONE if config.number == self.number else Answer(Code.OLD, (self.number,))
        if config.number != self.number + 1:
            return Answer(Code.NOT_NEXT, (self.number,))
        if self._unsettled:
            return Answer(Code.UNSETTLED, (self.number,))

        if not self._fits(config):
            return _BAD_COMMAND
        if self._is_renamed_by(config):
            self._skip_what_is_lost(config.number, rows)
        for shard, owner in enumerate(config.shards):
            held, previous = self._shards[shard], config.previous[shard]
            record = held.record
            if record.number > config.number:
                continue  # it is as a later one has it (`transitions.abandon`)
            after = transitions.assign(record, self.gid, owner, previous, config.number, index)
            if after is not record:
                held = self._become(held, after, rows)
                if previous == NO_GROUP and shard in config.lost:
                    self._begin_after(held, config.number, rows)
        self.config = config
        self._note_name()
        self._share_memory()
        for held in self._shards:
            if held.come_to(config.number) and held.lifetimes.is_timed:
                self.came[held.id] = None  # it was here, and waited for this configuration
        rows.put(CONFIG_KEY, encode_config_row(command.config, self.level))
        return DONE

    def _raise(self, command: Raise, rows: Rows) -> Answer:
        """Take commands of this format from here on. The leader proposes it once every node has
        said that it knows them. The level lies in the row of the configuration; so there must be
        one."""
        row = rows.get(CONFIG_KEY)
        if row is not None and self.level < command.level:
            self.level = command.level
            rows.put(CONFIG_KEY, encode_config_row(decode_config_row(row), self.level))
        return DONE

    def _counts_as(self, config: ShardConfig, index: Index) -> bool:
        """Whether a configuration has as many shards as this group; False is a refusal in which all
        replicas agree.

        They do once the log itself has said how many there are. Before the first configuration
        only this node says so, and it may be wrong: then every other replica takes the entry.

        Raises:
            StopReplica: nothing in the log says that this node is right.
        """
        if len(config.shards) == self.nshards:
            return True
        if self.config is None:
            raise StopReplica(
                f"configuration {config.number} in entry {index} has {len(config.shards)} "
                f"shards, but this node expects {self.nshards}"
            )
        return False

    def _share_memory(self) -> None:
        """Divide the memory for what changes among the shards that are being copied: all of them,
        where the group leaves."""
        logs = [held.changes for held in self._shards if held.changes is not None]
        for changes in logs:
            changes.bytes_max = LATEST_BYTES_MAX // len(logs)

    def _abandon(self, index: Index, command: Abandoned, rows: Rows) -> Answer:
        """Wait no more for groups that a later configuration gives up for lost."""
        try:
            config = decode_config(command.config)
        except BadConfig as error:
            raise StopReplica(
                f"cannot decode the configuration in entry {index}: {error}"
            ) from error
        if not self._counts_as(config, index):
            return _BAD_COMMAND
        if config.number <= self.number:
            return DONE
        for shard, record in self.unsettled:
            arrives = record.phase is Phase.ARRIVING
            if record.peer not in config.abandoned or arrives != command.arriving:
                continue
            previous, lost = config.previous[shard], shard in config.lost
            after = transitions.abandon(record, self.gid, previous, lost, config.number, index)
            held = self._become(self._shards[shard], after, rows)
            if arrives:
                self._begin_after(held, config.number, rows)
            elif after.phase is Phase.PARKED:  # it was frozen: the lost group may have served it
                self._go_beyond(held, config.number, rows)
        self._note_name()
        return DONE

    def _is_renamed_by(self, config: ShardConfig) -> bool:
        """Whether `config` knows this group by another uuid than the one before did."""
        before = None if self.config is None else self.config.groups.get(self.gid)
        after = config.groups.get(self.gid)
        return before is not None and after is not None and before.uuid != after.uuid

    def _skip_what_is_lost(self, number: ConfigNumber, rows: Rows) -> None:
        """Entries are lost that may have opened sessions and given versions: none comes again.
        Every shard is settled here, so nothing is being copied."""
        for held in self._shards:
            if held.record.phase is not Phase.ABSENT:
                self._go_beyond(held, number, rows)

    def _go_beyond(self, held: HeldShard, number: ConfigNumber, rows: Rows) -> None:
        """Of a shard whose rows are here: give no session number and no version that a lost entry
        may have given, by what configuration `number` tells."""
        held.sessions.skip(rows, SESSIONS_SKIPPED)
        held.begin_epoch(epochs.epoch_start(number), rows)
        self._mirror(held, rows)

    def _begin_after(self, held: HeldShard, number: ConfigNumber, rows: Rows) -> None:
        """A shard whose rows are lost begins anew: with session numbers and versions that it cannot
        have given before, so that nobody who remembers one is taken for another (C3, S4). It may do
        so several times on the way to configuration `number`: before that nobody is let in."""
        beyond = epochs.epoch_start(number)
        held.sessions.skip(rows, beyond)
        held.begin_epoch(beyond, rows)
        self._mirror(held, rows)

    def _fits(self, config: ShardConfig) -> bool:
        """Whether `previous` says of each shard here, and of none else, that it was here last (S2).

        The controller sees to it. A configuration of another history, taken all the same, could
        make a shard anew beside the one that holds the data: so it is refused, and nothing moves.
        """
        return all(
            (held.record.phase is Phase.ABSENT) == (previous != self.gid)
            or held.record.number > config.number
            for held, previous in zip(self._shards, config.previous, strict=True)
        )

    # Steps of a hand-over

    def pull(self, rows: Reader, request: PullRequest) -> chunks.Pulled | Answer:
        """What follows the cursor of a shard that leaves; or why there is nothing (`_leaving`).

        Any replica may answer, from its applied state, whatever its group itself waits for (L12).
        """
        source = self._leaving(request)
        if isinstance(source, Answer):
            return source
        # An older copy than the present one is begun anew.
        cursor = request.cursor if request.copy_id in (NO_COPY, source.copy_id) else b""
        return chunks.pull(rows, source, cursor, min(request.bytes_max, CHUNK_BYTES_MAX))

    def changes_left(self, rows: Reader, request: PullRequest) -> int | Answer:
        """How many change rows would be left after what `pull` gives for a cursor among them."""
        source, counter = self._leaving(request), counter_at(request.cursor)
        if isinstance(source, Answer):
            return source
        assert counter is not None and request.copy_id == source.copy_id, request
        return chunks.changes_left(rows, source, counter, request.bytes_max)

    def _leaving(self, request: PullRequest) -> chunks.Source | Answer:
        """The shard that is asked for, if it leaves under that configuration.

        A shard that is merely PARKED is not given out: this replica may be behind, and its group
        may have had the shard again between the parking and the request's configuration.

        Returns:
            It; or OLD (it was dropped, for the target or a later owner had it), or OUT_OF_STEP (not
            on its way for that number, or of a copy yet to come: this replica is behind; ask
            again).
        """
        _, shard, number, copy_id, *_ = request
        if not 0 <= shard < self.nshards:
            return _BAD_COMMAND
        held = self._shards[shard]
        record = held.record
        dropped = record.phase is Phase.ABSENT and record.number == number > 0
        if number < record.number or dropped:
            return Answer(Code.OLD, (record.number,))
        if record.phase not in (Phase.MOVING, Phase.LEAVING) or record.number != number:
            return transitions.OUT_OF_STEP
        if copy_id > record.copy_id:
            return transitions.OUT_OF_STEP
        if not self.is_named and not epochs.is_renewed(record.copy_id):
            # Of a group that was recovered and has not renewed it (`transitions.renew`): who has
            # staged what this group forgot would put two copies together, and go on with its
            # sessions.
            return transitions.OUT_OF_STEP
        assert held.changes is not None, record
        frozen = record.phase is Phase.LEAVING
        # Up to level 2 a group has no rows that a group of level 1 does not know.
        level = self.level if self.level > 2 else LEVEL_MIN
        return chunks.Source(
            shard, number, record.copy_id, held.prefix, held.changes, frozen, level
        )

    def extent(self, shard: ShardId) -> tuple[bytes, bytes]:
        """The range `[lo, hi)` of the keys of a shard's rows here."""
        prefix = self._shards[shard].prefix
        return prefix, end_of_copy(prefix)

    def changes(self, shard: ShardId) -> int:
        """How many change rows a shard on its way from here has; 0 for any other."""
        changes = self._shards[shard].changes
        return 0 if changes is None else changes.count

    def _chunk(self, held: HeldShard, command: Chunk, rows: Rows) -> Answer:
        """Stage a chunk if it is the very next one of the very copy that is being staged (S3), and
        the group knows such rows: a shard's locks and ends are no rows to pass over."""
        if self.level < command.level:
            return Answer(Code.TOO_EARLY, (self.level,))
        after = transitions.fence(held.record, command) or transitions.stage(
            held.record, command, self._index
        )
        if isinstance(after, Answer):
            return after
        held = self._become(held, after, rows)
        for key, row in command.rows:
            if row is None:
                rows.delete(held.prefix + key)
            else:
                rows.put(held.prefix + key, row)
        return DONE

    def _install(self, held: HeldShard, command: Install, rows: Rows) -> Answer:
        after = transitions.fence(held.record, command) or transitions.install(held.record, command)
        return self._step(held, after, rows)

    def _freeze(self, held: HeldShard, command: Freeze, rows: Rows) -> Answer:
        after = transitions.fence(held.record, command) or transitions.freeze(held.record, command)
        return self._step(held, after, rows)

    def _restart(self, held: HeldShard, command: Restart, rows: Rows) -> Answer:
        after = transitions.fence(held.record, command)
        return self._step(
            held, after or transitions.restart(held.record, command, self._index), rows
        )

    def _renew(self, held: HeldShard, command: Renew, rows: Rows) -> Answer:
        """Sessions that lost entries opened are skipped, and versions that they gave, as where the
        group is named (`_configure`): the shard may be elsewhere by then."""
        before = held.record
        after = transitions.fence(before, command) or transitions.renew(
            before, command, self._index
        )
        if isinstance(after, Answer):
            return after
        held = self._become(held, after, rows)
        if command.arriving:
            self._begin_after(held, command.named, rows)
        else:
            self._go_beyond(held, command.named, rows)
        return DONE

    def _drop(self, held: HeldShard, command: Drop, rows: Rows) -> Answer:
        after = transitions.fence(held.record, command) or transitions.drop(held.record, command)
        return self._step(held, after, rows)

    def _step(self, held: HeldShard, after: transitions.Outcome, rows: Rows) -> Answer:
        if isinstance(after, Answer):
            return after
        self._become(held, after, rows)
        return DONE

    def _become(self, held: HeldShard, after: ShardRecord, rows: Rows) -> HeldShard:
        """The one place where a shard's record changes, row and mirror together; what is of no use
        from here on becomes garbage. Returns the shard, which is another object in a new copy."""
        before = held.record
        assert after.number >= before.number and after.taken >= before.taken, (before, after)
        rows.put(record_key(held.id), encode_record(after))
        for prefix in prefixes(held.id, before):
            if prefix not in prefixes(held.id, after):
                self._dead[prefix] = prefix
        if after.generation != before.generation:
            self._shards[held.id] = held = self._shard(held.id, after)
        else:
            held.record = after
        begins = after.copy_id != before.copy_id
        if begins:
            held.begin_copy()
        self._mirror(held, rows)
        if begins:  # with the memory of one alone
            self._share_memory()
        return held

    # Mirrors

    def reload(self, rows: Reader) -> None:
        """Forget all mirrors and read them from `rows`: after a start or an installed snapshot.

        Raises:
            RowDamaged: A row of another format, or of no shape that this version writes.
            StopReplica: The rows are for another number of shards.
        """
        self._clear()
        data = rows.get(CONFIG_KEY)
        if data is not None:
            self.config = decode_config(decode_config_row(data))
            self.level = level_in(data)
            if len(self.config.shards) != self.nshards:
                raise StopReplica(
                    f"the replica's data has {len(self.config.shards)} shards, but this node "
                    f"expects {self.nshards}"
                )
        for key, data in rows.range(*RECORDS):
            shard = record_shard(key)
            assert shard < self.nshards, (shard, self.nshards)
            held = self._shard(shard, decode_record(key, data))
            self._shards[shard] = held
            self._mirror(held, rows)
            held.check(rows)
        self._note_name()
        self._share_memory()
        alive = [prefix for held in self._shards for prefix in prefixes(held.id, held.record)]
        self._dead = {prefix: prefix for prefix in find_dead(rows, dict.fromkeys(alive))}

    def _mirror(self, held: HeldShard, rows: Reader) -> None:
        """Bring what is derived from a record in line with it. Checked again after a load."""
        if held.refresh(rows, self.number) and held.lifetimes.is_timed:
            self.came[held.id] = None
        if held.record.phase in SETTLED:
            self._unsettled.pop(held.id, None)
        else:
            self._unsettled[held.id] = None

    def _shard(self, shard: ShardId, record: ShardRecord) -> HeldShard:
        sessions = SessionTable(
            prefix_of(shard, record.generation) + SESSIONS,
            window=self._window,
            sessions_max=self._sessions_max,
        )
        held = HeldShard(shard, record, sessions)
        held.is_named = self.is_named
        return held

    # Garbage

    def garbage(self, rows: Reader, rows_max: int) -> list[Write]:
        """Deletes for at most `rows_max` rows, or 4 MiB, of copies that no record names; [] for
        none.

        Each replica cleans up by itself, not through the log: no command ever reads these rows,
        and their generation never comes back. The deletes must be written before the next call.
        """
        deletes: list[Write] = []
        size = 0
        while self._dead and len(deletes) < rows_max and size < GARBAGE_BYTES_MAX:
            prefix = next(iter(self._dead))
            held = self._shards[copy_of(prefix)[0]]
            assert prefix not in prefixes(held.id, held.record), held.record
            for key, value in rows.range(self._dead[prefix], end_of_copy(prefix)):
                if len(deletes) == rows_max or size >= GARBAGE_BYTES_MAX:
                    self._dead[prefix] = key
                    return deletes
                deletes.append((key, None))
                size += len(value)  # LevelDB reads it, and checks it
            del self._dead[prefix]
        return deletes

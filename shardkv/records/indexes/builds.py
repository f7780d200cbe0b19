"""Creates, drops and describes the indexes of a prefix.

Every change of a catalog is one transaction that checks and writes all of its copies. The copies
therefore agree unless a shard has lost data, and any number of clients may work on the same index.

1. `building`: the shards maintain the entries of new writes. The client sends each shard steps that
   index its older records (`statemachine/index_builds.py`).
2. `enforced`, only for a unique index: the shards reject new values that are not verified. The
   client looks for older duplicates, and drops the index if it finds one (`duplicates.py`).
3. `ready`: queries may use the index. Any other with the same fields is dropped, since it was built
   for another model. Until then, that one serves queries and keeps values unique.

The steps stop at a record that does not fit the definitions. If the model has validators, the
client also compares all records with it before the index leaves `building` (`agreement.py`).

An index that ignores case replaces an exact one in the same way. The reverse is refused, because an
older program would otherwise weaken a unique index whenever it starts.

A loss of writes restarts a unique index as `suspended`, and `rechecking` follows. These states are
like the first two, but never let a duplicate in, even if the build finds one.

A drop removes the index from the catalog, and steps then delete its rows. All progress is stored in
the shards, so the next call continues whatever a crashed client has left.

**Pacing.** Steps have bulk priority. Each blocks a replica for a few milliseconds, and only two
full steps are in flight, so other requests run between them. The first step in each shard is small
and many run at once, so that an index of a few records is ready quickly.
"""

from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from labrpc.calls import BULK
from shardctrler.settings import cluster_level
from shardctrler.types import ShardId
from shardkv.client.engine.arguments import check_progress
from shardkv.client.engine.group_calls import gather_all
from shardkv.client.engine.priority import prioritized
from shardkv.client.indexes.catalogs import (
    IndexClient,
    catalog_keys,
    list_rows,
    transact_with_indexes,
)
from shardkv.client.txn.joined import refuse_in_transaction
from shardkv.common.limits import INDEX_STEP_KEYS_MAX, INDEXES_MAX
from shardkv.errors import CheckFailed, InvalidArgument, NoIndex, NotIndexable
from shardkv.protocol.commands import BatchWrite, Check, CheckKind, IndexStep, Op
from shardkv.protocol.index_fields import Field
from shardkv.protocol.indexes import (
    CATALOG,
    DEFINITIONS_LEVEL,
    ID_BYTES,
    PROGRESS,
    Index,
    IndexState,
    check_fields,
    check_prefix,
    decode_catalog,
    encode_catalog,
    row_head,
    rows_under,
)
from shardkv.records.indexes import duplicates
from shardkv.records.indexes.agreement import verify_records
from shardkv.records.indexes.options import (
    Folded,
    adds_folding,
    check_keeps_folding,
    choose_fields,
    folds,
    to_folded,
)
from shardkv.records.results import IndexInfo
from shardkv.records.schema import Schema

if TYPE_CHECKING:
    from shardkv.records.fields import ViewField

FIRST_STEP_KEYS: Final = 16
CONCURRENT_SHARDS: Final = 16
CONCURRENT_STEPS: Final = 2
"""One step is replicated and synced while the replicas apply the other."""
_NEEDS_UPGRADE: Final = (
    "cannot index a list or a Decimal, or ignore case, while the cluster has a node of 0.9.0; "
    "upgrade every node first, and see `shardkv status`"
)


class _Copies(NamedTuple):
    """All copies of a catalog.

    Attributes:
        versions: The version of each copy, by its key.
        indexes: Every index that a copy has.
        incomplete: Those on which the copies disagree.
    """

    versions: dict[bytes, int]
    indexes: list[Index]
    incomplete: list[Index]

    def find(self, fields: tuple[str, ...], is_unique: bool) -> list[Index]:
        """Return the indexes on some fields. There are two while one replaces the other."""
        return [
            each for each in self.indexes if (each.fields, each.is_unique) == (fields, is_unique)
        ]

    def unfinished(self, id_: bytes) -> Index | None:
        found = [each for each in self.indexes if each.state is not IndexState.READY]
        return next((each for each in found if each.id == id_), None)


class PrefixIndexes:
    """One call of `create_index`, `drop_index` or `indexes`, which `View` documents.

    Args:
        timeout: The timeout of each request.
        progress: Called with the number of rows that the steps have examined so far.
    """

    def __init__(
        self,
        client: IndexClient,
        prefix: bytes,
        timeout: float | None = None,
        progress: Callable[[int], object] | None = None,
    ) -> None:
        check_prefix(prefix)
        self._client = client
        self._prefix = prefix
        self._timeout = timeout
        self._progress = check_progress(progress)
        self._examined = 0

    async def describe(self) -> list[IndexInfo]:
        refuse_in_transaction(self._client, "indexes", is_read=True)
        found = []
        for index in await self.read():
            found.append(info := IndexInfo(index.fields, index.is_unique, index.state.value))
            info.ignore_case = index.folded
        return found

    async def read(self) -> list[Index]:
        """Return the indexes. One that a shard has lost counts as `building`."""
        copies = await self._read_copies()
        if copies.incomplete:  # The catalog may only have changed during the listing.
            copies = await self._read_copies()
        return [
            index.in_state(IndexState.BUILDING) if index in copies.incomplete else index
            for index in copies.indexes
        ]

    async def create_like(self, index: Index) -> None:
        """Create an index that another store has. A model's queries verify the records (A4)."""
        schema = Schema[Any](b"", "json", None)  # No view may have some prefixes of older indexes.
        for own in (await self._read_copies()).find(index.fields, index.is_unique):
            if own.state is IndexState.READY and set(own.folded) > set(index.folded):
                return
        await self.create(schema, index.fields, index.is_unique, index.folded, index.definitions)

    async def create(
        self,
        schema: "Schema[Any]",
        given: Sequence[object],
        unique: object,
        ignore_case: object = False,
        definitions: tuple[Field, ...] = (),
    ) -> None:
        refuse_in_transaction(self._client, "create_index")
        is_unique = _check_flag(unique)
        fields = choose_fields(schema, given, is_unique, ignore_case)
        names = tuple([field.name for field in fields])
        wanted = definitions or tuple([field.definition for field in fields])
        while True:
            copies = await self._read_copies()
            definitions = () if await self._has_older_nodes() else wanted
            if not definitions and not all(field.is_basic for field in wanted):
                raise InvalidArgument(_NEEDS_UPGRADE)
            index = self._choose(copies.find(names, is_unique), schema, definitions)
            if index is None:
                if len(copies.indexes) >= INDEXES_MAX:
                    raise InvalidArgument(f"a prefix is limited to {INDEXES_MAX} indexes")
                new = self._new_index(names, is_unique, definitions)
                await self._replace(copies, [*copies.indexes, new])
            elif index in copies.incomplete:
                await self._replace(copies, copies.indexes)
            elif index.state is IndexState.SUSPENDED:
                await self._run_steps(index.id)
                await self._advance(copies, index, IndexState.RECHECKING)
            elif index.state is IndexState.RECHECKING:
                if index.definitions == definitions:  # The loss may have revived any record.
                    await self._compare_records(index, schema, fields)
                await self._verify(copies, index)
            elif index.state is IndexState.BUILDING:
                state = IndexState.ENFORCED if is_unique else IndexState.READY  # U5
                reader = schema.reader if index.definitions else b""
                if not await self._run_steps(index.id):
                    await self._verify_records(copies, index, schema, fields)  # to name the misfit
                elif not reader or await self._verify_records(copies, index, schema, fields):
                    await self._advance(copies, index, state, reader)
            elif index.state is IndexState.ENFORCED:
                await self._verify(copies, index)
            elif index.definitions and not index.has_reader(schema.reader):
                await self._compare_records(index, schema, fields)
                await self._advance(copies, index, index.state, schema.reader)
            else:
                self._client.catalogs.pop(self._prefix, None)  # It may lack this index.
                await self.finish_cleanups()
                return

    async def _has_older_nodes(self) -> bool:
        """Return whether a node of the previous release remains. A new cluster has no level."""
        get_view = self._client.engine.network.view
        for is_refreshed in (False, True):
            view = await get_view(is_refreshed, False)
            if view is None or cluster_level(view.directory) != DEFINITIONS_LEVEL - 1:
                return False
        return True

    def _choose(
        self, found: Sequence[Index], schema: "Schema[Any]", definitions: tuple[Field, ...]
    ) -> Index | None:
        """Return the existing index that a view wants, or None if it must build one."""
        own = [index for index in found if index.definitions == definitions]
        built = [
            index
            for index in found
            if index.state not in (IndexState.BUILDING, IndexState.ENFORCED) and index.definitions
        ]
        for index in built:
            check_keeps_folding(index, definitions)
        # A view without a model leaves the index of a model as it is, or rebuilds it after a loss.
        others = [
            index
            for index in built
            if not (schema.model_name and definitions) and not adds_folding(index, definitions)
        ]
        return next(iter(own + others), None)

    async def drop_as_created(
        self, schema: "Schema[Any]", given: Sequence[str], unique: object, ignore_case: object
    ) -> bool:
        return await self.drop(schema.stored_names(given), unique, to_folded(schema, ignore_case))

    async def drop(
        self, fields: Sequence[object], unique: object, folded: Folded | None = None
    ) -> bool:
        """Drop the indexes on some fields. Unless `folded` is None, it must describe them."""
        refuse_in_transaction(self._client, "drop_index")
        names, is_unique = check_fields(fields), _check_flag(unique)
        existed = False
        while True:
            copies = await self._read_copies()
            found = copies.find(names, is_unique)
            if not (found := [each for each in found if folded is None or folds(each, folded)]):
                break
            existed |= await self._remove(copies, found[0])
        await self.finish_cleanups()
        return existed

    async def _verify_records(
        self, copies: _Copies, index: Index, schema: "Schema[Any]", fields: Sequence["ViewField"]
    ) -> bool:
        """Return whether a build can continue, or give it up and raise `NotIndexable`."""
        try:
            await self._compare_records(index, schema, fields)
        except NotIndexable:
            if await self._remove(copies, index):
                raise
            return False
        return True

    async def _compare_records(
        self, index: Index, schema: "Schema[Any]", fields: Sequence["ViewField"]
    ) -> None:
        with prioritized(BULK):
            await verify_records(self._client, schema, index, fields, self._timeout)

    async def suspend(self, reports: Mapping[ShardId, BatchWrite]) -> list[Index]:
        """Suspend the unique indexes unless the shards have reported their losses, and return them.

        See L4 in `shardkv/group/server/admission/lost_writes.py`.
        """
        keys = await catalog_keys(self._client, self._prefix, self._timeout)
        lost = [report for shard, report in reports.items() if shard in keys]
        while True:
            copies = await self._read_copies(waits_for_losses=False)
            unique = [each for each in copies.indexes if each.is_unique]
            if not unique or await self._are_stored(lost):
                return []
            others = [each for each in copies.indexes if not each.is_unique]
            restarted = [
                self._new_index(each.fields, True, each.definitions).in_state(IndexState.SUSPENDED)
                for each in unique
            ]
            if await self._replace(copies, [*others, *restarted]):
                return unique

    async def _are_stored(self, writes: Sequence[BatchWrite]) -> bool:
        for write in writes:
            if (await self._client.read_row(write.key, self._timeout)).value != write.value:
                return False
        return True

    async def finish_build(self, id_: bytes) -> bool:
        """Make an index ready without a model. Return False if a record does not fit it.

        Raises:
            UniqueViolation: Two records have the same value.
        """
        while index := (copies := await self._read_copies()).unfinished(id_):
            if index.state.has_all_entries:
                await self._verify(copies, index)
            elif not await self._run_steps(id_):
                return False
            else:
                state = IndexState.RECHECKING if index.is_unique else IndexState.READY
                await self._advance(copies, index, state)
        return True

    async def _verify(self, copies: _Copies, index: Index) -> None:
        """Make an index ready, or raise `UniqueViolation`. That drops one that is `enforced`."""
        try:
            with prioritized(BULK):
                violation = await duplicates.verify(self._client, index, self._timeout)
        except NoIndex:
            return  # The catalog has changed.
        if violation is None:
            await self._advance(copies, index, IndexState.READY)
        elif index.state is IndexState.RECHECKING or await self._remove(copies, index):
            raise violation

    async def _read_copies(self, *, waits_for_losses: bool = True) -> _Copies:
        """Read the copies. If a concurrent change makes them disagree, `_replace` fails."""
        keys = await catalog_keys(self._client, self._prefix, self._timeout)
        versions = dict.fromkeys(keys.values(), 0)
        values: dict[bytes | None, int] = {}  # The number of copies with each value.
        head = row_head(CATALOG, self._prefix)
        listed = head if waits_for_losses else rows_under(CATALOG, self._prefix)
        rows = list_rows(self._client, listed, self._timeout, values=True)
        async for key, version, value in rows:
            if key.startswith(head):
                versions[key] = version
                values[value] = values.get(value, 0) + 1
        indexes: dict[object, Index] = {}
        counts: dict[tuple[bytes, IndexState], int] = {}
        for value, count in values.items():
            for index in decode_catalog(self._prefix, value):
                indexes.setdefault((index.fields, index.is_unique, index.definitions), index)
                counts[index.id, index.state] = counts.get((index.id, index.state), 0) + count
        found = [*indexes.values()]
        incomplete = [each for each in found if counts[each.id, each.state] < len(keys)]
        return _Copies(versions, found, incomplete)

    async def _replace(self, copies: _Copies, indexes: Sequence[Index]) -> bool:
        """Write all copies, and return False if one has changed.

        An index that a shard has lost starts again under a new ID.
        """
        current = [
            self._new_index(each.fields, each.is_unique, each.definitions)
            if each in copies.incomplete
            else each
            for each in indexes
        ]
        op, value = (Op.PUT, encode_catalog(current)) if current else (Op.DELETE, b"")
        checks = [Check(CheckKind.VERSION, key, number) for key, number in copies.versions.items()]
        writes = [BatchWrite(op, key, value) for key in copies.versions]
        try:
            await transact_with_indexes(self._client, checks, writes, self._timeout)
        except CheckFailed:
            return False
        finally:
            self._client.catalogs.pop(self._prefix, None)
        return True

    async def _advance(
        self, copies: _Copies, index: Index, state: IndexState, reader: bytes = b""
    ) -> None:
        is_finished = state is IndexState.READY and index.state is not IndexState.READY
        replaced = copies.find(index.fields, index.is_unique) if is_finished else []
        changed = [
            each.in_state(state, reader) if each is index else each
            for each in copies.indexes
            if each is index or each not in replaced
        ]
        await self._replace(copies, changed)

    async def _remove(self, copies: _Copies, index: Index) -> bool:
        """Drop an index and delete its rows. Return False if the catalog has changed."""
        if not await self._replace(copies, [each for each in copies.indexes if each is not index]):
            return False
        await self._run_steps(index.id)
        return True

    def _new_index(
        self, fields: tuple[str, ...], is_unique: bool, definitions: tuple[Field, ...]
    ) -> Index:
        id_ = b"%0*x" % (ID_BYTES, self._client.rng.getrandbits(4 * ID_BYTES))
        return Index(self._prefix, id_, fields, is_unique, IndexState.BUILDING, definitions)

    async def finish_cleanups(self) -> int:
        """Delete the rows of indexes whose drop was interrupted, and return their number."""
        head = row_head(PROGRESS, self._prefix)
        rows = list_rows(self._client, head, self._timeout, values=False)
        unfinished = {row.key[len(head) : len(head) + ID_BYTES] async for row in rows}
        if unfinished:
            unfinished -= {index.id for index in (await self._read_copies()).indexes}
        for id_ in sorted(unfinished):
            await self._run_steps(id_)
        return len(unfinished)

    async def _run_steps(self, id_: bytes) -> bool:
        """Return True once no shard has work left for an index, or False if one has a misfit."""
        shards = [*await catalog_keys(self._client, self._prefix, self._timeout)]
        with prioritized(BULK):
            for begin in range(0, len(shards), CONCURRENT_SHARDS):
                wave = shards[begin : begin + CONCURRENT_SHARDS]
                first = await gather_all([self._step(each, id_, FIRST_STEP_KEYS) for each in wave])
                rest = zip(wave, first, strict=True)
                workers = [self._finish_shards(rest, id_) for _ in range(CONCURRENT_STEPS)]
                if not all(await gather_all(workers)):
                    return False
        return True

    async def _finish_shards(
        self, shards: Iterator[tuple[ShardId, tuple[int, int]]], id_: bytes
    ) -> bool:
        """Continue shards after their first steps, until one has a misfit."""
        for shard, (examined, is_done) in shards:
            while examined and not is_done:
                examined, is_done = await self._step(shard, id_, INDEX_STEP_KEYS_MAX)
            if not is_done:
                return False
        return True

    async def _step(self, shard: ShardId, id_: bytes, keys_max: int) -> tuple[int, int]:
        """Run one step, and return the rows examined and whether the shard has finished."""
        command = IndexStep(shard, self._prefix, id_, keys_max)
        examined, is_done = (await self._client.run_index_step(command, self._timeout)).details
        if examined:
            self._examined += examined
            self._progress(self._examined)
        return examined, is_done


def _check_flag(unique: object) -> bool:
    if type(unique) is not bool:
        raise InvalidArgument(f"unique must be True or False, not {unique!r:.40}")
    return unique

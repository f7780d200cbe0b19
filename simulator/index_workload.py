"""Index workload (`--also indexes`): clients write and query records while their indexes change.

There are two tables of a few records each. One is spread over all shards, and the other has a hash
tag. Clients make every kind of write, query with and without a transaction, and create and drop the
indexes. Occasionally a client crashes during an operation and a new one replaces it.

Each call reads the records as plain JSON or through one of two models, whose defaults differ, so
the clients keep replacing each other's indexes. Some indexes are built as 0.9.0 did. Some records
lack a member, and a few are misfits for one model or for all.

The oracle checks the stored rows (`index_checker.py`). The workload checks the clients' results:

- X13, X14: Queries and violations agree with the map (`index_history.py`).
- X15: An error about a record or a comparison is justified.
- C4: An acknowledged write has taken effect, and a rejected one never does.
- S15: After all indexes have been dropped, none of their rows remains.
"""

import asyncio
import codecs
import json
from collections import Counter
from collections.abc import Callable, Collection, Sequence
from dataclasses import asdict, dataclass, field
from functools import partial
from itertools import product
from random import Random
from typing import Any, Final

from labrpc.sim.chance import RngStreams
from shardkv import errors
from shardkv.client.txn.optimistic import Transaction
from shardkv.common.limits import TRANSACTION_OPERATIONS_MAX
from shardkv.common.transactions import Version
from shardkv.common.types import Delete, Put
from shardkv.errors import DecodeError
from shardkv.protocol.index_fields import Kind, term_for
from shardkv.protocol.indexes import CATALOG, INDEX_ROWS
from shardkv.store.async_store import AsyncStore
from simulator import index_history
from simulator.cluster import SimCluster
from simulator.index_history import CONTAINS, Defaults, Query, Question, Records, document_in
from simulator.index_model import IndexCopy
from simulator.observer import InvariantBroken
from simulator.old_indexes import create_old_index
from simulator.store_invariants import StoreInvariants
from simulator.transfers import BankClients

INDEXES: Final = "indexes"
CLIENTS: Final = 5
TABLES: Final = {b"user/": 3, b"{tagged} user/": 1}
"""The prefix of each table, and how often it is used."""
NAMES: Final = [b"%c%d" % (group, number) for group in b"abc" for number in range(4)]
DEFINITIONS: Final = (
    (b"", ("email",), True),
    (b"", ("team", "age"), False),
    (b"", ("age",), False),
    (b"a", ("age", "team"), True),
    (b"", ("tags[]", "age"), False),
)
"""Each index of a table: the rest of its prefix, its fields and whether it is unique."""
EMAILS: Final = [f"{name}@x" for name in ("ada", "bob", "{z}", "\0", "é", "long" * 70)]
TEAMS: Final = ("core", "web")
TAGS: Final = ("new", "vip", "{z}")
AGES: Final = range(-3, 5)
KINDS: Final = {
    "put": 12, "put if unchanged": 4, "put with a TTL": 6, "idempotent put": 2, "append": 5,
    "delete": 4, "delete prefix": 2, "batch": 5, "txn": 5, "large txn": 1, "put_many": 4,
    "fenced put": 2, "swap": 6, "query": 12, "query and write": 12, "checked query": 5,
    "create index": 10, "create old index": 2, "drop index": 3,
}  # fmt: skip
"""The relative frequency of each operation."""
MISFITS: Final[tuple[dict[str, object], ...]] = (
    {"age": "old"},
    {"email": ["a@x"]},
    {"team": 7},
    {"tags": "vip"},
)
"""Invalid members for every model. Indexes for plain JSON reject only the email and the tags."""
TIMEOUT_SECONDS: Final = 3.0
CRASH_RATE: Final = 0.02
BUILDER_CRASH_RATE: Final = 0.1
_UNCERTAIN: Final = (errors.OutcomeUnknown, errors.Unavailable, errors.LockTimeout, errors.LockLost)
_REJECTED: Final = (errors.CheckFailed, errors.VersionMismatch, errors.ValueTooLong)
_QUERIES: Final = ("query", "query and write", "checked query")


@dataclass(kw_only=True)
class Member:
    by: str
    email: str | None = None
    team: str = "core"
    age: float | None = None
    tags: list[str]
    padding: str


@dataclass(kw_only=True)
class Visitor:
    by: str
    email: str | None = None
    team: str = "web"
    age: float | None
    tags: list[str]
    padding: str


DEFAULTS: Final[dict[Any, Defaults]] = {
    "json": {},
    Member: {"email": None, "team": "core", "age": None},
    Visitor: {"email": None, "team": "web"},
}
"""The codecs of the views, and what each reads for a missing member."""


@dataclass(slots=True)
class _Call:
    """One operation. `written`, `asked` and `queries` are those of its last attempt."""

    name: str
    kind: str
    table: bytes
    rng: Random
    first_state: int
    codec: Any
    written: dict[bytes, bytes | None] = field(default_factory=dict)
    queries: list[Query] = field(default_factory=list)
    asked: list[tuple[Question, Records]] = field(default_factory=list)
    appended: bytes = b""
    records_made: int = 0

    def keys(self, count: int) -> list[bytes]:
        return [self.table + name for name in self.rng.sample(NAMES, count)]

    def record(self, key: bytes, **fields: object) -> bytes:
        """Note a put of the key, and return a value that no other write has."""
        rng = self.rng
        self.records_made += 1
        by = f"{self.name}.{self.records_made}"
        document: dict[str, object] = {
            "by": by,
            "email": rng.choices((rng.choice(EMAILS), f"{by}@x", None), (5, 4, 1))[0],
            "team": rng.choice(TEAMS),
            "age": rng.choices((rng.choice(AGES), float(rng.choice(AGES)), None), (8, 1, 1))[0],
            "tags": rng.choices(TAGS, k=rng.randrange(4)),
            "padding": "." * rng.choices((0, rng.randrange(1900, 2100)), (3, 1))[0],
        }
        if rng.random() < 0.15:
            del document[rng.choice(("email", "team", "team", "age"))]
        if rng.random() < 0.04:
            document |= rng.choice(MISFITS)
        value = json.dumps(document | fields).encode()
        if rng.random() < 0.04:  # An append may complete the first, and the last is not indexed.
            value = rng.choice((value[:-1], value[:-1], codecs.BOM_UTF8 + value, value[1:]))
        self.written[key] = value
        return value

    def writes(self) -> list[Put | Delete]:
        """Note a few writes, and return them."""
        first, *others = self.keys(self.rng.randint(2, 3))
        if self.rng.random() < 0.5:
            return [Put(key, self.record(key)) for key in (first, *others)]
        self.written[first] = None
        return [Delete(first), *[Put(key, self.record(key)) for key in others]]

    def question(self, *, may_limit: bool) -> Question:
        rng, defaults = self.rng, DEFAULTS[self.codec]
        if rng.random() < 0.25:
            return Question(self.table, {"email": rng.choice(EMAILS)}, defaults=defaults)
        low, high = sorted(rng.sample(AGES, 2))
        equal = rng.choice(({}, {"team": rng.choice(TEAMS)}, {CONTAINS: rng.choice(TAGS)}))
        limit = rng.choice((None, 1, 2)) if may_limit else None
        reverse = rng.random() < 0.3
        return Question(self.table, equal, range(low, high + 1), reverse, limit, defaults)

    def view(self, clerk: AsyncStore, rest: bytes = b"") -> Any:
        return _narrowed(clerk.view(self.table, self.codec), rest)

    async def ask(self, view: Any, question: Question, timeout: float | None = None) -> None:
        """Run a query on a view or on a transaction's view, and note its result."""
        if (ages := question.ages) is None:
            query = view.where(**question.equal)
        else:
            query = view.where(**question.equal, age__gte=ages.start, age__lt=ages.stop)
            query = query.order_by("-age" if question.reverse else "age")
        self.asked.append((question, dict(self.written)))
        result = [
            (self.table + name.encode(), record if self.codec == "json" else asdict(record))
            async for name, record in query.items(limit=question.limit, timeout=timeout)
        ]
        self.queries.append(Query(question, result, dict(self.written)))


class IndexWorkload:
    """Clients that run the index workload until they are stopped.

    Args:
        clerks: One clerk per client.
        pause_max: The maximum think time between two operations, in seconds.
        respawn: Crashes a client's process and returns the clerk of its replacement. If None,
            clients never crash.

    Attributes:
        succeeded: The number of operations of each kind that succeeded, and of some errors.
    """

    def __init__(
        self,
        clerks: Sequence[AsyncStore],
        oracle: StoreInvariants,
        rng: Random,
        *,
        pause_max: float = 0.1,
        respawn: Callable[[int], AsyncStore] | None = None,
    ) -> None:
        self._clerks, self._oracle = list(clerks), oracle
        self._rngs = [Random(f"{rng.random()}/{client}") for client in range(len(clerks))]
        self._pause_max, self._respawn = pause_max, respawn
        self._stopping = False
        self._states: list[Records] = [{}]
        """Every state that the tables have had in the map."""
        self._indexes: list[set[IndexCopy]] = [set()]
        """The indexes in those states."""
        self._stored: set[bytes | None] = {None}
        self._rejected: list[_Call] = []
        self.succeeded: Counter[str] = Counter()
        oracle.indexes.on_change = self._add_state

    def _add_state(self, keys: Collection[bytes]) -> None:
        own = [key for key in keys if key.startswith(tuple(TABLES))]
        changes = {key: self._oracle.state_of(key)[0] for key in own}
        indexes, model = self._indexes[-1], self._oracle.ranges.indexes
        if any(key.startswith(CATALOG) for key in keys):
            copies = [index for shard in model.catalog_keys for index in model.committed(shard)]
            indexes = {index._replace(tag=b"") for index in copies}
            self._count_replacements(indexes)
        if changes or indexes != self._indexes[-1]:
            self._states.append({**self._states[-1], **changes})
            self._indexes.append(indexes)
            self._stored.update(changes.values())

    def _count_replacements(self, indexes: set[IndexCopy]) -> None:
        before = self._indexes[-1]
        finished = {(each.prefix, each.fields) for each in indexes - before}
        for old in before - indexes:
            if old.state == "ready" and (old.prefix, old.fields) in finished:
                self.succeeded["replacement" if old.definitions else "upgrade"] += 1

    def _indexes_during(self, call: _Call) -> set[IndexCopy]:
        return set[IndexCopy]().union(*self._indexes[call.first_state :])

    async def run(self) -> None:
        await asyncio.gather(*[self._run_client(client) for client in range(len(self._clerks))])

    def stop(self) -> None:
        self._stopping = True

    async def _run_client(self, client: int) -> None:
        rng, made, interrupted = self._rngs[client], 0, []
        while not self._stopping:
            made += 1
            kind = rng.choices(list(KINDS), list(KINDS.values()))[0]
            if made <= len(DEFINITIONS) and client % 2:  # The others already write.
                kind = "create index" if client == 1 else "create old index"
            table = rng.choices(list(TABLES), list(TABLES.values()))[0]
            codec = rng.choice([*DEFAULTS])
            call = _Call(f"{client}.{made}", kind, table, Random(rng.random()), self._now(), codec)
            request = asyncio.ensure_future(self._run_call(self._clerks[client], call))
            crash_rate = BUILDER_CRASH_RATE if kind.endswith("index") else CRASH_RATE
            if self._respawn is not None and rng.random() < crash_rate:
                await asyncio.sleep(rng.uniform(0, 0.05))
                self._clerks[client] = self._respawn(client)
                interrupted.append(request)
            else:
                await request
            await asyncio.sleep(rng.uniform(0, self._pause_max))
        await asyncio.gather(*interrupted)

    def _now(self) -> int:
        """Return the number of the tables' current state."""
        return len(self._states) - 1

    async def _run_call(self, clerk: AsyncStore, call: _Call) -> None:
        try:
            await self._send(clerk, call)
        except _UNCERTAIN:
            return
        except errors.UniqueViolation as error:
            self._check_violation(call, error)
        except errors.NoIndex:
            if call.kind not in _QUERIES:
                raise
        except _REJECTED:
            pass
        except (errors.NotIndexable, DecodeError) as error:
            self._check_misfit(call, error)
        except errors.InvalidArgument as error:
            self._check_objection(call, error)
        else:
            self._check_success(call)
            return
        if call.kind != "put_many":
            self._rejected.append(call)

    def _check_violation(self, call: _Call, error: errors.UniqueViolation) -> None:
        self.succeeded["violation"] += 1
        states, written = self._states[call.first_state :], call.written
        indexes = [
            index
            for index in self._indexes_during(call)
            if index.is_unique
            and index.fields == error.fields
            and error.key.startswith(index.prefix)
        ]
        if not indexes:
            raise InvariantBroken("X14", f"{call.kind} {call.name} met no such index: {error}")
        # The writes of `put_many` take effect one by one.
        alone = [{error.key: written[error.key]}] if call.kind == "put_many" else []
        wrong = [
            index_history.find_false_violation(
                error, writes, states, call.appended, _defaults_of(index)
            )
            for index in indexes
            for writes in (written, *alone)
        ]
        if all(wrong):
            raise InvariantBroken("X14", f"{call.kind} {call.name}: {wrong[0]}")

    def _check_misfit(self, call: _Call, error: errors.NotIndexable | DecodeError) -> None:
        """Check an error about a record that the call has written or read."""
        key, indexes = error.key, self._indexes_during(call)
        stored = [state.get(key) for state in self._states[call.first_state :]]
        written = [call.written.get(key)]
        if call.appended:
            written = [(value or b"") + call.appended for value in stored]
        if any(index.is_misfit(key, value) for index in indexes for value in written):
            self.succeeded["misfit"] += 1
            return
        reads = call.kind in (*_QUERIES, "create index")
        if not reads or all(map(_is_complete, (*stored, *written))):
            raise InvariantBroken("X15", f"{call.kind} {call.name} had no reason for: {error}")

    def _check_objection(self, call: _Call, error: errors.InvalidArgument) -> None:
        if not any(
            question._replace(matches_defaults=matches_defaults).cannot_compare(records)
            for question, written in call.asked
            for state in self._states[call.first_state :]
            for records in (state, {**state, **written})
            for matches_defaults in (True, False)
        ):
            raise InvariantBroken("X15", f"{call.kind} {call.name} had no reason for: {error}")

    def _check_success(self, call: _Call) -> None:
        self.succeeded[call.kind] += 1
        states, what = self._states[call.first_state :], f"{call.kind} {call.name}"
        if not self._stored.issuperset(call.written.values()):
            raise InvariantBroken("C4", f"{what} was acknowledged but did not take effect")
        readings = [call.queries]
        if any(not index.definitions for index in self._indexes_during(call)):
            readings = [[*each] for each in product(*map(_through_any_index, call.queries))]
        if call.kind == "query":
            wrong = [index_history.find_wrong_result(each[0], states) for each in readings]
        else:
            wrong = [index_history.find_phantom(each, states) for each in readings]
        if all(wrong):
            raise InvariantBroken("X13", f"{what}: {wrong[0]}")

    async def _send(self, clerk: AsyncStore, call: _Call) -> None:
        rng, seconds, (key,) = call.rng, TIMEOUT_SECONDS, call.keys(1)
        match call.kind:
            case "put":
                await clerk.put(key, call.record(key), timeout=seconds)
            case "put if unchanged":
                old = await clerk.get_row(key, timeout=seconds)
                email = (document_in(old.value) or {}).get("email")
                value = call.record(key, **rng.choice(({}, {"email": email})))
                await clerk.put(key, value, if_version=old.version, timeout=seconds)
            case "put with a TTL":
                ttl = rng.choice((0.05, 0.1, 0.3))
                await clerk.put(key, call.record(key), ttl=ttl, timeout=seconds)
            case "idempotent put":
                await clerk.put(key, call.record(key), idempotency_key=call.name, timeout=seconds)
            case "append":  # White space keeps a document valid, and makes the write unique.
                blanks = f"{rng.getrandbits(40):b}".replace("0", " ").replace("1", "\t")
                text = rng.choice((b"", b"", b"}", call.record(key)))
                call.written.clear()
                call.appended = text + blanks.encode()
                await clerk.append(key, call.appended, timeout=seconds)
            case "delete":
                await clerk.delete(key, timeout=seconds)
            case "delete prefix":
                await clerk.delete_prefix(key[:-1], timeout=seconds)
            case "batch":
                await clerk.batch(call.writes(), timeout=seconds)
            case "txn" | "large txn":
                padding = range(TRANSACTION_OPERATIONS_MAX if call.kind == "large txn" else 1)
                checks = [Version(b"{tagged} absent/%d" % number, 0) for number in padding]
                await clerk.txn(checks, call.writes(), timeout=seconds)
            case "put_many":
                values = {each: call.record(each) for each in call.keys(4)}
                await clerk.put_many(values, timeout=seconds)
            case "fenced put":
                async with clerk.lock(f"lock of {call.name}", wait=seconds) as held:
                    await held.put(key, call.record(key), timeout=seconds)
            case "swap":
                await clerk.transact(lambda t: _swap(t, call), timeout=seconds)
            case "query":
                await call.ask(call.view(clerk), call.question(may_limit=False), seconds)
            case "query and write" | "checked query":
                await clerk.transact(lambda t: self._query(clerk, t, call), timeout=seconds)
            case "create index" | "create old index":
                await self._create(clerk, call, rng.choice(DEFINITIONS), seconds)
            case "drop index":
                rest, fields, is_unique = rng.choice(DEFINITIONS)
                await call.view(clerk, rest).drop_index(*fields, unique=is_unique, timeout=seconds)

    async def _query(self, clerk: AsyncStore, t: Transaction, call: _Call) -> None:
        """Run a transaction function once."""
        call.written.clear()
        call.asked.clear()
        call.queries.clear()
        view, question = call.view(clerk).within(t), call.question(may_limit=True)
        await call.ask(view, question)
        if call.rng.random() < 0.3:
            await asyncio.sleep(call.rng.uniform(0, self._pause_max))
        if call.kind == "query and write":
            for write in call.writes():
                if isinstance(write, Put):
                    t[write.key] = write.value
                else:
                    del t[write.key]
        if call.rng.random() < 0.4:
            await call.ask(view, call.rng.choice((question, call.question(may_limit=True))))

    async def _create(
        self,
        clerk: AsyncStore,
        call: _Call,
        definition: tuple[bytes, tuple[str, ...], bool],
        seconds: float,
    ) -> None:
        """Create an index, and delete the duplicates and misfits that prevent it."""
        rest, fields, is_unique = definition
        create = call.view(clerk, rest).create_index
        if call.kind == "create old index":
            create = partial(create_old_index, clerk, call.table + rest)
        while True:
            try:
                await create(*fields, unique=is_unique, timeout=seconds)
                return
            except errors.UniqueViolation as error:
                self._check_violation(call, error)
                await clerk.delete(error.key, timeout=seconds)
            except errors.NotIndexable as error:
                self._check_misfit(call, error)
                await clerk.delete(error.key, timeout=seconds)

    async def check(self, clerk: AsyncStore, timeout: float = 30.0) -> None:
        """Finish all builds, query them, and drop them, after the clients have stopped."""
        for table in TABLES:
            call = _Call("at the end", "query", table, Random(0), self._now(), Member)
            for definition in DEFINITIONS:
                await self._create(clerk, call, definition, timeout)
            call.first_state = self._now()
            for equal in ({}, *[{"team": team} for team in TEAMS], {CONTAINS: TAGS[0]}):
                call.queries.clear()
                question = Question(table, equal, AGES, defaults=DEFAULTS[Member])
                await call.ask(call.view(clerk), question, timeout)
                self._check_success(call)
            for rest, fields, is_unique in DEFINITIONS:
                view = _narrowed(clerk.view(table), rest)
                await view.drop_index(*fields, unique=is_unique, timeout=timeout)
        async for row in clerk.list(INDEX_ROWS, timeout=timeout):
            raise InvariantBroken("S15", f"{row.key!r} remains after all indexes were dropped")
        for call in self._rejected:
            if self._stored.intersection(filter(None, call.written.values())):
                raise InvariantBroken("C4", f"{call.kind} {call.name} failed but took effect")


class SimulatedIndexClients:
    """The index workload and its client processes in a simulated cluster."""

    def __init__(self, cluster: SimCluster, chance: RngStreams) -> None:
        self._processes = processes = BankClients(cluster, CLIENTS)
        self.workload = IndexWorkload(
            processes.clerks, cluster.oracle, chance.rng("indexes"), respawn=processes.respawn
        )

    async def run_for(self, seconds: float) -> None:
        asyncio.get_running_loop().call_later(seconds, self.workload.stop)
        await self.workload.run()
        await self._processes.close()


def _defaults_of(index: IndexCopy) -> Defaults:
    """Return the team that an index assumes for a record without one, if any."""
    terms = [default for field in index.definitions for _, default, _ in field.path]
    return {"team": next((team for team in TEAMS if term_for(Kind.TEXT, team) in terms), None)}


def _is_complete(value: bytes | None) -> bool:
    """Return whether a value gives no view or index a reason to object."""
    if (document := document_in(value)) is None:
        return not (value or b"").removeprefix(codecs.BOM_UTF8).lstrip().startswith(b"{")
    is_misfit = any(document.get(name) == each[name] for each in MISFITS for name in each)
    return {"team", "age"} <= document.keys() and not is_misfit


def _through_any_index(query: Query) -> tuple[Query, Query]:
    """Return a query as an index with definitions answers it, and as one without them may."""
    return query, query._replace(question=query.question._replace(matches_defaults=False))


async def _swap(t: Transaction, call: _Call) -> None:
    """Give each of two records the other's email address."""
    call.written.clear()
    keys = call.keys(2)
    emails = [(document_in(await t.get(key)) or {}).get("email") for key in keys]
    for key, email in zip(keys, reversed(emails), strict=True):
        t[key] = call.record(key, email=email)


def _narrowed(view: Any, rest: bytes) -> Any:
    """Extend a view's prefix, even without a separator, as in the indexes of older versions."""
    view._schema.prefix += rest
    return view

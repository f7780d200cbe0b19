"""Measure what indexes cost, beside sqlite3, and how a large build affects another client.

    python -m bench.records [--groups 0 1 4] [--rounds 7] [--records 1000000]

0 groups stands for an embedded store, and the others for three nodes with 64 shards. One blocking
client makes each kind of call in turn, and CPU time is that of the client and all nodes. sqlite3
stores the same JSON text with expression indexes, in WAL mode with `synchronous=FULL`.
"""

import argparse
import json
import sqlite3
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass
from pathlib import Path
from tempfile import TemporaryDirectory
from types import SimpleNamespace
from typing import Any, Final

import msgspec
import pydantic

import shardkv
from bench.cluster import Running, cluster
from bench.measuring import median, save
from bench.ranges import Call, cpu_per_call, cpu_seconds
from shardkv.records.codecs import model_codec

STORED: Final = 20_000
"""The records that each queried view holds."""
MATCHING: Final = 10
BULK: Final = 5000
"""The records of one `put_many`."""
KINDS: Final = ("plain", "indexed", "unique")
"""The views: without an index, with two ordinary indexes, and with a unique one."""
LIGHT_PAUSE_SECONDS: Final = 0.01

Rounds = dict[str, list[dict[str, float]]]


def record(number: int) -> dict[str, Any]:
    scattered = number * 2_654_435_761 % 2**32
    return {
        "email": f"user{scattered}@example.org",
        "team": f"team{number // MATCHING}",
        "age": number % 80,
        "name": "Ada Lovelace",
    }


def name(number: int) -> str:
    return f"{number:08}"


def records(begin: int, count: int) -> dict[str, dict[str, Any]]:
    return {name(number): record(number) for number in range(begin, begin + count)}


@contextmanager
def opened(groups: int) -> Iterator[tuple[shardkv.Store, Running | None]]:
    if not groups:
        with TemporaryDirectory() as place, shardkv.open(Path(place, "store")) as kv:
            yield kv, None
        return
    with (
        cluster("--nodes", "3", "--groups", str(groups)) as running,
        shardkv.connect(running.endpoints) as kv,
    ):
        yield kv, running


def overwriting(put: Callable[[str, Any], object]) -> Call:
    """Return a call that gives a stored record new values in all of its indexed fields."""
    return lambda number: put(name(number % STORED), record(STORED + 1 + number))


def measure_store(groups: int, rounds: int) -> Rounds:
    with opened(groups) as (kv, running):
        plain, indexed, unique = views = [kv.view(f"{kind}/") for kind in KINDS]
        for view in views:
            view.update(records(0, STORED))
        indexed.create_index("team")
        indexed.create_index("age")
        unique.create_index("email", unique=True)

        def list_and_get(number: int) -> object:
            rows = kv.list("plain/" + name(number * MATCHING % STORED)[:-1], limit=MATCHING)
            return plain.get_many([row.key.decode().removeprefix("plain/") for row in rows])

        def query(number: int) -> object:
            team = record(number * MATCHING % STORED)["team"]
            return [*indexed.where(team=team).items(limit=MATCHING)]

        found = cpu_per_call(running, {"list and get": list_and_get, "query": query}, rounds)
        puts = {
            f"put {kind}": overwriting(view.put) for kind, view in zip(KINDS, views, strict=True)
        }
        found |= cpu_per_call(running, puts, rounds)
        loads = {f"put_many {kind}": view.put_many for kind, view in zip(KINDS, views, strict=True)}
        return found | cpu_per_record(running, loads, rounds)


def cpu_per_record(running: Running | None, loads: dict[str, Any], rounds: int) -> Rounds:
    """Load new records with each function, in alternating rounds."""
    pids = () if running is None else running.pids
    found: Rounds = {kind: [] for kind in loads}
    for round_ in range(rounds):
        new = records(10 * STORED + round_ * BULK, BULK)
        for kind, load in loads.items():
            before = cpu_seconds(pids)
            load(new)
            found[kind].append({"cpu_us": (cpu_seconds(pids) - before) / BULK * 1e6})
    return found


@dataclass
class User:
    email: str
    team: str
    age: int
    name: str


class PydanticUser(pydantic.BaseModel):
    email: str
    team: str
    age: int
    name: str


class StructUser(msgspec.Struct):
    email: str
    team: str
    age: int
    name: str


def measure_checks(rounds: int) -> dict[str, float]:
    """Return how much longer a bulk load takes because each write is read back and compared."""
    found = {}
    models = {"dataclass": User, "pydantic": PydanticUser, "msgspec": StructUser}
    for library, model in models.items():
        codec = model_codec(model)
        unchecked = SimpleNamespace(dumps=codec.encode, loads=codec.loads)
        ratios = []
        with opened(0) as (kv, _):
            views: list[Any] = [kv.view("checked/", model), kv.view("unchecked/", unchecked)]
            for round_ in range(3 * rounds):
                new = {key: model(**each) for key, each in records(round_ * BULK, BULK).items()}
                seconds = []
                for view in views:
                    before = cpu_seconds(())
                    view.put_many(new)
                    seconds.append(cpu_seconds(()) - before)
                ratios.append(seconds[0] / seconds[1])
        found[library] = median(ratios)
    return found


class Table:
    """A table of JSON records in sqlite3."""

    def __init__(self, db: sqlite3.Connection, table: str) -> None:
        self._db = db
        self._table = table
        db.execute(f"CREATE TABLE {table} (key TEXT PRIMARY KEY, value TEXT)")

    def create_index(self, field: str, kind: str = "") -> None:
        column = f"json_extract(value, '$.{field}')"
        self._db.execute(f"CREATE {kind} INDEX {self._table}_{field} ON {self._table} ({column})")

    def put(self, key: str, value: object) -> None:
        self.put_many({key: value})

    def put_many(self, values: dict[str, Any]) -> None:
        upsert = (
            f"INSERT INTO {self._table} VALUES (?, ?) ON CONFLICT (key) DO UPDATE SET value = ?"
        )
        texts = {key: json.dumps(value) for key, value in values.items()}
        with self._db:
            self._db.executemany(upsert, [(key, text, text) for key, text in texts.items()])

    def where_team(self, team: str) -> list[tuple[str, Any]]:
        query = f"SELECT * FROM {self._table} WHERE json_extract(value, '$.team') = ? LIMIT ?"
        return [(key, json.loads(text)) for key, text in self._db.execute(query, (team, MATCHING))]


@contextmanager
def database() -> Iterator[sqlite3.Connection]:
    with TemporaryDirectory() as place, closing(sqlite3.connect(Path(place, "db"))) as db:
        db.execute("PRAGMA journal_mode=WAL")
        db.execute("PRAGMA synchronous=FULL")
        yield db


def measure_sqlite(rounds: int) -> Rounds:
    with database() as db:
        _, indexed, unique = tables = [Table(db, f"{kind}_records") for kind in KINDS]
        for table in tables:
            table.put_many(records(0, STORED))
        indexed.create_index("team")
        indexed.create_index("age")
        unique.create_index("email", "UNIQUE")

        def query(number: int) -> object:
            return indexed.where_team(record(number * MATCHING % STORED)["team"])

        found = cpu_per_call(None, {"query": query}, rounds)
        named = dict(zip(KINDS, tables, strict=True))
        puts = {f"put {kind}": overwriting(table.put) for kind, table in named.items()}
        found |= cpu_per_call(None, puts, rounds)
        loads = {f"put_many {kind}": table.put_many for kind, table in named.items()}
        return found | cpu_per_record(None, loads, rounds)


def measure_build(groups: int, count: int) -> dict[str, float]:
    """Build an ordinary and a unique index, while another thread gets and puts a key."""
    found: dict[str, float] = {"groups": groups, "records": count}
    with opened(groups) as (kv, running):
        view = kv.view("user/")
        view.update((name(number), record(number)) for number in range(count))
        latencies: list[float] = []
        stop = threading.Event()

        def light_client() -> None:
            while not stop.wait(LIGHT_PAUSE_SECONDS):
                started = time.perf_counter()
                if len(latencies) % 2:
                    kv.put("light", "x")
                else:
                    kv.get("light")
                latencies.append(time.perf_counter() - started)

        thread = threading.Thread(target=light_client)
        thread.start()
        try:
            for label, field in (("ordinary", "team"), ("unique", "email")):
                started = time.perf_counter()
                view.create_index(field, unique=label == "unique")
                found[f"{label}_seconds"] = time.perf_counter() - started
            assert thread.is_alive(), "the light client has failed"
        finally:
            stop.set()
            thread.join()

        def query(number: int) -> object:
            team = record(number * 7919 * MATCHING % count)["team"]
            return [*view.where(team=team).items(limit=MATCHING)]

        def list_and_get(number: int) -> object:
            rows = kv.list("user/" + name(number * 7919 * MATCHING % count)[:-1], limit=MATCHING)
            return view.get_many([row.key.decode().removeprefix("user/") for row in rows])

        costs = cpu_per_call(running, {"query": query, "list_and_get": list_and_get}, rounds=5)
        found |= {f"{call}_us": median(one["cpu_us"] for one in costs[call]) for call in costs}
    return found | {"light_p50_ms": median(latencies) * 1000, "light_max_ms": max(latencies) * 1000}


def measure_sqlite_build(count: int) -> float:
    with database() as db:
        table = Table(db, "records")
        for begin in range(0, count, BULK):
            table.put_many(records(begin, BULK))
        started = time.perf_counter()
        table.create_index("team")
        return time.perf_counter() - started


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("--groups", type=int, nargs="*", default=[0, 1, 4])
    parser.add_argument("--rounds", type=int, default=7)
    parser.add_argument("--build-groups", type=int, nargs="*", default=[0, 4])
    parser.add_argument("--records", type=int, default=1_000_000, help="the size of a build")
    parser.add_argument("--out", default="records", help="name of the result file")
    options = parser.parse_args(arguments)
    costs: list[dict[str, Any]] = [
        {"groups": each, "calls": measure_store(each, options.rounds)} for each in options.groups
    ]
    sqlite = measure_sqlite(options.rounds)
    for label, calls in [
        *[(f"{row['groups']} groups", row["calls"]) for row in costs],
        ("sqlite3", sqlite),
    ]:
        for call, rounds in calls.items():
            print(f"{label:9} {call:17} {median(one['cpu_us'] for one in rounds):8.1f} µs")
    checks = measure_checks(options.rounds)
    print(*[f"check of {library}: {each:.2f}" for library, each in checks.items()], sep="\n")
    builds = [measure_build(groups, options.records) for groups in options.build_groups]
    for build in builds:
        print(*[f"{key}={value:.1f}" for key, value in build.items()])
    sqlite_seconds = measure_sqlite_build(options.records) if builds else None
    save(
        options.out,
        options,
        costs=costs,
        sqlite=sqlite,
        checks=checks,
        builds=builds,
        sqlite_build_seconds=sqlite_seconds,
    )


if __name__ == "__main__":
    main()

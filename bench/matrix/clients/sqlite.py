"""sqlite3 as a key/value store: `WITHOUT ROWID` tables, a WAL, and a sync for every commit."""

import asyncio
import contextlib
import itertools
import json
import os
import sqlite3
import threading
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Final

from bench.matrix.clients.base import (
    TIMEOUT_SECONDS,
    AsyncCalls,
    Queue,
    StoreClient,
    Table,
    chunks,
    prefix_end,
    run,
)
from bench.matrix.dataset import Ticket, User
from bench.matrix.job import expect

FILE: Final = "store.db"
KEYS_PER_SELECT: Final = 500
LOCK_TTL_SECONDS: Final = 15
SCHEMA: Final = """
CREATE TABLE IF NOT EXISTS kv (k TEXT PRIMARY KEY, v BLOB, expires REAL) WITHOUT ROWID;
CREATE INDEX IF NOT EXISTS expiry ON kv (expires) WHERE expires IS NOT NULL;
CREATE TABLE IF NOT EXISTS files (name TEXT, part INT, data BLOB, PRIMARY KEY (name, part));
"""


class _Database(threading.local):
    """A connection for each thread."""

    def __init__(self) -> None:
        self.connection = sqlite3.connect(FILE, isolation_level=None, timeout=TIMEOUT_SECONDS)
        self.execute = self.connection.execute
        self.execute("PRAGMA journal_mode=WAL")
        self.execute("PRAGMA synchronous=FULL")

    @contextlib.contextmanager
    def transaction(self) -> Iterator[None]:
        self.execute("BEGIN IMMEDIATE")
        yield
        self.execute("COMMIT")

    def execute_many(self, statement: str, rows: Iterable[Sequence[object]]) -> None:
        with self.transaction():
            self.connection.executemany(statement, rows)


class Sqlite(StoreClient):
    import_code = "import sqlite3"

    def __init__(self) -> None:
        self._db = _Database()
        self._db.connection.executescript(SCHEMA)

    def close(self) -> None:
        self._db.connection.close()

    def put(self, key: str, value: bytes) -> None:
        self._db.execute("REPLACE INTO kv VALUES (?, ?, NULL)", (key, value))

    def put_with_ttl(self, key: str, value: bytes, seconds: int) -> None:
        self._db.execute("REPLACE INTO kv VALUES (?, ?, ?)", (key, value, time.time() + seconds))

    def put_many(self, values: Mapping[str, bytes]) -> None:
        self._db.execute_many("REPLACE INTO kv VALUES (?, ?, NULL)", values.items())

    def put_many_with_ttl(self, values: Mapping[str, bytes], seconds: int) -> None:
        expires = time.time() + seconds
        rows = ((key, value, expires) for key, value in values.items())
        self._db.execute_many("REPLACE INTO kv VALUES (?, ?, ?)", rows)

    def has_expired(self, prefix: str, last_key: str) -> bool:
        self._db.execute("DELETE FROM kv WHERE expires < ?", (time.time(),))
        return self.get(last_key) is None

    def get(self, key: str) -> bytes | None:
        row = self._db.execute("SELECT v FROM kv WHERE k = ?", (key,)).fetchone()
        return None if row is None else row[0]

    def get_many(self, keys: Sequence[str]) -> Mapping[str, bytes]:
        found: dict[str, bytes] = {}
        for part in itertools.batched(keys, KEYS_PER_SELECT, strict=False):
            marks = ",".join("?" * len(part))
            found.update(self._db.execute(f"SELECT k, v FROM kv WHERE k IN ({marks})", part))
        return found

    def scan(self, prefix: str, *, values: bool) -> int:
        return sum(1 for _ in self._in_range("SELECT k, v" if values else "SELECT k", prefix))

    def snapshot(self, prefix: str) -> int:
        return len(dict(self._in_range("SELECT k, v", prefix)))

    def count(self, prefix: str) -> int:
        return int(self._in_range("SELECT count(*)", prefix).fetchone()[0])

    def _in_range(self, verb: str, prefix: str) -> sqlite3.Cursor:
        statement = f"{verb} FROM kv WHERE k >= ? AND k < ?"
        return self._db.execute(statement, (prefix, prefix_end(prefix)))

    def add(self, key: str) -> int:
        upsert = "INSERT INTO kv VALUES (?, 1, NULL) ON CONFLICT DO UPDATE SET v = v + 1"
        ((total,),) = self._db.execute(f"{upsert} RETURNING v", (key,))
        return int(total)

    def swap(self, first: str, second: str) -> None:
        with self._db.transaction():
            for key, value in [(first, self.get(second)), (second, self.get(first))]:
                self.put(key, value or b"")

    def count_into(self, prefix: str, key: str, label: bytes) -> None:
        with self._db.transaction():
            self.put(key, b"%b%d" % (label, self.scan(prefix, values=True)))

    def lock_and_release(self, name: str) -> None:
        self._db.execute("INSERT INTO kv VALUES (?, '', ?)", (name, time.time() + LOCK_TTL_SECONDS))
        self._db.execute("DELETE FROM kv WHERE k = ?", (name,))

    def delete_many(self, keys: Sequence[str]) -> None:
        self._db.execute_many("DELETE FROM kv WHERE k = ?", zip(keys))

    def delete_prefix(self, prefix: str) -> int:
        return self._in_range("DELETE", prefix).rowcount

    def write_file(self, name: str, content: bytes) -> None:
        rows = ((name, *part) for part in enumerate(chunks(content)))
        self._db.execute_many("REPLACE INTO files VALUES (?, ?, ?)", rows)

    def read_file(self, name: str) -> Iterator[bytes]:
        rows = self._db.execute("SELECT data FROM files WHERE name = ? ORDER BY part", (name,))
        return (data for (data,) in rows)

    def table(self, name: str) -> Table:
        return _Table(self._db, name)

    def queue(self, name: str) -> Queue:
        return _Queue(self._db, name)

    @contextlib.contextmanager
    def for_asyncio(self, runner: asyncio.Runner) -> Iterator[AsyncCalls]:
        """Hand every call to one thread, as aiosqlite does."""
        submit = runner.get_loop().run_in_executor
        with ThreadPoolExecutor(1) as thread:
            yield AsyncCalls(
                lambda key, value: submit(thread, self.put, key, value),
                lambda key: submit(thread, self.get, key),
            )

    def short_session(self, key: str, values: Mapping[str, bytes]) -> bytes | None:
        self._db.connection.close()
        self._db = _Database()
        found = self.get(key)
        for row in values.items():
            self.put(*row)
        return found

    def get_code(self, key: str) -> str:
        rows = f"sqlite3.connect({FILE!r}).execute('SELECT v FROM kv WHERE k = ?', [{key!r}])"
        return f"{self.import_code}; print({rows}.fetchone())"

    def cli_get(self, key: str) -> bytes:
        return run("sqlite3", FILE, f"SELECT v FROM kv WHERE k = '{key}'")

    def cli_export(self, prefix: str, path: Path) -> None:
        query = (
            "SELECT json_object('key', k, 'value', CAST(v AS TEXT)) FROM kv "
            f"WHERE k >= '{prefix}' AND k < '{prefix_end(prefix)}'"
        )
        with path.open("wb") as file:
            run("sqlite3", FILE, query, output=file)
            os.fsync(file)

    def cli_import(self, path: Path) -> None:
        """Load a new table, because `.import` needs one with the file's columns."""
        create = "CREATE TABLE imported (k TEXT PRIMARY KEY, v BLOB) WITHOUT ROWID"
        load = f".import --csv --skip 1 {path} imported"
        run("sqlite3", FILE, "PRAGMA synchronous=FULL", create, load)

    def count_imported(self, prefix: str) -> int:
        return int(self._db.execute("SELECT count(*) FROM imported").fetchone()[0])

    def back_up(self, path: Path) -> None:
        run("sqlite3", FILE, f".backup {path}")

    def restore(self, backup: Path, target: Path) -> None:
        run("sqlite3", target, f".restore {backup}")


class _Table(Table):
    """JSON text with expression indexes."""

    def __init__(self, db: _Database, name: str) -> None:
        self._db = db
        self._name = name
        _create_table(db, name)

    def create_index(self, field: str, *, unique: bool = False) -> None:
        kind = "UNIQUE INDEX" if unique else "INDEX"
        self._db.execute(f"CREATE {kind} {self._name}_{field} ON {self._name} ({_field(field)})")

    def put_many(self, users: Mapping[str, User]) -> None:
        _insert(self._db, self._name, users)

    def deactivate_all(self) -> int:
        change = "v = json_set(v, '$.active', json('false')), version = version + 1"
        return self._db.execute(f"UPDATE {self._name} SET {change}").rowcount

    def put(self, key: str, user: User) -> None:
        self._db.execute(
            f"INSERT INTO {self._name} VALUES (?, ?, 1) "
            "ON CONFLICT (k) DO UPDATE SET v = excluded.v, version = version + 1",
            (key, json.dumps(vars(user))),
        )

    def rename(self, key: str, name: str) -> None:
        select = f"SELECT v, version FROM {self._name} WHERE k = ?"
        ((text, version),) = self._db.execute(select, (key,))
        user = User(**json.loads(text) | {"name": name})
        update = f"UPDATE {self._name} SET v = ?, version = version + 1 WHERE k = ? AND version = ?"
        expect(self._db.execute(update, (json.dumps(vars(user)), key, version)).rowcount, 1)

    def get(self, key: str) -> User:
        row = self._db.execute(f"SELECT v FROM {self._name} WHERE k = ?", (key,)).fetchone()
        return User(**json.loads(row[0]))

    def delete(self, key: str) -> None:
        self._db.execute(f"DELETE FROM {self._name} WHERE k = ?", (key,))

    def query(self, field: str, value: str | int) -> list[User]:
        return [User(**json.loads(text)) for _, text in self._select("k, v", field, value)]

    def query_any(self, field: str, values: Sequence[str]) -> list[User]:
        marks = ",".join("?" * len(values))
        query = f"SELECT k, v FROM {self._name} WHERE {_field(field)} IN ({marks})"
        return [User(**json.loads(text)) for _, text in self._db.execute(query, values)]

    def delete_where(self, field: str, value: int) -> int:
        statement = f"DELETE FROM {self._name} WHERE {_field(field)} = ?"
        return self._db.execute(statement, (value,)).rowcount

    def count(self, field: str, value: str | int) -> int:
        return int(self._select("count(*)", field, value).fetchone()[0])

    def _select(self, columns: str, field: str, value: str | int) -> sqlite3.Cursor:
        query = f"SELECT {columns} FROM {self._name} WHERE {_field(field)} = ?"
        return self._db.execute(query, (value,))

    def scan(self) -> int:
        rows = self._db.execute(f"SELECT k, v FROM {self._name}")
        return sum(1 for _ in (User(**json.loads(text)) for _, text in rows))


class _Queue(Queue):
    def __init__(self, db: _Database, name: str) -> None:
        self._db = db
        self._name = name

    def create(self, tickets: Mapping[str, Ticket]) -> None:
        _create_table(self._db, self._name)
        _insert(self._db, self._name, tickets)
        self._db.execute(f"CREATE INDEX {self._name}_due ON {self._name} ({_field('visible_at')})")

    def claim(self, now: float, until: float) -> tuple[str, Ticket] | None:
        visible_at = _field("visible_at")
        first = f"SELECT k FROM {self._name} WHERE {visible_at} <= ? ORDER BY {visible_at} LIMIT 1"
        hidden = f"json_set(v, '$.visible_at', ?, '$.attempts', {_field('attempts')} + 1)"
        update = f"UPDATE {self._name} SET v = {hidden} WHERE k = ({first}) RETURNING k, v"
        ((key, text),) = self._db.execute(update, (until, now))
        return key, Ticket(**json.loads(text))

    def finish(self, key: str) -> None:
        self._db.execute(f"DELETE FROM {self._name} WHERE k = ?", (key,))

    def size(self) -> int:
        return int(self._db.execute(f"SELECT count(*) FROM {self._name}").fetchone()[0])


def _create_table(db: _Database, name: str) -> None:
    columns = "k TEXT PRIMARY KEY, v TEXT, version INT"
    db.execute(f"CREATE TABLE IF NOT EXISTS {name} ({columns}) WITHOUT ROWID")


def _insert(db: _Database, table: str, records: Mapping[str, object]) -> None:
    rows = ((key, json.dumps(vars(record))) for key, record in records.items())
    db.execute_many(f"INSERT INTO {table} VALUES (?, ?, 1)", rows)


def _field(name: str) -> str:
    return f"json_extract(v, '$.{name}')"

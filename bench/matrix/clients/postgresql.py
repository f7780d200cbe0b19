"""PostgreSQL as a store of records: a column for each field, through psycopg with autocommit."""

from collections.abc import Mapping, Sequence
from typing import Any, Final

import psycopg

from bench.matrix.clients.base import Queue, RecordClient, Table
from bench.matrix.dataset import Ticket, User
from bench.matrix.job import expect

FIELDS: Final = "email, team, region, name, active"

type Connection = psycopg.Connection[tuple[Any, ...]]


class PostgreSQL(RecordClient):
    def __init__(self, address: str) -> None:
        self._db = psycopg.connect(address, autocommit=True)

    def own_servers(self) -> list[int]:
        return [self._db.info.backend_pid]

    def close(self) -> None:
        self._db.close()

    def table(self, name: str) -> Table:
        return _Table(self._db, name)

    def queue(self, name: str) -> Queue:
        return _Queue(self._db, name)


class _Table(Table):
    def __init__(self, db: Connection, name: str) -> None:
        self._db = db
        self._name = name
        db.execute(
            f"CREATE TABLE IF NOT EXISTS {name} (k text PRIMARY KEY, email text, team int, "
            "region int, name text, active bool, version int DEFAULT 1)"
        )

    def create_index(self, field: str, *, unique: bool = False) -> None:
        """Like shardkv's, the build does not block writers. Autovacuum would analyze only later."""
        kind = "UNIQUE INDEX" if unique else "INDEX"
        self._db.execute(f"CREATE {kind} CONCURRENTLY ON {self._name} ({field})")
        self._db.execute(f"ANALYZE {self._name} ({field})")

    def put_many(self, users: Mapping[str, User]) -> None:
        _copy(self._db, f"{self._name} (k, {FIELDS})", users)

    def deactivate_all(self) -> int:
        change = "active = false, version = version + 1"
        return self._db.execute(f"UPDATE {self._name} SET {change}").rowcount

    def put(self, key: str, user: User) -> None:
        new = ", ".join(f"excluded.{field}" for field in vars(user))
        self._db.execute(
            f"INSERT INTO {self._name} AS old VALUES (%s, %s, %s, %s, %s, %s) ON CONFLICT (k) "
            f"DO UPDATE SET ({FIELDS}, version) = ({new}, old.version + 1)",
            (key, *vars(user).values()),
        )

    def rename(self, key: str, name: str) -> None:
        ((*_, version),) = self._db.execute(f"SELECT * FROM {self._name} WHERE k = %s", (key,))
        change = "name = %s, version = version + 1"
        update = f"UPDATE {self._name} SET {change} WHERE k = %s AND version = %s"
        expect(self._db.execute(update, (name, key, version)).rowcount, 1)

    def get(self, key: str) -> User:
        (user,) = self.query("k", key)
        return user

    def delete(self, key: str) -> None:
        self._db.execute(f"DELETE FROM {self._name} WHERE k = %s", (key,))

    def query(self, field: str, value: str | int) -> list[User]:
        return self._select(f"WHERE {field} = %s", value)

    def query_any(self, field: str, values: Sequence[str]) -> list[User]:
        return self._select(f"WHERE {field} = ANY(%s)", list(values))

    def scan(self) -> int:
        return len(self._select(""))

    def _select(self, condition: str, *values: object) -> list[User]:
        rows = self._db.execute(f"SELECT k, {FIELDS} FROM {self._name} {condition}", values)
        return [User(*fields) for _, *fields in rows.fetchall()]

    def delete_where(self, field: str, value: int) -> int:
        return self._db.execute(f"DELETE FROM {self._name} WHERE {field} = %s", (value,)).rowcount

    def count(self, field: str, value: str | int) -> int:
        query = f"SELECT count(*) FROM {self._name} WHERE {field} = %s"
        ((count,),) = self._db.execute(query, (value,))
        return int(count)


class _Queue(Queue):
    def __init__(self, db: Connection, name: str) -> None:
        self._db = db
        self._name = name

    def create(self, tickets: Mapping[str, Ticket]) -> None:
        columns = "k text PRIMARY KEY, number int, visible_at float8, attempts int"
        self._db.execute(f"CREATE TABLE {self._name} ({columns})")
        _copy(self._db, self._name, tickets)
        self._db.execute(f"CREATE INDEX ON {self._name} (visible_at)")
        self._db.execute(f"ANALYZE {self._name}")

    def claim(self, now: float, until: float) -> tuple[str, Ticket] | None:
        first = f"SELECT k FROM {self._name} WHERE visible_at <= %s ORDER BY visible_at LIMIT 1"
        ((key, *fields),) = self._db.execute(
            f"UPDATE {self._name} SET visible_at = %s, attempts = attempts + 1 "
            f"WHERE k = ({first} FOR UPDATE SKIP LOCKED) RETURNING *",
            (until, now),
        )
        return key, Ticket(*fields)

    def finish(self, key: str) -> None:
        self._db.execute(f"DELETE FROM {self._name} WHERE k = %s", (key,))

    def size(self) -> int:
        ((count,),) = self._db.execute(f"SELECT count(*) FROM {self._name}")
        return int(count)


def _copy(db: Connection, target: str, records: Mapping[str, object]) -> None:
    with db.cursor().copy(f"COPY {target} FROM STDIN") as copy:
        for key, record in records.items():
            copy.write_row((key, *vars(record).values()))

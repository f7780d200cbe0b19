"""Records and queues on etcd, which has no indexes, so the client maintains them."""

import itertools
import json
from collections.abc import Mapping
from typing import Any, Final

from aetcd.rpc import rpc_pb2

from bench.matrix.clients.base import Queue, Table
from bench.matrix.clients.etcd_calls import EtcdCalls, Fields, batch_size, delete, put, unchanged
from bench.matrix.dataset import Ticket, User, record_key
from bench.matrix.job import expect

QUEUE_WINDOW: Final = 500
"""How many tickets a worker's query covers. etcd counts all keys in a range, despite a limit."""


class EtcdTable(Table):
    """Each index entry holds a copy of its record, so that a query is one range read."""

    def __init__(self, calls: EtcdCalls, name: str) -> None:
        self._calls = calls
        self._prefix = f"{name}/"
        self._is_unique: dict[str, bool] = {}
        """The indexed fields."""

    def create_index(self, field: str, *, unique: bool = False) -> None:
        self._is_unique[field] = unique
        rows = self._calls.range(self._prefix).kvs
        self._calls.put_many(
            {self._entry(field, row.key.decode(), _decode(row)): row.value for row in rows}
        )

    def put_many(self, users: Mapping[str, User]) -> None:
        size = batch_size(_encode(next(iter(users.values())))) // (1 + len(self._is_unique))
        rows = ((self._prefix + key, user) for key, user in users.items())
        replies = self._calls.pipelined(
            (
                [check for row in part for check in self._claims(*row)],
                [write for row in part for write in self._writes(*row)],
            )
            for part in itertools.batched(rows, size, strict=False)
        )
        expect({reply.succeeded for reply in replies}, {True})

    def put(self, key: str, user: User) -> None:
        """Read the old record, as a general client must. No job changes an indexed field."""
        key = self._prefix + key
        old = self._calls.row(key)
        checks = [unchanged(key, old), *(self._claims(key, user) if old is None else ())]
        expect(self._calls.transact(checks, self._writes(key, user)), True)

    def get(self, key: str) -> User:
        return _decode(self._calls.row(self._prefix + key))

    def delete(self, key: str) -> None:
        key = self._prefix + key
        old = self._calls.row(key)
        deletes = [delete(copy) for copy in self._copies(key, _decode(old))]
        expect(self._calls.transact([unchanged(key, old)], deletes), True)

    def query(self, field: str, value: str | int) -> list[User]:
        return [_decode(row) for row in self._calls.range(self._matches(field, value)).kvs]

    def count(self, field: str, value: str | int) -> int:
        return self._calls.count(self._matches(field, value))

    def scan(self) -> int:
        return sum(1 for _ in map(_decode, self._calls.range(self._prefix).kvs))

    def _matches(self, field: str, value: object) -> str:
        return f"index/{self._prefix}{field}/{value}/"

    def _entry(self, field: str, key: str, user: User) -> str:
        suffix = "" if self._is_unique[field] else key.removeprefix(self._prefix)
        return self._matches(field, getattr(user, field)) + suffix

    def _copies(self, key: str, user: User) -> list[str]:
        return [key, *(self._entry(field, key, user) for field in self._is_unique)]

    def _writes(self, key: str, user: User) -> list[Fields]:
        text = _encode(user)
        return [put(copy, text) for copy in self._copies(key, user)]

    def _claims(self, key: str, user: User) -> list[Fields]:
        """Return the checks that a new record's unique values are free."""
        fields = (field for field, is_unique in self._is_unique.items() if is_unique)
        return [unchanged(self._entry(field, key, user), None) for field in fields]


class EtcdQueue(Queue):
    """A worker takes a ticket by moving it from `NAME/free/` to its own prefix."""

    def __init__(self, calls: EtcdCalls, name: str, tickets: Mapping[str, Ticket]) -> None:
        self._calls = calls
        self._name = name
        free = f"{name}/free/"
        calls.put_many({free + record_key(one.due): _encode(one) for one in tickets.values()})
        end = free + record_key(QUEUE_WINDOW)
        self._first = rpc_pb2.RangeRequest(key=free.encode(), range_end=end.encode(), limit=1)

    def take_first(self, worker: str) -> int:
        while True:
            (row,) = self._calls.kv.Range(self._first).kvs
            key = row.key.decode()
            due = key.rpartition("/")[2]
            move = [delete(key), put(f"{self._name}/{worker}/{due}", row.value)]
            if self._calls.transact([unchanged(key, row)], move):
                return int(due)


def _encode(record: object) -> bytes:
    return json.dumps(vars(record)).encode()


def _decode(row: Any) -> User:
    return User(**json.loads(row.value))

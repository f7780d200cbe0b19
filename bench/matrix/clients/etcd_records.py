"""Records and queues on etcd, which has no indexes, so the client maintains them."""

import itertools
import json
import random
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any, Final

from aetcd.rpc import rpc_pb2

from bench.matrix.clients.base import Queue, Table
from bench.matrix.clients.etcd_calls import (
    EtcdCalls,
    Fields,
    batch_size,
    bounds,
    delete,
    put,
    unchanged,
)
from bench.matrix.dataset import Ticket, User
from bench.matrix.job import expect

QUEUE_WINDOW_SECONDS: Final = 1000
"""The span of a worker's query, in which a ticket is due every second. A run stays within it.

etcd counts all keys in a range despite a limit, so a query for the whole queue would be slow.
"""
CANDIDATES: Final = 8
"""Workers choose among the first tickets at random, so that they seldom choose the same."""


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

    def deactivate_all(self) -> int:
        def rewrite(row: Any) -> list[Fields]:
            return self._writes(row.key.decode(), replace(_decode(row), active=False))

        return self._change(self._calls.range(self._prefix).kvs, rewrite)

    def _change(self, rows: Sequence[Any], operations: Callable[[Any], list[Fields]]) -> int:
        """Run the operations of each row, on the condition that it has not changed."""
        size = batch_size(rows[0].value) // (1 + len(self._is_unique))
        replies = self._calls.pipelined(
            (
                [unchanged(row.key.decode(), row) for row in part],
                [operation for row in part for operation in operations(row)],
            )
            for part in itertools.batched(rows, size, strict=False)
        )
        expect({reply.succeeded for reply in replies}, {True})
        return len(rows)

    def rename(self, key: str, name: str) -> None:
        old = self._calls.row(key := self._prefix + key)
        writes = self._writes(key, replace(_decode(old), name=name))
        expect(self._calls.transact([unchanged(key, old)], writes), True)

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

    def query_any(self, field: str, values: Sequence[str]) -> list[User]:
        ranges = ({"request_range": bounds(self._matches(field, value))} for value in values)
        (reply,) = self._calls.batched(ranges)
        return [_decode(row) for each in reply.responses for row in each.response_range.kvs]

    def delete_where(self, field: str, value: int) -> int:
        """An entry is written with its record, so checking the entry suffices."""
        matches = self._matches(field, value)

        def deletes(entry: Any) -> list[Fields]:
            key = self._prefix + entry.key.decode().removeprefix(matches)
            return [delete(copy) for copy in self._copies(key, _decode(entry))]

        return self._change(self._calls.range(matches).kvs, deletes)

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
    """A ticket's key starts with the time at which it is visible, so a claim moves it."""

    def __init__(self, calls: EtcdCalls, name: str) -> None:
        self._calls = calls
        self._prefix = f"{name}/"

    def create(self, tickets: Mapping[str, Ticket]) -> None:
        self._calls.put_many({self._key(ticket): _encode(ticket) for ticket in tickets.values()})

    def claim(self, now: float, until: float) -> tuple[str, Ticket] | None:
        end = self._key(Ticket(0, min(now, QUEUE_WINDOW_SECONDS))).encode()
        first = rpc_pb2.RangeRequest(key=self._prefix.encode(), range_end=end, limit=CANDIDATES)
        row = random.choice(self._calls.kv.Range(first).kvs)
        old, key = Ticket(**json.loads(row.value)), row.key.decode()
        ticket = Ticket(old.number, until, old.attempts + 1)
        move = [delete(key), put(self._key(ticket), _encode(ticket))]
        is_ours = self._calls.transact([unchanged(key, row)], move)
        return (self._key(ticket), ticket) if is_ours else None

    def finish(self, key: str) -> None:
        self._calls.kv.DeleteRange(rpc_pb2.DeleteRangeRequest(key=key.encode()))

    def size(self) -> int:
        return self._calls.count(self._prefix)

    def _key(self, ticket: Ticket) -> str:
        return f"{self._prefix}{ticket.visible_at:017.6f}/{ticket.number}"


def _encode(record: object) -> bytes:
    return json.dumps(vars(record)).encode()


def _decode(row: Any) -> User:
    return User(**json.loads(row.value))

"""A client of etcd's leader. It pipelines bulk work in the largest transactions that etcd takes."""

import asyncio
import base64
import contextlib
import csv
import http.client
import itertools
import json
import queue
from collections import deque
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property, partial
from pathlib import Path
from typing import Any, Final

import grpc
from aetcd.rpc import rpc_pb2, rpc_pb2_grpc

from bench.matrix.clients.base import (
    HOST,
    TIMEOUT_SECONDS,
    AsyncCalls,
    NetworkApi,
    Queue,
    StoreClient,
    Table,
    chunks,
    run,
)
from bench.matrix.clients.etcd_calls import EtcdCalls, bounds, delete, put, unchanged
from bench.matrix.clients.etcd_records import EtcdQueue, EtcdTable
from bench.matrix.job import expect

MEMBERS: Final = 3
KEYS_PER_LEASE: Final = 1024
LOCK_LEASE_SECONDS: Final = 3600


class Etcd(StoreClient):
    import_code = "import grpc; from aetcd.rpc import rpc_pb2, rpc_pb2_grpc"

    def __init__(self, leader_port: int, etcdctl: str) -> None:
        self._port = leader_port
        self._address = f"{HOST}:{leader_port}"
        self._etcdctl = etcdctl
        self._calls = EtcdCalls(self._address)
        self._tables: dict[str, Table] = {}

    def put(self, key: str, value: bytes) -> None:
        self._calls.kv.Put(rpc_pb2.PutRequest(key=key.encode(), value=value))

    def put_with_ttl(self, key: str, value: bytes, seconds: int) -> None:
        lease = self._calls.grant(seconds)
        self._calls.kv.Put(rpc_pb2.PutRequest(key=key.encode(), value=value, lease=lease))

    def put_many(self, values: Mapping[str, bytes]) -> None:
        self._calls.put_many(values)

    def put_many_with_ttl(self, values: Mapping[str, bytes], seconds: int) -> None:
        for part in itertools.batched(values.items(), KEYS_PER_LEASE, strict=False):
            self._calls.put_many(dict(part), self._calls.grant(seconds))

    def has_expired(self, prefix: str, last_key: str) -> bool:
        """Ask for one key first, because a count costs etcd a pass over the range."""
        return self.get(last_key) is None and not self.count(prefix)

    def get(self, key: str) -> bytes | None:
        row = self._calls.row(key)
        return None if row is None else row.value

    def get_many(self, keys: Sequence[str]) -> Mapping[str, bytes]:
        replies = self._calls.batched({"request_range": {"key": key.encode()}} for key in keys)
        return {
            row.key.decode(): row.value
            for reply in replies
            for response in reply.responses
            for row in response.response_range.kvs
        }

    def scan(self, prefix: str, *, values: bool) -> int:
        rows = self._calls.range(prefix, keys_only=not values).kvs
        return len([(row.key, row.value) for row in rows])

    def snapshot(self, prefix: str) -> int:
        return self.scan(prefix, values=True)

    def count(self, prefix: str) -> int:
        return self._calls.count(prefix)

    def add(self, key: str) -> int:
        row = self._calls.row(key)
        total = 1 if row is None else int(row.value) + 1
        expect(self._calls.transact([unchanged(key, row)], [put(key, b"%d" % total)]), True)
        return total

    def swap(self, first: str, second: str) -> None:
        one, other = self._calls.row(first), self._calls.row(second)
        checks = [unchanged(first, one), unchanged(second, other)]
        writes = [put(first, other.value), put(second, one.value)]
        expect(self._calls.transact(checks, writes), True)

    def count_into(self, prefix: str, key: str, label: bytes) -> None:
        found = self._calls.range(prefix)
        older = {"target": "MOD", "result": "LESS", "mod_revision": found.header.revision + 1}
        write = put(key, b"%b%d" % (label, len(found.kvs)))
        expect(self._calls.transact([bounds(prefix) | older], [write]), True)

    def lock_and_release(self, name: str) -> None:
        """Make the two requests of etcd's own mutex, with a reused lease."""
        key = f"{name}/holder"
        oldest = {"limit": 1, "sort_target": "CREATE", "sort_order": "ASCEND"}
        claim = [put(key, b"", self._lock_lease), {"request_range": bounds(f"{name}/") | oldest}]
        expect(self._calls.transact([unchanged(key, None)], claim), True)
        self._calls.kv.DeleteRange(rpc_pb2.DeleteRangeRequest(key=key.encode()))

    @cached_property
    def _lock_lease(self) -> int:
        return self._calls.grant(LOCK_LEASE_SECONDS)

    def delete_many(self, keys: Sequence[str]) -> None:
        deque(self._calls.batched(map(delete, keys)), 0)

    def delete_prefix(self, prefix: str) -> int:
        return int(self._calls.kv.DeleteRange(rpc_pb2.DeleteRangeRequest(**bounds(prefix))).deleted)

    def write_file(self, name: str, content: bytes) -> None:
        puts = (put(f"{name}/{at:08}", chunk) for at, chunk in enumerate(chunks(content)))
        deque(self._calls.batched(puts, 1), 0)

    def read_file(self, name: str) -> Iterator[bytes]:
        return (row.value for row in self._calls.range(f"{name}/").kvs)

    def table(self, name: str) -> Table:
        return self._tables.setdefault(name, EtcdTable(self._calls, name))

    def queue(self, name: str) -> Queue:
        return EtcdQueue(self._calls, name)

    @contextlib.contextmanager
    def for_asyncio(self, runner: asyncio.Runner) -> Iterator[AsyncCalls]:
        async def connect() -> grpc.aio.Channel:
            return grpc.aio.insecure_channel(self._address)

        async def get(key: str) -> bytes:
            (row,) = (await kv.Range(rpc_pb2.RangeRequest(key=key.encode()))).kvs
            return bytes(row.value)

        channel = runner.run(connect())
        kv = rpc_pb2_grpc.KVStub(channel)
        try:
            yield AsyncCalls(
                lambda key, value: kv.Put(rpc_pb2.PutRequest(key=key.encode(), value=value)), get
            )
        finally:
            runner.run(channel.close(None))

    def network_api(self) -> NetworkApi:
        return NetworkApi(self._http_list, self.put, self.get, partial(self.scan, values=True))

    def _http_list(self, prefix: str) -> int:
        fields = {name: base64.b64encode(key).decode() for name, key in bounds(prefix).items()}
        with contextlib.closing(http.client.HTTPConnection(HOST, self._port)) as connection:
            connection.request("POST", "/v3/kv/range", json.dumps(fields))
            return connection.getresponse().read().count(b'"key"')

    @contextlib.contextmanager
    def watch(self, prefix: str, *, existing: bool = False) -> Iterator[Iterator[bytes]]:
        found = self._calls.range(prefix).kvs if existing else ()
        requests = queue.SimpleQueue[Any]()
        requests.put(rpc_pb2.WatchRequest(create_request=bounds(prefix)))
        replies = rpc_pb2_grpc.WatchStub(self._calls.channel).Watch(iter(requests.get, None))
        try:
            expect(next(replies).created, True)
            changed = (event.kv for reply in replies for event in reply.events)
            rows = ((row.key, row.value) for row in itertools.chain(found, changed))
            yield (key for key, _ in rows)
        finally:
            requests.put(None)
            replies.cancel()

    def short_session(self, key: str, values: Mapping[str, bytes]) -> bytes | None:
        # Without this option, the channel would reuse the main one's connection.
        options = [("grpc.use_local_subchannel_pool", 1)]
        with grpc.insecure_channel(self._address, options) as channel:
            kv = rpc_pb2_grpc.KVStub(channel)
            (row,) = kv.Range(rpc_pb2.RangeRequest(key=key.encode())).kvs
            for written, value in values.items():
                kv.Put(rpc_pb2.PutRequest(key=written.encode(), value=value))
            return bytes(row.value)

    def get_code(self, key: str) -> str:
        stub = f"rpc_pb2_grpc.KVStub(grpc.insecure_channel({self._address!r}))"
        request = f"rpc_pb2.RangeRequest(key={key.encode()!r})"
        return f"{self.import_code}; print({stub}.Range({request}).kvs[0].value)"

    def cli_get(self, key: str) -> bytes:
        return run(*self._command("get", key))

    def cli_export(self, prefix: str, path: Path) -> None:
        with path.open("wb") as file:
            run(*self._command("get", "--prefix", prefix, "--write-out", "json"), output=file)

    def cli_import(self, path: Path) -> None:
        """etcdctl has no import, so this client loads the file, without starting a process."""
        with path.open(newline="") as file:
            rows = itertools.islice(csv.reader(file), 1, None)
            self.put_many({key: value.encode() for key, value in rows})

    def back_up(self, path: Path) -> None:
        run(*self._command("snapshot", "save", path))

    def restore(self, backup: Path, target: Path) -> None:
        for member in range(MEMBERS):
            run(self._etcdctl, "snapshot", "restore", backup, "--data-dir", target / str(member))

    def _command(self, *words: object) -> tuple[object, ...]:
        timeout = f"--command-timeout={TIMEOUT_SECONDS}s"
        return self._etcdctl, "--endpoints", self._address, timeout, *words

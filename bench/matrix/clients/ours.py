"""shardkv's clients: an embedded store, a shared store, and a connection to a cluster."""

import asyncio
import contextlib
import dataclasses
import http.client
import sys
from abc import abstractmethod
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Final

import grpc

import shardkv
from bench.matrix.clients.base import (
    CHUNK_BYTES,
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
from bench.matrix.dataset import Ticket, User
from bench.matrix.job import Unsupported
from bench.measuring import precise_cpu_seconds
from labrpc.grpc import kv_pb2
from shardkv import aio
from shardkv.datadir.shared_files import NodeInfo

PROGRAM: Final = (sys.executable, "-m", "shardkv")
DIRECTORY: Final = "./store"
HTTP_PORT_DISTANCE: Final = 2


class _Shardkv(StoreClient):
    """What all three kinds of store have in common.

    Args:
        endpoints: The value of the command line's `--endpoints`.
        spare_port: The first port of a block that a restored cluster may be configured with.
    """

    import_code = "import shardkv"

    def __init__(self, endpoints: str, spare_port: int) -> None:
        self._endpoints = endpoints
        self._spare_port = spare_port
        self._kv = self._open()

    @abstractmethod
    def _open(self) -> shardkv.Store: ...

    @abstractmethod
    async def _open_async(self) -> aio.Store: ...

    @abstractmethod
    def _open_code(self) -> str:
        """Return the Python expression that opens the store."""

    def close(self) -> None:
        self._kv.close()

    def put(self, key: str, value: bytes) -> None:
        self._kv.put(key, value)

    def put_with_ttl(self, key: str, value: bytes, seconds: int) -> None:
        self._kv.put(key, value, ttl=seconds)

    def put_many(self, values: Mapping[str, bytes]) -> None:
        self._kv.put_many(values)

    def put_many_with_ttl(self, values: Mapping[str, bytes], seconds: int) -> None:
        self._kv.put_many(values, ttl=seconds)

    def has_expired(self, prefix: str, last_key: str) -> bool:
        return not list(self._kv.list(prefix, limit=1))

    def get(self, key: str) -> bytes | None:
        return self._kv.get(key)

    def get_many(self, keys: Sequence[str]) -> Mapping[str, bytes | None]:
        return self._kv.get_many(keys)

    def scan(self, prefix: str, *, values: bool) -> int:
        return sum(1 for _ in self._kv.list(prefix, values=values))

    def snapshot(self, prefix: str) -> int:
        return len(self._kv.snapshot(prefix=prefix))

    def count(self, prefix: str) -> int:
        return self._kv.count(prefix)

    def add(self, key: str) -> int:
        return self._kv.add(key)

    def swap(self, first: str, second: str) -> None:
        def swap(t: shardkv.Transaction) -> None:
            t[first], t[second] = t[second] or b"", t[first] or b""

        self._kv.transact(swap)

    def count_into(self, prefix: str, key: str, label: bytes) -> None:
        self._kv.transact(lambda t: t.put(key, b"%b%d" % (label, len(t.list(prefix)))))

    def lock_and_release(self, name: str) -> None:
        with self._kv.lock(name):
            pass

    def delete_many(self, keys: Sequence[str]) -> None:
        self._kv.delete_many(keys)

    def delete_prefix(self, prefix: str) -> int:
        return self._kv.delete_prefix(prefix)

    def write_file(self, name: str, content: bytes) -> None:
        with self._kv.files.open(name, "wb") as file:
            for chunk in chunks(content):
                file.write(chunk)

    def read_file(self, name: str) -> Iterator[bytes]:
        with self._kv.files.open(name) as file:
            while chunk := file.read(CHUNK_BYTES):
                yield chunk

    def table(self, name: str) -> Table:
        return _View(self._kv.view(f"{name}/", User))

    def require_record_calls(self) -> None:
        if not hasattr(shardkv.View, "import_file"):
            raise Unsupported

    def queue(self, name: str) -> Queue:
        return _Queue(self._kv.view(f"{{{name}}}/", Ticket))  # One shard, as in the manual.

    @contextlib.contextmanager
    def for_asyncio(self, runner: asyncio.Runner) -> Iterator[AsyncCalls]:
        with self.released():
            kv = runner.run(self._open_async())
            try:
                yield AsyncCalls(kv.put, kv.get)
            finally:
                runner.run(kv.aclose())

    @contextlib.contextmanager
    def watch(self, prefix: str, *, existing: bool = False) -> Iterator[Iterator[bytes]]:
        with self._kv.watch(prefix, existing=existing) as changes:
            yield (change.key for change in changes)

    def short_session(self, key: str, values: Mapping[str, bytes]) -> bytes | None:
        with self._open() as kv:
            return _get_and_put(kv, key, values)

    def get_code(self, key: str) -> str:
        return f"{self.import_code}\nwith {self._open_code()} as kv: print(kv.get({key!r}))"

    def cli_get(self, key: str) -> bytes:
        return self._cli("get", key)

    def cli_export(self, prefix: str, path: Path) -> None:
        self._cli("export", prefix, path, "--format", "jsonl")

    def cli_import(self, path: Path) -> None:
        self._cli("import", path)

    def back_up(self, path: Path) -> None:
        self._cli("backup", path)

    def restore(self, backup: Path, target: Path) -> None:
        run(*PROGRAM, "restore", backup, "--data", target, "--base-port", self._spare_port)

    def _cli(self, *words: object) -> bytes:
        return run(*PROGRAM, *words, "--endpoints", self._endpoints)


class Embedded(_Shardkv):
    """A store in this process. Its directory admits one handle at a time."""

    admits_several_processes = False

    def __init__(self, spare_port: int) -> None:
        super().__init__(DIRECTORY, spare_port)
        self._nodes_cpu_seconds = 0.0

    def _open(self) -> shardkv.Store:
        return shardkv.open(DIRECTORY, timeout=TIMEOUT_SECONDS)

    async def _open_async(self) -> aio.Store:
        return await aio.open(DIRECTORY)

    def _open_code(self) -> str:
        return f"shardkv.open({DIRECTORY!r})"

    def exited_cpu_seconds(self) -> float:
        return super().exited_cpu_seconds() + self._nodes_cpu_seconds

    def short_session(self, key: str, values: Mapping[str, bytes]) -> bytes | None:
        with self.released():
            pass
        return _get_and_put(self._kv, key, values)

    @contextlib.contextmanager
    def released(self) -> Iterator[None]:
        self._kv.close()
        yield
        self._kv = self._open()

    def _cli(self, *words: object) -> bytes:
        """Also wait for the node that the command may start, which is not a child process."""
        printed = super()._cli(*words)
        with contextlib.suppress(OSError):  # No node is running.
            self._nodes_cpu_seconds += precise_cpu_seconds(NodeInfo.read(Path(DIRECTORY)).pid)
        shardkv.wait_until_closed(DIRECTORY)
        return printed


class Shared(_Shardkv):
    def __init__(self, spare_port: int) -> None:
        super().__init__(DIRECTORY, spare_port)

    def _open(self) -> shardkv.Store:
        return shardkv.open(DIRECTORY, shared=True, timeout=TIMEOUT_SECONDS)

    async def _open_async(self) -> aio.Store:
        return await aio.open(DIRECTORY, shared=True)

    def _open_code(self) -> str:
        return f"shardkv.open({DIRECTORY!r}, shared=True)"

    def own_servers(self) -> list[int]:
        return [NodeInfo.read(Path(DIRECTORY)).pid]

    def close(self) -> None:
        super().close()
        shardkv.wait_until_closed(DIRECTORY)


class Cluster(_Shardkv):
    """A connection to a cluster. HTTP and gRPC calls go to the leader of its first group."""

    def __init__(self, endpoints: str, leader_port: int, spare_port: int) -> None:
        super().__init__(endpoints, spare_port)
        self._leader_port = leader_port

    def _open(self) -> shardkv.Store:
        return shardkv.connect(self._endpoints, timeout=TIMEOUT_SECONDS)

    async def _open_async(self) -> aio.Store:
        return await aio.connect(self._endpoints)

    def _open_code(self) -> str:
        return f"shardkv.connect({self._endpoints!r})"

    def network_api(self) -> NetworkApi:
        stub = _GrpcStub(self._leader_port)
        return NetworkApi(self._http_list, stub.put, stub.get, stub.list)

    def _http_list(self, prefix: str) -> int:
        connection = http.client.HTTPConnection(HOST, self._leader_port + HTTP_PORT_DISTANCE)
        with contextlib.closing(connection):
            headers = {"Accept": "application/x-ndjson"}
            connection.request("GET", f"/kv?prefix={prefix}&values=true", headers=headers)
            return connection.getresponse().read().count(b'"key"')


class _GrpcStub:
    """The typed gRPC API, as a program in another language would call it."""

    def __init__(self, port: int) -> None:
        channel = grpc.insecure_channel(f"{HOST}:{port}")
        self._put, self._get, self._list = (
            channel.unary_unary(
                f"/shardkv.v1.Kv/{method}",
                getattr(kv_pb2, f"{method}Request").SerializeToString,
                getattr(kv_pb2, f"{method}Reply").FromString,
            )
            for method in ("Put", "Get", "List")
        )

    def put(self, key: str, value: bytes) -> None:
        self._put(kv_pb2.PutRequest(key=key.encode(), value=value))

    def get(self, key: str) -> bytes:
        value: bytes = self._get(kv_pb2.GetRequest(key=key.encode())).value
        return value

    def list(self, prefix: str) -> int:
        request, count = kv_pb2.ListRequest(prefix=prefix.encode(), values=True), 0
        while True:
            page = self._list(request)
            count += len([(row.key, row.value) for row in page.rows])
            if not page.next_page_token:
                return count
            request.page_token = page.next_page_token


class _View(Table):
    def __init__(self, view: shardkv.View[User]) -> None:
        self._view = view

    def create_index(self, field: str, *, unique: bool = False) -> None:
        self._view.create_index(field, unique=unique)

    def put_many(self, users: Mapping[str, User]) -> None:
        self._view.put_many(users)

    def import_file(self, path: Path) -> None:
        self._view.import_file(path)

    def deactivate_all(self) -> int:
        return self._view.migrate(lambda stored: User(**stored | {"active": False}))

    def put(self, key: str, user: User) -> None:
        self._view[key] = user

    def rename(self, key: str, name: str) -> None:
        user, version = self._view.get_row(key)
        assert user is not None, "the record exists"
        self._view.put(key, dataclasses.replace(user, name=name), if_version=version)

    def get(self, key: str) -> User:
        return self._view[key]

    def delete(self, key: str) -> None:
        del self._view[key]

    def query(self, field: str, value: str | int) -> list[User]:
        return [user for _, user in self._view.where(**{field: value})]

    def query_any(self, field: str, values: Sequence[str]) -> list[User]:
        return [user for _, user in self._view.where(**{f"{field}__in": values})]

    def delete_where(self, field: str, value: int) -> int:
        return self._view.where(**{field: value}).delete()

    def count(self, field: str, value: str | int) -> int:
        query = self._view.where(**{field: value})
        count = getattr(query, "count", None)  # A baseline may lack it.
        return len(list(query.keys())) if count is None else int(count())

    def scan(self) -> int:
        return sum(1 for _ in self._view.items())


class _Queue(Queue):
    def __init__(self, view: shardkv.View[Ticket]) -> None:
        self._view = view

    def create(self, tickets: Mapping[str, Ticket]) -> None:
        self._view.create_index("visible_at")
        self._view.put_many(tickets)

    def claim(self, now: float, until: float) -> tuple[str, Ticket] | None:
        claimed = self._view.where(visible_at__lte=now).claim(
            lambda ticket: Ticket(ticket.number, until, ticket.attempts + 1)
        )
        return claimed[0] if claimed else None

    def finish(self, key: str) -> None:
        del self._view[key]

    def size(self) -> int:
        return len(self._view)


def _get_and_put(kv: shardkv.Store, key: str, values: Mapping[str, bytes]) -> bytes | None:
    found = kv.get(key)
    for row in values.items():
        kv.put(*row)
    return found

"""Every stream and paged result of the product, each with a consumer that reads it to its end.

A consumer returns what it would take for the complete result, or raises the error that it was told
of. It never checks the result itself, so a stream that ends silently shows up as a short result.
"""

import asyncio
import inspect
import io
import json
import re
from collections.abc import AsyncIterator, Callable
from contextlib import aclosing, redirect_stdout
from functools import partial
from types import SimpleNamespace
from typing import Any, NamedTuple

import pytest

from labrpc.grpc import kv_pb2 as pb
from shardkv import filesystem, sync
from shardkv.cli import files as cli_files
from shardkv.cli import query as cli_query
from shardkv.cli.main import _invoke
from shardkv.client import blocking, listing, range_delete, scan, watches
from shardkv.cluster.backup import service as backup_service
from shardkv.cluster.backup.create import BackupCreator
from shardkv.errors import PermissionDenied
from shardkv.frontend import writes
from shardkv.group.server import listing as served_listing
from shardkv.group.server import size_scan
from shardkv.grpc_api import files as grpc_files
from shardkv.grpc_api import service as grpc_kv
from shardkv.http import files as http_files
from shardkv.http import key_watches
from shardkv.http import listing as http_listing
from shardkv.http.message import Headers, Peer, Request
from shardkv.node.hinted_handoff.writes import sibling_key
from shardkv.protocol.hinted_handoff import ID_BYTES
from shardkv.recipes import file_writer
from shardkv.store import blocking_lists
from shardkv.util.rate_limit import RateLimit
from tests.support import redis_cluster
from tests.support.http import RecordingConnection
from tests.support.redis_keys import use_tiny_segments
from tests.support.stream_cuts import OUTAGE_SECONDS, TABLE, USER, Trial, World, running_gateway
from tests.support.users import bearer

KEYS = [f"key/{number}" for number in range(8)]
SIBLINGS = [sibling_key(key.encode(), b"s" * ID_BYTES).decode() for key in KEYS]
RECORDS = [f"record/{number}" for number in range(4)]
FILES = ["file/a", "file/b", "file/sub/c"]
CHUNK_BYTES = 16 * 1024
CONTENT = "".join(letter * CHUNK_BYTES for letter in "abc")
FIELDS = [f"field{number}" for number in range(16)]
CHANGED = "the change after the listing"


def use_small_pages(patch: pytest.MonkeyPatch) -> None:
    """Shrink every page, batch and chunk, so that a few keys take several steps."""
    use_tiny_segments(patch)
    for module, name, value in (
        (listing, "PAGE_ROWS_MAX", 2),
        (blocking_lists, "LIST_ROWS_MAX", 2),
        (scan, "PAGE_ROWS_MAX", 2),
        (scan, "LIST_ROWS_MAX", 2),
        (blocking, "ROWS_PER_FETCH", 3),
        (served_listing, "COUNT_KEYS_MAX", 2),
        (size_scan, "STEP_ROWS_MAX", 2),
        (range_delete, "FIRST_STEP_KEYS", 1),
        (range_delete, "STEP_KEYS", 2),
        (writes, "REPORT_SECONDS", 0.005),
        (watches, "READS_MAX", 1),
        (watches, "PAGE_SECONDS", 1.0),
        (key_watches, "CHANGE_BATCH_SIZE", 3),
        (grpc_kv, "CHANGES_PER_REPLY", 3),
        (http_listing, "_PIECE_BYTES", 64),
        (file_writer, "CHUNK_BYTES", CHUNK_BYTES),
        (file_writer, "INLINE_BYTES_MAX", 100),
        (http_files, "PIECE_BYTES", CHUNK_BYTES),
        (grpc_files, "PIECE_BYTES", CHUNK_BYTES),
        (cli_files, "CONCURRENCY", 1),
        (cli_query, "PAGE_ROWS_MAX", 2),
        (backup_service, "CHUNK_BYTES_MAX", 2 * CHUNK_BYTES),
    ):
        patch.setattr(module, name, value)


async def fill(world: World) -> None:
    await world.admin.put_many(dict.fromkeys([*KEYS, *SIBLINGS, "mixed/plain"], "1"))
    await world.admin.put_many(dict.fromkeys(RECORDS, '{"n":1}'))
    await world.admin.view("record/").create_index("n")
    await world.admin.put("mixed/expiring", "1", ttl=1e6)
    for name in (*FILES, "mixed/file"):
        async with world.admin.files.open(name, "wb") as out:
            await out.write(CONTENT.encode())
    async with running_gateway(world.admin) as gateway:
        client = redis_cluster.Client(gateway)
        pairs = [word for field in FIELDS for word in (field, "1")]
        assert await client.ask(["HSET", "mixed/hash", *pairs]) == len(FIELDS)
        assert await client.ask(["RPUSH", "list", *FIELDS]) == len(FIELDS)


class Reported(Exception):
    """An interface without exceptions told its consumer that the stream has failed."""


class Stream(NamedTuple):
    """A row of the table.

    Attributes:
        name: The interface, the entry point as that interface names it, and any variant.
        consume: A function or coroutine function of a trial, which returns a list.
        includes: Items that the complete result must have.
    """

    name: str
    consume: Callable[[Trial], Any]
    includes: list[Any]

    def read(self, trial: Trial) -> list[Any]:
        if inspect.iscoroutinefunction(self.consume):
            return trial.world.run(self.consume(trial))
        return self.consume(trial)


STREAMS: dict[str, Stream] = {}


def stream(name: str, includes: list[Any], **arguments: Any) -> Callable[[Any], Any]:
    def register(consume: Any) -> Any:
        STREAMS[name] = Stream(name, partial(consume, **arguments), includes)
        return consume

    return register


async def stepped(trial: Trial, items: AsyncIterator[Any]) -> AsyncIterator[Any]:
    async for item in items:
        await trial.step()
        yield item


async def change_a_key(trial: Trial) -> bytes:
    """Write one of `KEYS`, and return its new value."""
    value = b"%d" % (trial.number + 2)
    await trial.world.admin.put(KEYS[0], value)
    return value


async def doomed_prefix(trial: Trial) -> str:
    """Write keys for one delete, and return their prefix."""
    prefix = f"doomed/{trial.number}/"
    await trial.world.admin.put_many({prefix + key: "1" for key in KEYS})
    return prefix


async def deletion_result(trial: Trial, prefix: str, deleted: int) -> list[str]:
    return [f"{deleted} deleted", f"{await trial.world.admin.count(prefix)} left"]


DELETED = [f"{len(KEYS)} deleted", "0 left"]


def exported_keys(text: str) -> list[str]:
    lines = [json.loads(line) for line in text.splitlines()]
    return [line.get("key") or line.get("file") or next(iter(line)) for line in lines]


def expect_no_files(trial: Trial) -> None:
    assert [path for path in trial.directory.rglob("*") if path.is_file()] == []


# The asyncio client


@stream("aio list", KEYS, rows=lambda kv: kv.list("key/"))
@stream("aio list, in reverse", KEYS, rows=lambda kv: kv.list("key/", reverse=True))
@stream("aio files.list", FILES, rows=lambda kv: kv.files.list("file/"))
async def _(trial, rows):
    return [row.key.decode() async for row in stepped(trial, rows(trial.kv))]


@stream("aio view", [key.removeprefix("key/") for key in KEYS])
async def _(trial):
    return [key async for key, _ in stepped(trial, trial.kv.view("key/").items())]


@stream("aio list_page", KEYS)
async def _(trial):
    keys, token = [], None
    while True:
        rows, token = await trial.kv.list_page("key/", token=token)
        keys += [row.key.decode() for row in rows]
        if token is None:
            return keys


@stream("aio count", [len(KEYS)])
async def _(trial):
    return [await trial.kv.count("key/")]


@stream("aio usage", [len(KEYS)])
async def _(trial):
    return [(await trial.kv.usage("key/")).keys]


@stream("aio get_many", KEYS)
async def _(trial):
    return [key for key, value in (await trial.kv.get_many(KEYS)).items() if value]


@stream("aio snapshot", KEYS)
async def _(trial):
    return [key.decode() for key in await trial.kv.snapshot(prefix=b"key/")]


@stream("aio transact, with a listing", KEYS)
async def _(trial):
    return [row.key.decode() for row in await trial.kv.transact(lambda t: t.list("key/"))]


@stream("aio with_copies", KEYS)
async def _(trial):
    return [key.decode() for key in await trial.kv.with_copies("key/")]


@stream("aio delete_prefix", DELETED, delete=lambda kv, start: kv.delete_prefix(start))
@stream("aio delete_range", DELETED, delete=lambda kv, start: kv.delete_range(start, start + "~"))
async def _(trial, delete):
    prefix = await doomed_prefix(trial)
    return await deletion_result(trial, prefix, await delete(trial.kv, prefix))


@stream("aio files.open", [CONTENT])
async def _(trial):
    async with trial.kv.files.open(FILES[0]) as file:
        content = b""
        while piece := await file.read(CHUNK_BYTES):
            content += piece
            await trial.step()
    return [content.decode()]


@stream("aio files.open, with a retry", [CONTENT])
async def _(trial):
    async with trial.kv.files.open(FILES[0]) as file:
        file.ahead_max = 0
        try:
            return [(await file.read()).decode()]
        except PermissionDenied:
            trial.set_users(TABLE, now=0)
            return [(await file.read()).decode()]


@stream("aio export_file", [*KEYS, *SIBLINGS])
async def _(trial):
    path = trial.directory / "keys.jsonl"
    try:
        await trial.kv.export_file(path, b"key/")
    except Exception:
        expect_no_files(trial)
        raise
    return exported_keys(path.read_text())


@stream("aio watch", [*KEYS, CHANGED])
async def _(trial):
    keys, awaited = set(), None
    async with trial.kv.watch("key/", existing=True) as watch:
        async for change in stepped(trial, watch):
            keys.add(change.key.decode())
            if change.value == awaited:
                return [*sorted(keys), CHANGED]
            if awaited is None and len(keys) == len(KEYS):
                awaited = await change_a_key(trial)
        if trial.is_closed:  # Only the program's own `close` may end the loop.
            await watch.next(0)
    return sorted(keys)


@stream("aio cache", [CHANGED])
async def _(trial):
    """A cache whose watch has ended must not serve its old values until they expire."""
    async with trial.kv.cache("key/", max_age=1e6) as cache:
        await cache.get(KEYS[0])
        await trial.step()
        awaited = await change_a_key(trial)
        while await cache.get(KEYS[0]) != awaited:  # noqa: ASYNC110 - virtual time
            await asyncio.sleep(0.1)
    return [CHANGED]


# The blocking client and fsspec


def blocking_store() -> sync.Store:
    return sync.Store(lambda: None)


@stream("sync list", KEYS, rows=lambda kv: kv.list("key/"))
@stream("sync files.list", FILES, rows=lambda kv: kv.files.list("file/"))
def _(trial, rows):
    return [row.key.decode() for row in rows(blocking_store())]


@stream("sync snapshot", KEYS)
def _(trial):
    return [key.decode() for key in blocking_store().snapshot(prefix=b"key/")]


@stream("sync view", [key.removeprefix("key/") for key in KEYS])
def _(trial):
    return [key for key, _ in blocking_store().view("key/").items()]


@stream("sync files.open", [CONTENT])
def _(trial):
    with blocking_store().files.open(FILES[0]) as file:
        return [b"".join(iter(partial(file.read, CHUNK_BYTES), b"")).decode()]


@stream("sync files.open, with a retry", [CONTENT])
def _(trial):
    with blocking_store().files.open(FILES[0]) as file:
        first = file.read(10)
        try:
            return [(first + file.read()).decode()]
        except PermissionDenied:
            trial.world.loop.call_soon(trial.set_users, TABLE, 0)
            return [(first + file.read()).decode()]


@stream("sync watch", [*KEYS, CHANGED])
def _(trial):
    keys, awaited = set(), None
    with blocking_store().watch("key/", existing=True) as watch:
        for change in watch:
            keys.add(change.key.decode())
            if change.value == awaited:
                return [*sorted(keys), CHANGED]
            if awaited is None and len(keys) == len(KEYS):
                awaited = trial.world.run(change_a_key(trial))
        if trial.is_closed:
            watch.next(0)
    return sorted(keys)


@stream("fsspec ls", [*FILES[:2], "file/sub"], call=lambda fs: fs.ls("file", detail=False))
@stream("fsspec find", FILES, call=lambda fs: fs.find("file"))
@stream("fsspec glob", FILES, call=lambda fs: fs.glob("file/**"))
@stream("fsspec isfile", [True], call=lambda fs: [fs.isfile(FILES[0])])
@stream("fsspec isdir", [True], call=lambda fs: [fs.isdir("file")])
@stream("fsspec cat", [CONTENT], call=lambda fs: [fs.cat(FILES[0]).decode()])
@stream("fsspec open", [CONTENT], call=lambda fs: [fs.read_text(FILES[0])])
def _(trial, call):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(filesystem, "_stores", {})
        return call(filesystem.ShardKVFileSystem("n1:7400", skip_instance_cache=True))


@stream("fsspec get", [CONTENT])
def _(trial):
    path = trial.directory / "copy"
    try:
        STREAMS["fsspec cat"].consume(trial, call=lambda fs: fs.get(FILES[0], str(path)))
    except Exception:
        expect_no_files(trial)
        raise
    return [path.read_text()]


# The command line


def cli(*words: Any) -> str:
    """Run a command and return its standard output."""
    with redirect_stdout(io.TextIOWrapper(io.BytesIO(), write_through=True)) as out:
        outcome = _invoke([*map(str, words), "--endpoints", "n1:7400"])
    if outcome.status:
        raise Reported(outcome)
    return out.buffer.getvalue().decode()


@stream("cli list", KEYS, words="list key/")
@stream("cli list, with siblings", [*KEYS, *SIBLINGS], words="list key/ --all")
@stream("cli query", RECORDS, words="query record/ --where n=1")
@stream("cli count", [str(len(KEYS))], words="count key/")
@stream("cli files, ls", FILES, words="files ls file/")
@stream("cli watch", KEYS, words=f"watch key/ --existing --limit {len(KEYS)}")
def _(trial, words):
    return sorted(cli(*words.split()).split())


@stream("cli du", [len(KEYS)])
def _(trial):
    return [json.loads(cli("du", "key/", "--json"))["keys"]]


@stream("cli delete", DELETED)
def _(trial):
    prefix = trial.world.run(doomed_prefix(trial))
    report = json.loads(cli("delete", "--prefix", prefix, "--json"))
    return trial.world.run(deletion_result(trial, prefix, report["deleted"]))


@stream("cli export", [*KEYS, *SIBLINGS, "end"], prefix="key/")
@stream(
    "cli export, of every kind", ["mixed/file", "mixed/hash", "mixed/expiring"], prefix="mixed/"
)
def _(trial, prefix):
    try:
        cli("export", prefix, trial.directory / "export", "--keep-ttl")
    except Reported:
        expect_no_files(trial)
        raise
    return exported_keys((trial.directory / "export" / "keys.jsonl").read_text())


@stream("cli files, get", [CONTENT])
def _(trial):
    def contents():
        return [path.read_text() for path in trial.directory.rglob("*") if path.is_file()]

    try:
        cli("files", "get", "file/", trial.directory)
    except Reported:
        assert set(contents()) <= {CONTENT}
        raise
    return contents()


@stream("cli backup", [*KEYS, *FILES])
async def _(trial):
    """Read the row streams as the command does, without its files and real connections."""
    chunks, complete = {}, []
    sink = SimpleNamespace(
        begin=lambda gid: chunks.update({gid: []}),
        add=lambda gid, chunk: chunks[gid].append(chunk),
        end=lambda gid: complete.extend(chunks[gid]),
    )
    creator = BackupCreator(trial.transport, trial.controller, RateLimit(1e9), lambda _: None)
    await creator.read_cut(sink, settle_seconds=5)
    rows = b"".join(complete)
    return [key for key in (*KEYS, *FILES) if key.encode() in rows]


# HTTP


class _SteppedConnection(RecordingConnection):
    def __init__(self, trial: Trial) -> None:
        super().__init__(Peer(("127.0.0.1", 50000), ("127.0.0.1", 7402), address="127.0.0.1"))
        self._trial = trial
        self.pieces: asyncio.Queue[bytes | None] = asyncio.Queue()
        self.has_ended = False

    def respond(self, request, status, headers, body):
        super().respond(request, status, headers, body)
        self.pieces.put_nowait(body)
        self.has_ended = True

    async def write_stream(self, request, piece):
        self.pieces.put_nowait(piece)
        await self._trial.step()

    def end_stream(self, request):
        self.has_ended = True


async def http(trial: Trial, line: str, **headers: str) -> AsyncIterator[bytes]:
    """Yield the pieces of a response's body. An error status or an aborted body is raised."""
    front, connection = await trial.node(), _SteppedConnection(trial)
    method, path, query = re.split("[ ?]", line + "?")[:3]
    named = {"host": "127.0.0.1:7402", **bearer(USER), **headers}
    lines = Headers([(name.replace("_", "-").encode(), v.encode()) for name, v in named.items()])
    request = Request(connection, method, path.encode(), query.encode(), lines)
    request.feed_end()
    serving = asyncio.create_task(front.front.app(request))
    serving.add_done_callback(lambda _: connection.pieces.put_nowait(None))
    try:
        while (piece := await connection.pieces.get()) is not None:
            if connection.answer.status == 304:
                raise Reported("the long poll timed out, so its client must repeat it")
            if connection.answer.status != 200:
                report_problem(json.loads(piece))
            yield piece
    finally:
        request.close()
        await serving
    if not connection.has_ended:
        raise Reported("the body was aborted")


def report_problem(problem: dict[str, Any]) -> None:
    assert problem["status"] in (401, 403, 503, 504), problem  # The caller can act on these.
    raise Reported(problem)


async def http_body(trial: Trial, line: str, **headers: str) -> bytes:
    return b"".join([piece async for piece in http(trial, line, **headers)])


async def http_lines(trial: Trial, line: str) -> list[Any]:
    body = await http_body(trial, line, accept="application/x-ndjson")
    lines = [json.loads(each) for each in body.splitlines()]
    if "problem" in lines[-1]:
        report_problem(lines[-1]["problem"])
    return lines


async def http_events(trial: Trial, line: str) -> AsyncIterator[tuple[str, Any]]:
    async with aclosing(http(trial, line)) as pieces:
        async for piece in pieces:
            for kind, data in re.findall(r"event: (\w+)\n(?:id: .*\n)?data: (.*)", piece.decode()):
                if kind == "problem":
                    report_problem(json.loads(data))
                yield kind, json.loads(data)


async def mirror(trial: Trial, events: Any) -> list[str]:
    """Follow a watch like a mirror, which drops the keys that it has not seen before `ready`."""
    keys, awaited = set(), None
    async with aclosing(events):
        async for key, value in events:
            if key is None:
                assert sorted(keys) == KEYS, "ready was sent after a partial listing"
                awaited = await change_a_key(trial)
            elif value == awaited:
                return [*sorted(keys), CHANGED]
            else:
                keys.add(key)
    return sorted(keys)


@stream("http GET /watch", [*KEYS, CHANGED])
async def _(trial):
    async def changes():
        async with aclosing(http_events(trial, "GET /watch?prefix=key/&existing=true")) as events:
            async for _, data in events:
                yield data.get("key"), data.get("value", "").encode()

    return await mirror(trial, changes())


@stream("http GET /kv/{key}, as a long poll", [CHANGED])
async def _(trial):
    _, version = await trial.world.admin.get_row(KEYS[0])
    line = f"GET /kv/{KEYS[0]}?wait=20"
    poll = asyncio.create_task(http_body(trial, line, if_none_match=f'"{version}"'))
    await asyncio.wait([poll], timeout=0.1)
    await trial.step()
    awaited = await change_a_key(trial)
    return [CHANGED] if json.loads(await poll)["value"].encode() == awaited else []


@stream("http GET /events", ["two snapshots"])
async def _(trial):
    snapshots = 0
    async with aclosing(http_events(trial, "GET /events")) as events:
        async for kind, _ in events:
            snapshots += kind == "cluster"
            if snapshots == 2:
                return ["two snapshots"]
    return []


@stream("http GET /kv", KEYS)
async def _(trial):
    return [line.get("key", "end") for line in await http_lines(trial, "GET /kv?prefix=key/")]


@stream("http GET /kv, in pages", KEYS, path="/kv?prefix=key/", field="keys")
@stream("http GET /query", RECORDS, path="/query?prefix=record/&order=n&limit=2", field="records")
async def _(trial, path, field):
    keys, more = [], ""
    while True:
        page = json.loads(await http_body(trial, f"GET {path}{more}"))
        keys += [row["key"] for row in page[field]]
        if page["token"] is None:
            return keys
        more = f"&token={page['token']}"


@stream("http GET /count", [len(KEYS)], path="/count?prefix=key/", field="count")
@stream("http GET /query/count", [4], path="/query/count?prefix=record/&where=n=1", field="count")
@stream("http GET /usage", [len(KEYS)], path="/usage?prefix=key/", field="keys")
@stream("http GET /copies", [len(SIBLINGS)], path="/copies?prefix=key/", field="count")
async def _(trial, path, field):
    return [json.loads(await http_body(trial, f"GET {path}"))[field]]


@stream("http GET /files", FILES)
async def _(trial):
    page = json.loads(await http_body(trial, "GET /files?prefix=file/"))
    return [file["key"] for file in page["files"]]


@stream("http GET /files/{key}", [CONTENT])
async def _(trial):
    return [(await http_body(trial, f"GET /files/{FILES[0]}")).decode()]


@stream("http DELETE /kv", DELETED)
async def _(trial):
    prefix = await doomed_prefix(trial)
    lines = await http_lines(trial, f"DELETE /kv?prefix={prefix}")
    return await deletion_result(trial, prefix, lines[-1]["deleted"])


# Typed gRPC, where a handler that returns ends its call with the status OK


async def grpc(trial: Trial, method: str, request: Any) -> AsyncIterator[Any]:
    front = await trial.node()
    token = bearer(USER)["authorization"].encode()
    caller = SimpleNamespace(authorization=(token,), address="127.0.0.1", names=())
    authenticator = grpc_kv.TypedAuthenticator(lambda: front.clerk, front.details, front.logins)
    service = await authenticator.authorize(method, caller)
    handler = getattr(service, re.sub(r"(?<=.)([A-Z])", r"_\1", method).lower())
    if not inspect.isasyncgenfunction(handler):
        yield await handler(request, 10)
        return
    async with aclosing(handler(request)) as replies:
        async for reply in replies:
            yield reply
            await trial.step()


@stream("grpc Watch", [*KEYS, CHANGED])
async def _(trial):
    async def changes():
        request = pb.WatchRequest(prefix=b"key/", existing=True)
        async with aclosing(grpc(trial, "Watch", request)) as replies:
            async for reply in replies:
                for change in reply.changes:
                    yield change.key.decode(), change.value
                if reply.ready:
                    yield None, None

    return await mirror(trial, changes())


@stream("grpc List", KEYS, method="List")
@stream("grpc ListRange", KEYS, method="ListRange")
async def _(trial, method):
    keys, token = [], ""
    while True:
        request = getattr(pb, f"{method}Request")(prefix=b"key/", page_token=token)
        (page,) = [reply async for reply in grpc(trial, method, request)]
        keys += [row.key.decode() for row in page.rows]
        if not (token := page.next_page_token):
            return keys


@stream("grpc Count", [len(KEYS)])
async def _(trial):
    return [reply.count async for reply in grpc(trial, "Count", pb.CountRequest(prefix=b"key/"))]


@stream("grpc GetFile", [CONTENT])
async def _(trial):
    replies = grpc(trial, "GetFile", pb.GetFileRequest(key=FILES[0].encode()))
    return [b"".join([reply.data async for reply in replies]).decode()]


@stream("grpc DeleteRange", DELETED)
async def _(trial):
    prefix = await doomed_prefix(trial)
    request = pb.DeleteRangeRequest(prefix=prefix.encode())
    replies = [reply async for reply in grpc(trial, "DeleteRange", request)]
    return await deletion_result(trial, prefix, replies[-1].deleted)


# Redis


async def redis_reply(client: redis_cluster.Client, *commands: str) -> Any:
    """Send any commands and return the next reply, for which the gateway may wait out an outage."""
    try:
        if commands:
            client.send(*commands)
        found = await client.next(2 * OUTAGE_SECONDS)
    except ConnectionError as error:
        raise Reported(error) from None
    if isinstance(found, redis_cluster.Error):
        raise Reported(found)
    return found


@stream("redis KEYS", KEYS, command="KEYS key/*")
@stream("redis HGETALL", FIELDS, command="HGETALL mixed/hash")
@stream("redis LRANGE", FIELDS, command="LRANGE list 0 -1")
async def _(trial, command):
    return await redis_reply(redis_cluster.Client(await trial.gateway()), command)


@stream("redis SCAN", KEYS, command="SCAN {} MATCH key/*")
@stream("redis HSCAN", FIELDS, command="HSCAN mixed/hash {} COUNT 2")
async def _(trial, command):
    client, found, cursor = redis_cluster.Client(await trial.gateway()), [], "0"
    while True:
        cursor, page = await redis_reply(client, command.format(cursor))
        found += page
        if cursor == "0":
            return found


@stream("redis SUBSCRIBE", ["first", "second"])
async def _(trial):
    """A subscription that no longer receives messages must lose its connection."""
    client, channel = redis_cluster.Client(await trial.gateway()), f"channel{trial.number}"
    await redis_reply(client, f"SUBSCRIBE {channel}")
    received = []
    async with running_gateway(trial.world.admin) as gateway:
        for text in ("first", "second"):
            await trial.step()
            await redis_cluster.Client(gateway).ask(["PUBLISH", channel, text])
            received.append((await redis_reply(client))[-1])
    return received

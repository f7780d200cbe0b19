"""Tests for tracing a write across three in-process nodes with real gRPC, LevelDB and the SDK."""

import asyncio
import subprocess
import sys
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from pathlib import Path
from random import Random
from typing import Any

import pytest
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter
from opentelemetry.sdk.trace.sampling import ALWAYS_OFF, ALWAYS_ON, ParentBased
from opentelemetry.trace import StatusCode

from labrpc.grpc.transport import GrpcTransport
from labrpc.transport import Address
from raft.core.messages import AppendEntries, AppendReply
from raft.disk.records import NodeIdentity
from raft.errors import BadMessage
from raft.host.envelope import Envelope
from raft.host.frames import FrameCodec
from raft.host.tracing import TRACES_MAX
from raft.types import Entry, EntryId, EntryKind, GroupId, GroupUuid, Index, NodeId, ReplicaId, Term
from shardctrler.client import ControllerClient
from shardkv import aio
from shardkv.cluster.admin.bootstrap import GroupSpec
from shardkv.cluster.admin.configuration import join_initial_groups
from shardkv.cluster.admin.operator import Operator
from shardkv.datadir import node_directory
from shardkv.http.message import Peer
from shardkv.http.problems import not_ready
from shardkv.node.tracing import ENTRIES_MAX, GroupTracer, Tracing, context_of
from shardkv.process.node import Node
from shardkv.settings.sources import Settings
from shardkv.settings.table import NodeConfig
from tests.support.http import answer_to, app_with
from tests.support.processes import free_base_port

SECONDS = 60.0
CLUSTER = bytes(range(16))
NAMES = ("n1", "n2", "n3")
SECRET = b"canary-of-a-users-bytes"


class Recorder:
    """The tracer provider of one process, and its finished spans."""

    def __init__(self, name: str, *, on: bool = True) -> None:
        self.exporter = InMemorySpanExporter()
        self.provider = TracerProvider(
            sampler=ParentBased(ALWAYS_ON if on else ALWAYS_OFF),
            resource=Resource.create({"service.instance.id": name}),
        )
        self.provider.add_span_processor(SimpleSpanProcessor(self.exporter))

    def spans(self) -> tuple[ReadableSpan, ...]:
        return self.exporter.get_finished_spans()


def _must_not_run(why: Exception) -> None:
    raise why


@asynccontextmanager
async def three_nodes(directory: Path, recorder: Recorder) -> AsyncIterator[list[str]]:
    """Run three nodes of one group that record their spans, and yield their client addresses."""
    base = free_base_port(len(NAMES))
    nodes, addresses = [], {}
    for number, name in enumerate(NAMES):
        port = base + 10 * number
        addresses[name] = f"127.0.0.1:{port}"
        config = NodeConfig(
            node=name, client=addresses[name], peer=f"127.0.0.1:{port + 1}", http="off",
            seeds=(f"127.0.0.1:{base}",),
        )  # fmt: skip
        identity = NodeIdentity(CLUSTER, NodeId(name))
        nodes.append(
            Node(
                directory / name,
                Settings(config, {"shards": "default"}, ()),
                identity,
                _must_not_run,
            )
        )
        nodes[-1]._tracing = Tracing(recorder.provider, name)  # instead of an OTLP exporter
    transport = GrpcTransport(CLUSTER, "test")
    client = ControllerClient(transport, [Address(a) for a in addresses.values()], Random(1))
    try:
        await asyncio.gather(*(node.start() for node in nodes))
        deadline = asyncio.get_running_loop().time() + SECONDS
        operator = Operator(transport, addresses)
        initial_groups = [GroupSpec(1, NAMES)]
        await operator.bootstrap_groups(
            [GroupSpec(0, NAMES[:1]), *initial_groups], deadline=deadline
        )
        await join_initial_groups(client, operator, initial_groups, deadline=deadline)
        yield list(addresses.values())
    finally:
        await client.close()
        await transport.close()
        await asyncio.gather(*(node.stop(hand_over=False) for node in nodes))


def on_three_nodes(
    directory: Path, scenario: Callable[[list[str], Recorder], Awaitable[None]]
) -> None:
    for name in NAMES:
        node_directory.create(directory / name, cluster=CLUSTER, settings={"node": name})

    async def main() -> None:
        recorder = Recorder("nodes", on=False)  # a node traces only what a client samples
        async with three_nodes(directory, recorder) as endpoints:
            await scenario(endpoints, recorder)

    asyncio.run(main())


async def until(condition: Callable[[], bool]) -> None:
    async with asyncio.timeout(SECONDS):
        while not condition():  # noqa: ASYNC110 - no event signals a slow follower's reply
            await asyncio.sleep(0.02)


def test_traces_of_writes_across_clerk_leader_and_followers(tmp_path: Path) -> None:
    """One cluster runs unsampled requests, then one traced write, then many concurrent ones."""

    async def scenario(endpoints: list[str], recorder: Recorder) -> None:
        for part in (what_no_clerk_samples, one_write, concurrent_writes):
            await part(endpoints, recorder)
            recorder.exporter.clear()

    on_three_nodes(tmp_path, scenario)


async def one_write(endpoints: list[str], recorder: Recorder) -> None:
    """Check that the span tree follows the path of the write, in order."""
    clerk = Recorder("clerk")
    async with aio.connect(endpoints, tracer_provider=clerk.provider) as kv:
        await kv.put("before", b"v")  # opens the session
        await until(lambda: everywhere(recorder))
        recorder.exporter.clear()
        clerk.exporter.clear()
        await kv.put(b"key-" + SECRET, SECRET)
        await until(lambda: everywhere(recorder))

    (root,) = clerk.spans()
    assert (root.name, root.parent) == ("clerk.put", None)
    spans = recorder.spans()
    assert root.context is not None
    trace = root.context.trace_id
    assert {span.context.trace_id for span in spans if span.context} == {trace}
    tree = sorted((path(span, (root, *spans)), on(span)) for span in spans)
    (leader,) = {on(span) for span in spans if span.name == "node.write"}
    followers = [name for name in NAMES if name != leader]
    write = "clerk.put/node.write"
    appended = f"{write}/raft.replicate/raft.append"
    assert tree == sorted(
        [
            (write, leader),
            (f"{write}/raft.propose", leader),
            (f"{write}/raft.commit", leader),
            (f"{write}/raft.fsync", leader),
            (f"{write}/raft.apply", leader),
            *[(f"{write}/raft.replicate", leader)] * 2,
            *[(appended, follower) for follower in followers],
            *[(f"{appended}/raft.fsync", follower) for follower in followers],
            *[(f"{appended}/raft.apply", follower) for follower in followers],
        ]
    )
    times = {path(span, (root, *spans)): span for span in spans if on(span) == leader}
    assert begun(times[f"{write}/raft.propose"]) <= begun(times[f"{write}/raft.commit"])
    assert ended(times[f"{write}/raft.commit"]) <= begun(times[f"{write}/raft.apply"])
    assert ended(times[f"{write}/raft.apply"]) <= ended(times[write])
    indexes = {span.attributes["shardkv.index"] for span in spans if "raft." in span.name
               and span.attributes is not None}  # fmt: skip
    assert len(indexes) == 1, "all spans refer to the same log entry"
    shown = "".join(span.to_json() for span in (root, *spans))
    assert SECRET.decode() not in shown, "spans must not contain user data"


async def what_no_clerk_samples(endpoints: list[str], recorder: Recorder) -> None:
    """Check that unsampled requests produce no spans."""
    clerk = Recorder("clerk", on=False)
    async with aio.connect(endpoints, tracer_provider=clerk.provider) as kv:
        await asyncio.gather(*(kv.put(f"k{n}", b"v") for n in range(50)))
        assert await kv.get("k1") == b"v"
    async with aio.connect(endpoints) as plain:
        await plain.put("k", b"v")
    assert (clerk.spans(), recorder.spans()) == ((), ())


async def concurrent_writes(endpoints: list[str], recorder: Recorder) -> None:
    """Check that writes that share a log entry keep separate traces. At most 16 per frame are
    traced."""
    clerk = Recorder("clerk")
    async with aio.connect(endpoints, tracer_provider=clerk.provider) as kv:
        await asyncio.gather(*(kv.put(f"k{n}", b"v") for n in range(50)))
        await asyncio.gather(*(kv.get(f"k{n}") for n in range(3)))
    roots = [span.context.trace_id for span in clerk.spans() if span.context]
    assert len(roots) == len(set(roots)) == 53
    assert {span.context.trace_id for span in recorder.spans() if span.context} <= set(roots)
    assert count(recorder, "raft.commit") >= TRACES_MAX
    assert count(recorder, "raft.commit") == count(recorder, "raft.propose")
    assert count(recorder, "node.read") >= 1


def count(recorder: Recorder, name: str) -> int:
    return sum(span.name == name for span in recorder.spans())


def everywhere(recorder: Recorder) -> bool:
    """Return whether all replicas have acknowledged and applied the traced write."""
    return (count(recorder, "raft.replicate"), count(recorder, "raft.apply")) == (2, 3)


def on(span: ReadableSpan) -> str:
    assert span.attributes is not None
    return str(span.attributes["shardkv.node"])


def begun(span: ReadableSpan) -> int:
    assert span.start_time is not None
    return span.start_time


def ended(span: ReadableSpan) -> int:
    assert span.end_time is not None
    return span.end_time


def path(span: ReadableSpan, spans: tuple[ReadableSpan, ...]) -> str:
    """The names from the trace's root down to this span."""
    parents = {each.context.span_id: each for each in spans if each.context is not None}
    names = [span.name]
    while span.parent is not None:
        span = parents[span.parent.span_id]
        names.append(span.name)
    return "/".join(reversed(names))


# A replica's tracer by itself


ENTRY = Entry(Index(7), Term(2), EntryKind.COMMAND, b"data")
ONE, TWO = ReplicaId(1), ReplicaId(2)


def tracer(recorder: Recorder) -> GroupTracer:
    return GroupTracer(recorder.provider.get_tracer("t"), {"shardkv.node": "n1"})


def append(*entries: Entry) -> AppendEntries:
    return AppendEntries(ONE, TWO, Term(2), EntryId(Index(6), Term(2)), entries)


def test_spans_end_with_error_when_leadership_is_lost() -> None:
    recorder = Recorder("n1")
    group = tracer(recorder)
    group.expect(b"c", recorder.provider.get_tracer("t").start_span("node.write"))
    group.on_proposed(ENTRY.id, [b"other", b"c"])
    group.on_send(append(ENTRY))
    group.on_abandoned("leadership was lost")

    found = {span.name: span.status.description for span in recorder.spans()}
    assert found == {
        "raft.propose": None,
        "raft.commit": "leadership was lost",
        "raft.replicate": "leadership was lost",
    }
    assert group.on_send(append(ENTRY)) == ()


def test_an_entry_of_another_term_is_not_the_traced_one() -> None:
    recorder = Recorder("n1")
    group = tracer(recorder)
    group.expect(b"c", recorder.provider.get_tracer("t").start_span("node.write"))
    group.on_proposed(ENTRY.id, [b"c"])
    other = ENTRY._replace(term=Term(3))

    group.on_committed([other])
    group.before_apply([other])
    group.after_apply([other])

    assert [span.name for span in recorder.spans()] == ["raft.propose"]
    assert group.on_send(append(other)) == ()
    assert len(group.on_send(append(ENTRY))) == 1


def test_traced_entries_are_bounded_with_unresponsive_follower() -> None:
    recorder = Recorder("n1")
    group = tracer(recorder)
    spans = recorder.provider.get_tracer("t")
    for number in range(2 * ENTRIES_MAX):
        command = b"%d" % number
        entry = ENTRY._replace(index=Index(1 + number))
        group.expect(command, spans.start_span("node.write"))
        group.on_proposed(entry.id, [command])
        group.on_send(append(entry))
        group.on_committed([entry])
        group.before_apply([entry])
        group.after_apply([entry])
    assert count(recorder, "raft.replicate") == ENTRIES_MAX
    group.on_receive(AppendReply(TWO, ONE, Term(2), match=Index(2 * ENTRIES_MAX)), ())
    assert count(recorder, "raft.replicate") == 2 * ENTRIES_MAX
    assert not group._traced and not group._expected


def test_a_command_that_was_never_proposed_is_forgotten() -> None:
    recorder = Recorder("n1")
    group = tracer(recorder)
    group.expect(b"c", recorder.provider.get_tracer("t").start_span("node.write"))
    group.forget(b"c")
    group.forget(b"c")
    group.on_proposed(ENTRY.id, [b"c"])
    assert [span.name for span in recorder.spans()] == ["raft.propose"]


@pytest.mark.parametrize(
    "parent", ["", "junk", "00-" + "0" * 32 + "-" + "1" * 16 + "-01", "0" * 65, "\n", "00-zz-zz-zz"]
)
def test_invalid_traceparent_is_ignored(parent: str) -> None:
    assert context_of(parent) is None
    recorder = Recorder("n2")
    group = tracer(recorder)
    group.on_receive(append(ENTRY), ((Index(7), parent),))
    assert recorder.spans() == ()


# How it travels


def test_raft_frame_with_traces_round_trips() -> None:
    codec = FrameCodec(CLUSTER, NodeId("n1"), "a:1")
    plain = Envelope(GroupId(1), GroupUuid(b"u" * 16), append(ENTRY))
    traced = plain._replace(traces=((Index(7), "00-" + "a" * 32 + "-" + "b" * 16 + "-01"),))

    assert codec.unpack(codec.pack([plain, traced])).envelopes == [plain, traced]


@pytest.mark.parametrize(
    "traces",
    [
        ((Index(7), "x" * 65),),
        ((Index(-1), "x"),),
        ((Index(7), b"x"),),
        (("7", "x"),),
        ((Index(7),),),
        tuple((Index(n), "x") for n in range(TRACES_MAX + 1)),
    ],
)
def test_malformed_traces_are_rejected(traces: tuple[tuple[Index, str], ...]) -> None:
    codec = FrameCodec(CLUSTER, NodeId("n1"), "a:1")
    envelope = Envelope(GroupId(1), GroupUuid(b"u" * 16), append(ENTRY), traces)
    with pytest.raises(BadMessage, match="malformed trace"):
        codec.unpack(codec.pack([envelope]))


@pytest.mark.long
def test_a_process_loads_no_opentelemetry_until_it_is_asked_to() -> None:
    program = (
        "import sys, shardkv.process.node, shardkv.aio, shardkv.http.setup\n"
        "import shardkv.embedded.single_node\n"
        "sys.exit(any(name.startswith('opentelemetry') for name in sys.modules))"
    )
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == 0


def test_http_request_continues_callers_trace() -> None:
    """A request is traced only if its caller samples it."""
    recorder = Recorder("n1", on=False)
    tracing = Tracing(recorder.provider, "n1")
    caller = "00-" + "a" * 32 + "-" + "b" * 16 + "-01"

    for parent in (caller, caller[:-1] + "0", "", "junk"):
        with tracing.request("PUT", "/kv/{key}", parent, {"url.scheme": "http"}) as answered:
            answered(204)

    (span,) = recorder.spans()
    assert span.parent is not None and span.context is not None
    assert (span.name, f"{span.parent.span_id:016x}") == ("PUT /kv/{key}", "b" * 16)
    assert f"{span.context.trace_id:032x}" == "a" * 32


@pytest.mark.parametrize(
    ("status", "error"), [(204, None), (404, None), (412, None), (503, "503"), (504, "504")]
)
def test_http_span_is_an_error_only_for_5xx(status: int, error: str | None) -> None:
    """OpenTelemetry, *HTTP spans*: for a server, 5xx is an error and 4xx is not."""
    recorder = Recorder("n1")
    with Tracing(recorder.provider, "n1").request("PUT", "/kv/{key}", "", {}) as answered:
        answered(status)

    (span,) = recorder.spans()
    assert span.attributes is not None
    assert (span.status.status_code is StatusCode.ERROR) == (error is not None)
    assert span.attributes.get("error.type") == error
    assert span.attributes["http.response.status_code"] == status


def test_a_request_whose_client_left_has_no_status() -> None:
    recorder = Recorder("n1")
    with (
        pytest.raises(ConnectionError),
        Tracing(recorder.provider, "n1").request("PUT", "/kv/{key}", "", {}),
    ):
        raise ConnectionError("secret")

    (span,) = recorder.spans()
    assert span.attributes is not None
    assert span.attributes["error.type"] == "ConnectionError"
    assert "http.response.status_code" not in span.attributes and not span.status.description


def test_http_span_has_required_server_attributes() -> None:
    """OpenTelemetry, *HTTP spans*: the span has all required and conditionally required attributes.
    It must not contain the key."""
    recorder = Recorder("n1")

    async def handler(asked: object) -> Any:
        raise not_ready("nobody leads")

    async def main() -> None:
        app = app_with("/kv/{key}", handler, Tracing(recorder.provider, "n1"))
        peer = Peer(("10.0.0.2", 50000), ("10.0.0.1", 7402), "https")
        await answer_to(app, b"/kv/%b?after=%b" % (SECRET, SECRET), peer=peer)

    asyncio.run(main())
    (span,) = recorder.spans()
    assert (span.name, span.status.status_code) == ("GET /kv/{key}", StatusCode.ERROR)
    assert dict(span.attributes or {}) == {
        "shardkv.node": "n1",
        "http.request.method": "GET",
        "http.route": "/kv/{key}",
        "http.response.status_code": 503,
        "error.type": "503",
        "url.path": "/kv/{key}",
        "url.query": "REDACTED",
        "url.scheme": "https",
        "network.protocol.version": "1.1",
        "server.address": "10.0.0.1",
        "server.port": 7402,
        "client.address": "10.0.0.2",
        "client.port": 50000,
    }

"""OpenTelemetry spans of one write: the clerk, the node it asks, the leader's log, the followers.

Only this module and `process/span_export.py` import OpenTelemetry, and only a process that was told
to trace imports them: `pip install opentelemetry-sdk opentelemetry-exporter-otlp-proto-http`, or
the extra `otel`. Whether an operation is traced is decided where it begins, by the sampler of the
clerk's provider. Only if it is, its W3C `traceparent` travels: beside the operation in the clerk's
frame, and beside the entry in the leader's appends. So writes that nobody traces cost one `is None`
for each frame.

=====================  ==============================================================
span                   from -> to
=====================  ==============================================================
`clerk.put`            the call -> its answer; child of the caller's current span
`node.write`           the frame's arrival at the leader -> its reply
`raft.propose`         the frame's arrival -> the entry's place in the log
`raft.fsync`           an entry goes to the disk -> it is there; on every replica
`raft.replicate`       an append leaves -> its follower has acknowledged it
`raft.append`          at a follower: the append's arrival -> the entry is on its disk
`raft.commit`          the entry's place -> it is committed, and durable at the leader
`raft.apply`           the machine applies the batch that holds the entry
=====================  ==============================================================

Spans carry group, node, index, term and counts: never a key, a value or any other bytes of a user.
"""

import asyncio
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from functools import partial
from typing import Final

from opentelemetry import trace
from opentelemetry.context import Context
from opentelemetry.trace import Span, SpanKind, StatusCode, TracerProvider

from raft.core.messages import AnyMessage, AppendEntries, AppendReply
from raft.host.snapshot_stream import ChunkReply, SnapshotChunk
from raft.host.tracing import CONTEXT_CHARACTERS_MAX, TRACES_MAX, Traces
from raft.types import Entry, EntryId, GroupId, Index, ReplicaId
from shardkv.client.engine.tracing import NAME, PARENT, PROPAGATOR, traceparent
from shardkv.protocol.kv import Frame, Proposal
from shardkv.protocol.ttl_codec import without_time

ENTRIES_MAX: Final = 64
"""How many traced entries of one replica are followed at a time. For one more,
the oldest is let go."""


def context_of(parent: str) -> Context | None:
    """The span that a `traceparent` names, as a context; None if it names none."""
    if len(parent) > CONTEXT_CHARACTERS_MAX:
        return None
    found = PROPAGATOR.extract({PARENT: parent})
    return found if trace.get_current_span(found).get_span_context().is_valid else None


class Tracing:
    """Spans of what one node does.

    Args:
        provider: Where the spans go. Its sampler must follow the decision of a span's parent.
        node: The node's name, which goes into every span.
    """

    def __init__(self, provider: TracerProvider, node: str) -> None:
        self.provider = provider
        self._spans = provider.get_tracer(NAME)
        self._node = node
        self._groups: dict[GroupId, GroupTracer] = {}

    def group(self, gid: GroupId) -> "GroupTracer":
        """The tracer of this node's replica of a group, which is about to run."""
        tracer = GroupTracer(self._spans, {"shardkv.node": self._node, "shardkv.group": gid})
        self._groups[gid] = tracer
        return tracer

    @contextmanager
    def request(
        self, method: str, route: str, parent: str, about: Mapping[str, str | int]
    ) -> Iterator[Callable[[int], None]]:
        """The span of one HTTP request, until its answer is ready. It has what OpenTelemetry's
        *semantic conventions for HTTP spans* ask of a server.

        Args:
            route: Its path, with names such as `{key}` in the place of what a user wrote; empty if
                there is nothing at the path.
            parent: The request's `traceparent`.
            about: More attributes.

        Returns:
            As a context manager: a function to be called with the answer's status.
        """
        with self._spans.start_as_current_span(
            f"{method} {route}".rstrip(),
            context_of(parent),
            SpanKind.SERVER,
            {
                "shardkv.node": self._node,
                "http.request.method": method,
                "url.path": route or "REDACTED",
                **({"http.route": route} if route else {}),
                **about,
            },
            record_exception=False,
            set_status_on_exception=False,
        ) as span:

            def answered(status: int) -> None:
                span.set_attribute("http.response.status_code", status)
                if status >= 500:  # a refusal of 4xx is no error of the server's
                    failed(str(status))

            def failed(because: str) -> None:
                span.set_attribute("error.type", because)
                span.set_status(StatusCode.ERROR)

            try:
                yield answered
            except BaseException as error:  # its client has left
                failed(type(error).__name__)
                raise

    def begin(self, frame: Frame) -> Sequence[Span]:
        """A clerk's frame came: a span for each of its operations that is traced."""
        if not frame.traces:
            return ()
        begun: list[Span] = []
        for at, parent in frame.traces:
            context = context_of(parent)
            if context is None:
                continue
            operation = frame.operations[at]
            name = "node.write" if isinstance(operation, Proposal) else "node.read"
            span = self._spans.start_span(
                name,
                context,
                SpanKind.SERVER,
                {
                    "shardkv.node": self._node,
                    "shardkv.group": frame.gid,
                    "shardkv.operations": len(frame.operations),
                },
            )
            begun.append(span)
            if isinstance(operation, Proposal) and frame.gid in self._groups:
                self._groups[frame.gid].expect(operation.data, span)
        return begun

    def end(self, frame: Frame, spans: Sequence[Span]) -> None:
        """The frame was answered, or given up."""
        for at, _ in frame.traces:
            operation = frame.operations[at]
            if isinstance(operation, Proposal) and frame.gid in self._groups:
                self._groups[frame.gid].forget(operation.data)
        for span in spans:
            span.end()


class _Traced:
    """One entry on its way, at one replica: the parents of its spans, and the
    spans that are open."""

    __slots__ = ("appended", "applied", "committing", "parents", "sending")

    def __init__(self, parents: Sequence[Context]) -> None:
        self.parents = parents
        self.appended: Sequence[Span] = ()  # at a follower: until it is on the disk
        self.committing: Sequence[Span] = ()  # at the leader
        self.sending: dict[ReplicaId, Span] = {}  # at the leader
        self.applied = False

    def end(self, because: str) -> None:
        """Let go of it, wherever it is."""
        for span in (*self.appended, *self.committing, *self.sending.values()):
            span.set_status(StatusCode.ERROR, because)
            span.end()


class GroupTracer:
    """Follows the traced entries of one replica; a `raft.host.tracing.EntryTracer`."""

    def __init__(self, spans: trace.Tracer, about: Mapping[str, str | int]) -> None:
        self._tracer = spans
        self._about = about
        # command -> the context of its `node.write`, and its `raft.propose`
        self._expected: dict[bytes, tuple[Context, Span]] = {}
        self._traced: dict[EntryId, _Traced] = {}
        self._applying: Sequence[Span] = ()
        self._applied = Index(0)

    def expect(self, command: bytes, write: Span) -> None:
        """This command is about to be proposed. No other has the same bytes: they hold
        session and sequence."""
        if len(self._expected) < ENTRIES_MAX and command not in self._expected:
            context = trace.set_span_in_context(write)
            self._expected[command] = (context, self._start("raft.propose", context))

    def forget(self, command: bytes) -> None:
        """The command was answered. If it is still expected, it was never proposed."""
        found = self._expected.pop(command, None)
        if found is not None:
            found[1].set_status(StatusCode.ERROR, "not proposed")
            found[1].end()

    # What the replica tells

    def placed(self, id: EntryId, commands: Sequence[bytes]) -> None:
        if not self._expected:
            return
        found = [self._expected.pop(without_time(command), None) for command in commands]
        parents: list[Context] = []
        for each in found:
            if each is not None:
                each[1].set_attributes({"shardkv.index": id.index, "shardkv.term": id.term})
                each[1].end()
                parents.append(each[0])
        if parents:
            entry = self._follow(id, parents)
            entry.committing = self._start_each("raft.commit", parents, id)

    def sending(self, message: AnyMessage) -> Traces:
        if not self._traced or not isinstance(message, AppendEntries):
            return ()
        found: list[tuple[Index, str]] = []
        for entry in message.entries:
            traced = self._traced.get(entry.id)
            if traced is not None and len(found) < TRACES_MAX:
                span = traced.sending.get(message.target)
                if span is None:  # of several writes in one entry the first one's
                    span = self._start("raft.replicate", traced.parents[0], entry.id)
                    span.set_attribute("shardkv.to", message.target)
                    traced.sending[message.target] = span
                found.append((entry.index, traceparent(span)))
        return tuple(found)

    def taken(self, content: AnyMessage | SnapshotChunk | ChunkReply, traces: Traces) -> None:
        if isinstance(content, AppendReply):
            if self._traced and not content.rejected:
                self._acknowledged(content.source, content.match)
        elif traces and isinstance(content, AppendEntries):
            ids = {entry.index: entry.id for entry in content.entries}
            for index, parent in traces:
                context = context_of(parent)
                is_news = index > self._applied and index in ids and ids[index] not in self._traced
                if is_news and context is not None:  # else it was sent twice
                    span = self._start("raft.append", context, ids[index], SpanKind.SERVER)
                    entry = self._follow(ids[index], [trace.set_span_in_context(span)])
                    entry.appended = (span,)

    def saving(self, entries: Sequence[Entry], saved: "asyncio.Future[None]") -> None:
        if not self._traced:
            return
        for entry in entries:
            traced = self._traced.get(entry.id)
            if traced is not None:
                syncs = self._start_each("raft.fsync", traced.parents, entry.id)
                saved.add_done_callback(partial(self._saved, syncs, traced))

    def committed(self, entries: Sequence[Entry]) -> None:
        if self._traced:
            for entry in entries:
                traced = self._traced.get(entry.id)
                if traced is not None:
                    _end(traced.committing)
                    traced.committing = ()

    def applying(self, entries: Sequence[Entry]) -> None:
        if self._traced:
            begun: list[Span] = []
            for entry in entries:
                traced = self._traced.get(entry.id)
                if traced is not None:
                    begun += self._start_each("raft.apply", traced.parents, entry.id)
            for span in begun:
                span.set_attribute("shardkv.entries", len(entries))
            self._applying = begun

    def applied(self, entries: Sequence[Entry]) -> None:
        self._applied = entries[-1].index
        if self._applying:
            _end(self._applying)
            self._applying = ()
            for entry in entries:
                traced = self._traced.get(entry.id)
                if traced is not None:
                    traced.applied = True
                    self._let_go(entry.id, traced)

    def abandoned(self, because: str) -> None:
        for traced in self._traced.values():
            traced.end(because)
        self._traced.clear()

    # Spans

    def _follow(self, id: EntryId, parents: Sequence[Context]) -> _Traced:
        if len(self._traced) >= ENTRIES_MAX:
            oldest = next(iter(self._traced))
            self._traced.pop(oldest).end("too many traced entries")
        traced = self._traced[id] = _Traced(parents)
        return traced

    def _acknowledged(self, source: ReplicaId, match: Index) -> None:
        for id, traced in list(self._traced.items()):
            if id.index <= match and source in traced.sending:
                traced.sending.pop(source).end()
                self._let_go(id, traced)

    def _let_go(self, id: EntryId, traced: _Traced) -> None:
        """Follow it no further once it is applied here, and acknowledged where it was sent."""
        if traced.applied and not traced.sending:
            del self._traced[id]

    def _saved(self, syncs: Sequence[Span], traced: _Traced, saved: "asyncio.Future[None]") -> None:
        _end(syncs)
        _end(traced.appended)
        traced.appended = ()

    def _start_each(self, name: str, parents: Sequence[Context], id: EntryId) -> Sequence[Span]:
        return [self._start(name, parent, id) for parent in parents]

    def _start(
        self,
        name: str,
        parent: Context,
        id: EntryId | None = None,
        kind: SpanKind = SpanKind.INTERNAL,
    ) -> Span:
        about: dict[str, str | int] = dict(self._about)
        if id is not None:
            about |= {"shardkv.index": id.index, "shardkv.term": id.term}
        return self._tracer.start_span(name, parent, kind, about)


def _end(spans: Iterable[Span]) -> None:
    for span in spans:
        span.end()

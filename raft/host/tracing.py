"""Hooks for tracing individual log entries through a replica.

A replica has a tracer only if tracing is enabled. It calls the tracer a few times per *turn*, not
per entry, so only traced operations pay for tracing. A tracer only observes and never affects the
replica's behavior.
"""

import asyncio
from collections.abc import Sequence
from typing import TYPE_CHECKING, Final, Protocol

from raft.types import Entry, EntryId, Index

if TYPE_CHECKING:  # Clients import this module for its limits, and do not need Raft's messages.
    from raft.core.messages import AnyMessage
    from raft.host.snapshot_stream import ChunkReply, SnapshotChunk

TRACES_MAX: Final = 16
"""Maximum number of traced operations per frame and traced entries per message. Any others are not
traced.
"""
CONTEXT_CHARACTERS_MAX: Final = 64

Traces = tuple[tuple[Index, str], ...]
"""The traced entries of one message, as pairs of an index and a W3C `traceparent`."""


class EntryTracer(Protocol):
    """Observes one replica's entries. Its methods must not block or raise."""

    def on_proposed(self, id: EntryId, commands: Sequence[bytes]) -> None:
        """Record that this replica, as leader, appended the commands as one entry."""
        ...

    def on_send(self, message: "AnyMessage") -> Traces:
        """Record an outgoing message and return its traced entries."""
        ...

    def on_receive(
        self, content: "AnyMessage | SnapshotChunk | ChunkReply", traces: Traces
    ) -> None:
        """Record an incoming message and the traces that its sender attached."""
        ...

    def on_save(self, entries: Sequence[Entry], saved: "asyncio.Future[None]") -> None:
        """Record that entries are being written. `saved` resolves when they are durable."""
        ...

    def on_committed(self, entries: Sequence[Entry]) -> None:
        """Record that entries are committed, locally durable and waiting to be applied."""
        ...

    def before_apply(self, entries: Sequence[Entry]) -> None: ...

    def after_apply(self, entries: Sequence[Entry]) -> None: ...

    def on_abandoned(self, reason: str) -> None:
        """Record that this replica will not learn the outcome of the entries it proposed."""
        ...

"""Export a node's trace spans to an OpenTelemetry collector (the `trace_endpoint` setting)."""

import asyncio
from threading import Thread
from typing import Final

from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.resources import Resource
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from opentelemetry.sdk.trace.sampling import ParentBased, TraceIdRatioBased

from shardkv.client.engine.tracing import NAME
from shardkv.node.tracing import Tracing

EXPORT_SECONDS: Final = 1
"""The timeout for exporting one batch, which also limits the wait at shutdown."""


class SpanExportThread:
    """An exporter that sends spans over OTLP/HTTP from a dedicated thread.

    Args:
        endpoint: The collector's URL, such as `http://host:4318`.
        per_million: The sampling rate for traces that start on this node. A request with a
            `traceparent` follows that header's sampling decision.
    """

    def __init__(self, endpoint: str, per_million: int, node: str) -> None:
        self._provider = TracerProvider(
            sampler=ParentBased(TraceIdRatioBased(per_million / 1_000_000)),
            resource=Resource.create({"service.name": NAME, "service.instance.id": node}),
            shutdown_on_exit=False,
        )
        exporter = OTLPSpanExporter(f"{endpoint.rstrip('/')}/v1/traces", timeout=EXPORT_SECONDS)
        self._provider.add_span_processor(BatchSpanProcessor(exporter))
        self.tracing = Tracing(self._provider, node)

    async def close(self) -> None:
        """Flush the remaining spans, waiting at most `EXPORT_SECONDS` for the collector."""
        # A thread of the loop's executor would keep the process from exiting if the collector hung.
        flushing = Thread(target=self._provider.shutdown, name="spans", daemon=True)
        flushing.start()
        await asyncio.to_thread(flushing.join, EXPORT_SECONDS)

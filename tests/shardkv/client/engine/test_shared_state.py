"""Tests that a client's request engines share one cluster view, in-flight budget and tracer."""

import asyncio
from random import Random

from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from labrpc.sim.loop import run
from shardctrler.types import View
from shardkv import KEEP, Overloaded, Put
from shardkv.aio import store_factory
from shardkv.client.engine.shared_state import OPERATIONS_BYTES_MAX
from shardkv.common.limits import MIB
from tests.support.fake_store import FakeStore


class SilentController:
    queries = 0

    async def newest(self) -> View:
        self.queries += 1
        never: asyncio.Future[View] = asyncio.get_running_loop().create_future()
        return await never


def test_the_byte_limit_and_the_controller_query_cover_all_kinds_of_writes() -> None:
    async def main() -> None:
        controller = SilentController()
        kv = store_factory(None)(FakeStore(), controller, rng=Random(1))
        value = bytes(MIB // 2)
        writes = [kv.put("k", value, ttl=ttl) for ttl in (None, 60, KEEP) for _ in range(100)]
        ends = await asyncio.gather(*writes, return_exceptions=True)
        accepted = sum(not isinstance(end, Overloaded) for end in ends)
        await kv.close()

        assert accepted == OPERATIONS_BYTES_MAX // len(value) - 1
        assert controller.queries == 1

    run(main())


def test_every_kind_of_operation_has_exactly_one_span() -> None:
    spans, provider = InMemorySpanExporter(), TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(spans))

    async def main() -> None:
        kv = store_factory(provider)(FakeStore(), SilentController(), rng=Random(1))
        for call in (
            kv.put("k", "v"),
            kv.put("k", "v", ttl=60),
            kv.append("k", "v", ttl=KEEP),
            kv.add("k"),
            kv.txn([], [Put("a", "1"), Put("b", "2")]),
            kv.remaining("k"),
        ):
            await asyncio.gather(call, return_exceptions=True)
        await kv.close()

    run(main())

    names = [span.name.removeprefix("clerk.") for span in spans.get_finished_spans()]
    assert names == ["put", "put", "append", "add", "txn", "get"]

"""Tests for the admission of HTTP requests, on a simulated cluster."""

import asyncio
import json
from contextlib import contextmanager

import pytest

from labrpc.admission.limit import COST_MAX
from labrpc.admission.pending_connections import URGENT
from labrpc.admission.queue import SAMPLE_COST
from labrpc.calls import UNKNOWN_CALLER
from labrpc.sim.loop import run
from shardkv.access.table import UserIndex
from shardkv.http.message import ClientGone, Headers, Peer, Request
from shardkv.http.routes import URGENT_PATHS
from shardkv.http.server import HttpServer
from tests.support.http import JSON, OCTETS, RecordingConnection, with_world
from tests.support.users import TABLE


@pytest.fixture(autouse=True)
def without_sampling(monkeypatch):
    """Admit every request, as an engaged limit does."""
    monkeypatch.setattr("labrpc.admission.queue.SAMPLE_COST", 1)


def queues_of(world):
    admission = world.fronts[0].front.app.admission
    return admission.queues.values()


def rejected(world):
    return world.fronts[0].node.assembly.service.metrics.rejected


@contextmanager
def saturated(world, free=0):
    """Occupy all but `free` units of the HTTP port's capacity."""
    held = [(queue, queue.try_admit(COST_MAX - free, UNKNOWN_CALLER)) for queue in queues_of(world)]
    yield
    for queue, ticket in held:
        queue.discard(ticket)


def get_request(query=b"", path=b"/kv/k"):
    connection = RecordingConnection(Peer(address="127.0.0.1"))
    request = Request(connection, "GET", path, query, Headers([(b"host", b"localhost")]))
    request.feed_end()
    return request


@pytest.mark.parametrize("body", [b"ab", [b"a", b"b"]], ids=["whole", "in pieces"])
def test_a_write_whose_timeout_passes_in_the_queue_is_rejected_without_effect(tmp_path, body):
    async def scenario(world):
        with saturated(world):
            async with asyncio.timeout(0.51):
                answer = await world.http.ask("PUT", "/kv/k?timeout=0.5", body, OCTETS)

        assert (answer.status, answer.headers["retry-after"]) == (429, "1")
        assert rejected(world) == {"expired": 1}
        await asyncio.sleep(1)
        assert (await world.http.get("/kv/k")).status == 404

    with_world(tmp_path, scenario)


def test_a_rejected_retry_keeps_the_result_of_the_first_attempt(tmp_path):
    async def scenario(world):
        first = await world.http.put("/kv/k", "v", idempotency_key="order-7")
        with saturated(world):
            second = await world.http.put("/kv/k", "v", idempotency_key="order-7")
        third = await world.http.put("/kv/k", "v", idempotency_key="order-7")

        assert "may have been applied" in second.json()["detail"]
        assert third.headers["etag"] == first.headers["etag"]

    with_world(tmp_path, scenario)


def test_a_write_whose_client_leaves_is_dropped_but_a_half_closed_one_runs(tmp_path):
    async def scenario(world):
        def put(key, **closing):
            return asyncio.create_task(world.http.ask("PUT", f"/kv/{key}", b"v", OCTETS, **closing))

        with saturated(world):
            reset = put("reset", read_seconds=0.5)
            closed = put("closed", half_close_seconds=0.5)
            half_closed = put("half", half_close_seconds=0.01)
            await asyncio.sleep(1)

        with pytest.raises(ClientGone):
            await reset
        assert (await closed).status == 429
        assert (await half_closed).status == 204
        assert (await world.http.get("/count")).json()["count"] == 1
        assert rejected(world) == {"expired": 2}

    with_world(tmp_path, scenario)


def test_waiting_counts_against_the_timeout(tmp_path, monkeypatch):
    async def scenario(world):
        front, timeouts = world.fronts[0], []
        get_row = front.clerk.get_row

        def recording(key, **options):
            timeouts.append(options["timeout"])
            return get_row(key, **options)

        monkeypatch.setattr(front.clerk, "get_row", recording)
        requests = [get_request(b"timeout=5"), get_request(b"timeout=1"), get_request()]
        for request in requests:
            request.waited = 2.0  # In the listener.
        with saturated(world):
            running = asyncio.gather(*map(front.front.app, requests))
            await asyncio.sleep(1)
        await running

        assert [request.connection.answer.status for request in requests] == [404, 429, 404]
        assert timeouts == pytest.approx([2, 9])

    with_world(tmp_path, scenario)


def test_control_routes_never_wait_and_bulk_routes_never_fail(tmp_path):
    async def scenario(world):
        written = await world.http.put("/kv/k", "v", shardkv_ttl="600")
        renewal = json.dumps({"keys": [["k", int(written.headers["etag"].strip('"'))]]}).encode()
        with saturated(world):
            usage = asyncio.create_task(world.http.get("/usage?timeout=1"))
            count = asyncio.create_task(world.http.get("/count?timeout=1"))
            async with asyncio.timeout(5):
                for path in ("/livez", "/readyz", "/status", "/metrics"):
                    assert (await world.http.get(path)).status == 200
                assert (await world.http.ask("POST", "/renew", renewal, JSON)).json() == {
                    "gone": []
                }
                assert (await world.http.act("move", shard=-1)).status == 400
            await asyncio.sleep(11)
            assert not usage.done()
            assert count.result().status == 429

        assert (await usage).status == 200

    with_world(tmp_path, scenario)


def test_long_requests_neither_hold_capacity_nor_count_as_latency(tmp_path):
    async def scenario(world):
        ask = world.http.ask
        with saturated(world, free=1):
            long_requests = asyncio.gather(
                world.http.get("/kv/absent?wait=4", if_none_match='"0"'),
                ask("GET", "/watch?key=absent", read_seconds=4),
                ask("PUT", "/kv/slow", [b"a", b"b"], OCTETS, pieces_seconds=2),
                ask("PUT", "/files/slow", [b"a", b"b"], OCTETS, pieces_seconds=2),
            )
            await asyncio.sleep(1)
            assert (await world.http.put("/kv/k?timeout=0.5", "v")).status == 200
            assert (await world.http.get("/kv/k?timeout=0.5")).status == 200
            await long_requests

        reads, writes, *_ = queues_of(world)
        assert reads.limit.latency < 0.5
        assert 0 < writes.limit.latency < 0.5

    with_world(tmp_path, scenario)


def test_a_burst_succeeds_and_another_program_at_its_address_overtakes_it(tmp_path):
    async def scenario(world):
        app = world.fronts[0].front.app
        burst = [get_request() for _ in range(50)]
        with saturated(world, free=1):
            running = asyncio.gather(*map(app, burst))
            await asyncio.sleep(0)
            await app(get_request(path=b"/kv/light/k"))
            assert sum(request.connection.answer is not None for request in burst) < 5
            await running

        assert {request.connection.answer.status for request in burst} == {404}

    with_world(tmp_path, scenario)


def test_a_light_client_does_not_wait_at_the_limit(tmp_path):
    async def scenario(world):
        app = world.fronts[0].front.app
        with saturated(world):
            app.admission.reads.limit.is_engaged = True
            app.admission.reads.limit._peak_throughput = 100
            async with asyncio.timeout(0.3):
                await app(get_request())

    with_world(tmp_path, scenario)


def test_sampled_requests_engage_the_limit_which_then_applies_to_all(tmp_path, monkeypatch):
    monkeypatch.setattr("labrpc.admission.queue.SAMPLE_COST", SAMPLE_COST)

    async def scenario(world):
        front, server = world.fronts[0], asyncio.Lock()
        row = await front.clerk.get_row("k")

        async def one_at_a_time(*_, **__):
            async with server:
                return await asyncio.sleep(0.01, row)

        monkeypatch.setattr(front.clerk, "get_row", one_at_a_time)
        running = [asyncio.create_task(front.front.app(get_request())) for _ in range(500)]
        for task in running:
            await task
            if front.front.app.admission.reads.limit.is_engaged:
                break
        running += [asyncio.create_task(front.front.app(get_request())) for _ in range(20)]
        await asyncio.sleep(0)
        assert front.front.app.admission.reads.queued > 10  # The first few count as light.
        await asyncio.gather(*running)

    with_world(tmp_path, scenario)


def test_a_request_is_authorized_again_after_its_wait(tmp_path):
    async def scenario(world):
        with saturated(world):
            put = asyncio.create_task(world.http.ask("PUT", "/kv/k", [b"a", b"b"], OCTETS))
            await asyncio.sleep(1)
            world.fronts[0].logins.authenticator.replace(UserIndex(2, TABLE))

        assert (await put).status == 401

    with_world(tmp_path, scenario)


def test_new_connections_are_sorted_by_their_path_and_rejected_with_429():
    async def main():
        loop = asyncio.get_running_loop()
        service = HttpServer(None, loop.time, urgent_paths=URGENT_PATHS)

        for head in (b"GET /readyz?verbose HTTP/1.1", b"POST /renew H", b"POST /cluster/move H"):
            assert service.classify(head) == URGENT
        for head in (b"GET /kv/livez HTTP/1.1", b"POST /txn H", b"\x16\x03", b""):
            assert service.classify(head) != URGENT
        head, _, body = service.rejection(b"PUT /kv/k").partition(b"\r\n\r\n")
        assert head.startswith(b"HTTP/1.1 429 ") and b"retry-after: 1\r\n" in head
        assert json.loads(body)["type"] == "/problems/overloaded"
        assert service.rejection(b"HEAD /kv/k") == head + b"\r\n\r\n"

    run(main())


def test_a_small_write_does_not_queue_behind_large_ones_from_the_same_address(tmp_path):
    async def scenario(world):
        finished = []

        async def put(key, value):
            assert (await world.http.ask("PUT", f"/kv/{key}", value, OCTETS)).status == 204
            finished.append(key)

        with saturated(world, free=1):
            large = asyncio.gather(*(put(f"large{n}", bytes(50_000)) for n in range(12)))
            await asyncio.sleep(0.001)
            await put("small", b"v")
            await large

        assert finished.index("small") <= 2

    with_world(tmp_path, scenario)

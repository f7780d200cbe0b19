"""Tests for what Redis clients see while the gateway runs as many commands as it should."""

import asyncio
from contextlib import contextmanager

import pytest

from labrpc.admission.limit import COST_MAX
from labrpc.admission.pending_connections import URGENT
from labrpc.calls import UNKNOWN_CALLER
from shardkv.errors import Overloaded
from shardkv.redis.gateway import UNSENT_BYTES_MAX
from shardkv.redis.listener import RedisService
from shardkv.redis.outages import OUTAGE_SECONDS, Deadline, Disconnect
from tests.support.redis_cluster import gateway_test


@contextmanager
def saturated(world):
    """Let no write start on the first gateway."""
    queue = world.gateways[0].admission.writes
    ticket = queue.try_admit(COST_MAX, UNKNOWN_CALLER)
    yield
    queue.discard(ticket)


async def time_out(world, *commands):
    client = world.client()
    client.send(*commands)
    await asyncio.sleep(0.5)
    client.close()
    await asyncio.sleep(0.01)


@pytest.mark.long
@gateway_test
async def test_a_pipeline_waits_and_keeps_its_order(world):
    client = world.client()
    with saturated(world):
        client.send("SET k 1", "GET k", "PING", "MULTI", "INCR k", "EXEC", "GET k")
        await asyncio.sleep(10)
        assert not client.heard

    assert [await client.next() for _ in range(7)] == ["OK", "1", "PONG", "OK", "QUEUED", [2], "2"]


@pytest.mark.long
@gateway_test
async def test_the_commands_of_a_client_that_timed_out_are_dropped(world):
    with saturated(world):
        await time_out(world, "SET a 1")
        await time_out(world, "MULTI", "SET b 1", "EXEC")
        info = await world.client().ask("PING", "GET a", "INFO admission")
    await asyncio.sleep(1)

    assert {"shedding_load:1", "queued_commands:0", "rejected_expired:2"} <= set(info.split())
    assert await world.client().ask("EXISTS a b") == 0


@gateway_test
async def test_a_client_that_sends_and_closes_is_served(world):
    with saturated(world):
        client = world.client()
        client.send("SET k a", "APPEND k b")
        client.close()
        await asyncio.sleep(1)
    await asyncio.sleep(1)

    assert not world.gateways[0].connections
    assert await world.client().ask("GET k") == "ab"


@gateway_test
async def test_an_increment_is_rejected_only_while_clients_give_up(world):
    client = world.client()
    with saturated(world):
        assert await client.ask("INCR n") == 1
        await time_out(world, "SET k 1")
        rejection = await client.ask("INCR n")

    assert rejection.startswith("TRYAGAIN") and "retry in" in rejection
    assert await client.ask("GET n") == "1"


@pytest.mark.long
@gateway_test
async def test_a_command_that_is_never_admitted_loses_its_connection(world):
    client = world.client()
    with saturated(world):
        client.send("SET k 1", "SET k 2")
        await asyncio.sleep(OUTAGE_SECONDS + 1)

    assert client.is_closing() and not client.heard
    assert await world.client().ask("GET k") is None


@pytest.mark.long
@gateway_test
async def test_a_light_client_at_the_same_address_overtakes_a_pool(world):
    pool, light = [world.client() for _ in range(50)], world.client()
    limit = world.gateways[0].admission.writes.limit
    limit.cost, limit.is_engaged = 1, True
    world.gateways[0].admission.writes._timed_out_at = asyncio.get_running_loop().time()
    for number, client in enumerate(pool):
        client.send(f"SET cache:{number} x")

    await light.ask("SET session:1 x")

    assert sum(len(client.heard) for client in pool) < 5
    assert {await client.next() for client in pool} == {"OK"}


@gateway_test
async def test_patient_clients_are_not_held_back(world):
    admission, pool = world.gateways[0].admission, [world.client() for _ in range(10)]
    admission.writes.limit.cost, admission.writes.limit.is_engaged = 1, True
    for number, client in enumerate(pool):
        client.send(f"SET {number} x")

    assert world.gateways[0].commands["set"] == len(pool)
    assert {await client.next() for client in pool} == {"OK"}


@gateway_test
async def test_the_queue_drains_once_clients_stop_timing_out(world):
    admission, pool = world.gateways[0].admission, [world.client() for _ in range(10)]
    admission.writes.limit.cost, admission.writes.limit.is_engaged = 1, True
    admission.writes._timed_out_at = asyncio.get_running_loop().time()
    for number, client in enumerate(pool):
        client.send(f"SET {number} x")
    await asyncio.sleep(0)
    admission.writes._timed_out_at -= 10

    await pool[0].next()
    queued = admission.writes.queued
    pool[0].send("SET 0 y")

    assert admission.writes.queued == queued - 1
    assert {await client.next() for client in pool} == {"OK"}


@gateway_test
async def test_a_blocked_client_holds_no_turn_and_is_not_measured(world):
    limit, worker = world.gateways[0].admission.writes.limit, world.client()
    limit.cost = 1
    worker.send("SET k 1", "BLPOP jobs 0")
    await asyncio.sleep(1.5)

    await world.client().ask("SET k 2", "RPUSH jobs x")

    assert [await worker.next(), await worker.next()] == ["OK", ["jobs", "x"]]
    assert limit.latency < 0.3


@pytest.mark.long
@gateway_test
async def test_retries_back_off_while_the_cluster_is_overloaded(world):
    attempts = []

    async def work():
        attempts.append(asyncio.get_running_loop().time())
        raise Overloaded("the node is overloaded", 0.5)

    with pytest.raises(Disconnect):
        await Deadline(4.0).run(work)

    assert [at - attempts[0] for at in attempts[:4]] == pytest.approx([0, 0.5, 1.5, 3.5], abs=0.05)


@gateway_test
async def test_new_connections_are_sorted_by_their_first_command(world):
    classify = RedisService(world.gateways[0]).classify

    assert classify(b"*1\r\n$4\r\nping\r\n") == classify(b"INFO\r\n") == URGENT
    assert classify(b"*2\r\n$3\r\nGET\r\n$3\r\na:1\r\n") == classify(b"GET a:2\r\n")
    assert classify(b"GET a:1\r\n") != classify(b"GET b:1\r\n")
    assert URGENT not in map(classify, (b"", b"*", b"*2\r\n$3\r\nGET\r\n$4\r\nPING\r\n"))


@gateway_test
async def test_a_scan_does_not_wait_for_a_client_that_may_have_left(world):
    scanning, flushing, other = (world.client() for _ in range(3))
    await other.ask("SET k 1")
    reports = world.gateways[0].admission.reports
    ticket = reports.try_admit(COST_MAX, UNKNOWN_CALLER)
    for client, command in ((scanning, "KEYS *"), (flushing, "FLUSHDB")):
        client.send(command)
        client._connection.eof_received()
    await asyncio.sleep(0.01)

    assert (scanning.is_closing(), reports.queued) == (True, 1)
    assert await other.ask("GET k") == "1"
    reports.discard(ticket)
    assert await flushing.next() == "OK"


@gateway_test
async def test_a_client_that_does_not_read_is_disconnected_when_memory_is_short(world):
    client = world.client()
    client.unread_bytes = UNSENT_BYTES_MAX + 1
    client._connection.pause_writing()
    await asyncio.sleep(1.1)

    assert client.is_closing()

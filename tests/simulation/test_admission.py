"""Tests for how clients and a simulated group handle a full admission queue and late replies."""

import asyncio
from contextlib import contextmanager
from functools import partial
from unittest.mock import patch

import msgpack
import pytest

import shardkv
from labrpc.admission.limit import COST_MAX
from labrpc.admission.time_slice import Shed, TimeSlice
from labrpc.calls import CALLER, Caller
from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from shardkv import KEEP, OutcomeUnknown, Overloaded, RequestShed, Unavailable
from shardkv.client.engine import shared_state
from shardkv.group.server.service import StoreService
from shardkv.protocol.kv import Get, Status, decode_reply, encode_frame
from simulator.cluster import SimCluster


def shed_scans(services):
    """Return a replacement for `TimeSlice.run` in which no scan gets its turn."""
    scanning, run_step = [each.metrics.admission.scanning for each in services], TimeSlice.run

    async def run_unless_scan(time_slice, step, caller):
        if time_slice in scanning:
            raise Shed
        return await run_step(time_slice, step, caller)

    return run_unless_scan


class Scene:
    def __init__(self):
        self.services = []

    async def start(self):
        self.cluster = SimCluster(RngStreams("admission"), nodes=3, groups=1, nshards=1)
        await self.cluster.start()
        (self.gid,) = self.cluster.gids
        self.kv, admin = self.cluster.client()
        await admin.join([self.cluster.joining(self.gid)])
        await self.kv.put("key", "old")
        await self.kv.put("temporary", "", ttl=600)
        await asyncio.sleep(10)  # The cluster reaches the newest feature level.

    @property
    def leader(self):
        (service,) = [each for each in self.services if each.groups[self.gid].rsm.is_leader]
        return service

    def set_fsync_seconds(self, seconds):
        for node in self.cluster.nodes.values():
            node.drive.sync_seconds = seconds

    @contextmanager
    def full_queues(self):
        queues = [queue for each in self.services for queue in (each.read_queue, each.write_queue)]
        tickets = [queue.try_admit(COST_MAX, Caller()) for queue in queues]
        with patch.object(TimeSlice, "run", shed_scans(self.services)):
            yield
        for queue, ticket in zip(queues, tickets, strict=True):
            queue.discard(ticket)


@pytest.fixture
def play(monkeypatch):
    scene, create = Scene(), StoreService.__init__

    def record(service, *arguments):
        create(service, *arguments)
        scene.services.append(service)

    async def main(scenario):
        await scene.start()
        await scenario(scene, scene.kv)
        await scene.kv.close()

    monkeypatch.setattr(StoreService, "__init__", record)
    return lambda scenario: run(main(scenario))


@pytest.mark.long
def test_a_shed_write_is_never_applied(play):
    async def scenario(scene, kv):
        with scene.full_queues():
            puts = [kv.put(f"shed/{n}", "", timeout=0.6 + n / 10) for n in range(20)]
            errors = await asyncio.gather(*puts, return_exceptions=True)
            await asyncio.sleep(0.1)
        await asyncio.sleep(2)

        shed = [error for error in errors if isinstance(error, RequestShed)]
        assert len(shed) > 10
        assert isinstance(shed[0], Overloaded) and isinstance(shed[0], Unavailable)
        assert await kv.count("shed/") == 0
        assert scene.leader.metrics.rejected["overloaded"] >= 20

    play(scenario)


@pytest.mark.long
def test_a_rejected_retry_of_an_applied_write_has_an_unknown_outcome(play):
    async def scenario(scene, kv):
        server = scene.leader.groups[scene.gid]
        handle_frame = server.handle_frame

        async def lose_reply(frame, **options):
            await handle_frame(frame, **options)
            server.handle_frame = handle_frame
            await asyncio.sleep(3600)

        server.handle_frame = lose_reply
        put = asyncio.ensure_future(kv.put("key", "new", timeout=5))
        await asyncio.sleep(0.1)
        with scene.full_queues():
            others = [kv.put("other", "", timeout=n / 5) for n in range(1, 25)]
            await asyncio.gather(*others, return_exceptions=True)
            with pytest.raises(OutcomeUnknown):
                await put

        assert await kv.get("key") == b"new"

    play(scenario)


@pytest.mark.long
def test_locks_and_leases_are_renewed_and_released_while_nothing_else_is_admitted(
    play, monkeypatch
):
    monkeypatch.setattr(shared_state, "OPERATIONS_MAX", 600)

    async def scenario(scene, kv):
        with shardkv.outside():
            held = await kv.lock("name", ttl=5).acquire()
        async with kv.lease(ttl=5) as lease:
            await lease.put("leased", "")
            with scene.full_queues():
                puts = [kv.put("key", "", ttl=ttl, timeout=20) for ttl in [None, 600] * 300]
                flood = asyncio.gather(*puts)
                await asyncio.sleep(10)
                with pytest.raises(Overloaded, match="this client has"):
                    await kv.get("key")
                assert not held.lost.is_set() and not lease.lost.is_set()

                async with asyncio.timeout(0.2):
                    assert await held.release()
                    await lease.close()
        await flood
        assert await kv.get("leased") is None

    play(scenario)


@pytest.mark.long
def test_bulk_work_waits_beyond_the_default_timeout_but_not_beyond_an_explicit_one(play):
    async def scenario(scene, kv):
        async def export():
            return [row.key async for row in kv._internals.list_for_export(b"key")]

        rows = {f"bulk/{n}": "" for n in range(300)}
        await kv.put("doomed/1", "")
        with scene.full_queues():
            bulk = asyncio.gather(kv.put_many(rows), kv.delete_prefix("doomed/"), export())
            with pytest.raises((RequestShed, OutcomeUnknown)):
                await kv.put_many(rows, timeout=3)
            with pytest.raises(RequestShed):
                await kv.count("bulk/", timeout=3)
            await asyncio.sleep(30)

        assert (await bulk)[1:] == [1, [b"key"]]
        assert await kv.count("bulk/") == 300

    play(scenario)


@pytest.mark.long
def test_a_client_sends_few_frames_to_a_node_that_rejects_them(play):
    async def scenario(scene, kv):
        with scene.full_queues():
            gets = asyncio.gather(*[kv.get("key") for _ in range(3000)])
            await asyncio.sleep(1)
            before = scene.leader.metrics.rejected["overloaded"]
            await asyncio.sleep(5)
            assert scene.leader.metrics.rejected["overloaded"] - before < 300

        assert set(await gets) == {b"old"}

    play(scenario)


@pytest.mark.long
@pytest.mark.parametrize("is_annotated", [True, False])
def test_only_new_clients_are_told_when_to_retry(play, is_annotated):
    """Released clients reject a reply that has another field."""

    async def scenario(scene, kv):
        scene.leader.read_queue.limit.latency = 0.3
        CALLER.set(Caller(is_annotated=is_annotated))
        with scene.full_queues():
            body = await scene.leader.kv(encode_frame(scene.gid, 0, [Get(b"key")]))

        reply = decode_reply(body)
        assert reply.status is Status.BUSY
        assert (reply.delay_ms >= 100) is is_annotated
        assert len(msgpack.unpackb(body)) == 5 + is_annotated

    play(scenario)


def test_a_write_that_was_held_beyond_its_deadline_is_not_proposed(play):
    async def scenario(scene, kv):
        scene.leader.groups[scene.gid].incoming.hold(0)
        with pytest.raises(OutcomeUnknown):
            await kv.put("key", "new", timeout=0.1)
        await asyncio.sleep(1)

        assert await kv.get("key") == b"old"
        assert scene.leader.metrics.rejected == {"expired": 1}

    play(scenario)


@pytest.mark.long
@pytest.mark.parametrize("ttl", [KEEP, 600])
def test_a_commit_that_is_slower_than_any_attempt_is_acknowledged(play, ttl):
    async def scenario(scene, kv):
        append = partial(kv.append, "key", "+", ttl=ttl)
        scene.set_fsync_seconds(2.2)
        await append(timeout=5)
        for _ in range(3):
            await append(timeout=25)
        before = scene.leader.groups[scene.gid].operation_count
        await append(timeout=25)

        assert scene.leader.groups[scene.gid].operation_count == before + 1, "it was resent"
        assert await kv.get("key") == b"old+++++"

    play(scenario)


@pytest.mark.long
def test_a_burst_on_slow_disks_succeeds(play):
    async def scenario(scene, kv):
        await asyncio.gather(*[kv.put(f"burst/{n}", "") for n in range(1500)])
        scene.set_fsync_seconds(0.3)
        await asyncio.gather(*[kv.put(f"burst/{n}", "") for n in range(1500)])

        assert not scene.leader.metrics.rejected

    play(scenario)

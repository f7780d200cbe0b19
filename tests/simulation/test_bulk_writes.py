"""Tests that keys which share a command in `put_many` or an import still succeed and fail alone."""

import asyncio
import json
from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from pathlib import Path
from random import Random
from typing import Any

import pytest

from labrpc.errors import Unknown
from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import run
from labrpc.transport import Address
from raft.types import GroupId
from shardctrler.client import ControllerClient
from shardctrler.settings import cluster_level
from shardctrler.types import ShardId
from shardkv import Put
from shardkv.client.engine.inner_forms import InnerForm
from shardkv.client.engine.operation import TICK_SECONDS
from shardkv.client.txn.transaction import ChunkPending
from shardkv.common.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX
from shardkv.common.routing import SlotRouting
from shardkv.common.types import KEEP, LOCKED
from shardkv.errors import (
    InvalidArgument,
    IsAFile,
    KeyEmpty,
    KeyTooLong,
    OutcomeUnknown,
    PermissionDenied,
    ShardKVError,
    Unavailable,
    ValueTooLong,
)
from shardkv.group.server.group import GroupServer
from shardkv.group.server.transfer_source import TransferSource
from shardkv.protocol import kv
from shardkv.protocol.causal_tokens import NO_POSITION
from shardkv.protocol.command_codec import NEWEST_FORMAT, encode
from shardkv.protocol.commands import Commit, ExpireSessions, Mutation, Prepare
from shardkv.protocol.files import HEAD
from shardkv.store.async_store import AsyncStore
from simulator.cluster import SimCluster
from simulator.scenario import ScenarioConfig, play
from tests.support.clerks import on_the_loop
from tests.support.limited_users import AuthorizedCluster, with_users
from tests.support.older_nodes import run_as_older
from tests.support.users import WRITER

SHARDS = 8
shard_of = SlotRouting(SHARDS)
VALUES = {b"web/%d" % number: b"new" for number in range(100)}
LOCKED_KEY = b"web/50"
Send = Callable[[], Awaitable[bytes]]


class World:
    """A cluster, a `writer` whose frames are recorded and intercepted, and another client."""

    def __init__(self, cluster: SimCluster, other: AsyncStore, admin: ControllerClient) -> None:
        self.cluster, self.other, self.admin = cluster, other, admin
        self.commands: list[object] = []
        self.on_chunk: Callable[[Send], Awaitable[bytes]] = lambda send: send()
        self._transport = cluster.network.transport(Address("writer"))
        self.writer = AsyncStore(self, admin, rng=Random(1))  # type: ignore[arg-type]

    async def call(self, to: Address, method: str, body: bytes, *, timeout: float) -> bytes:
        def send() -> Awaitable[bytes]:
            return self._transport.call(to, method, body, timeout=timeout)

        if method not in kv.FRAME_METHODS:
            return await send()
        operations = kv.decode_frame(body, method).operations
        commands = [each.command for each in operations if isinstance(each, kv.Proposal)]
        self.commands += commands
        return await (self.on_chunk(send) if Commit in map(type, commands) else send())

    def sent(self, kind: type) -> int:
        """Return the number of distinct commands of this kind that the writer has sent."""
        return len({each[:4] for each in self.commands if type(each) is kind})  # type: ignore

    def last_chunk(self) -> Commit:
        return [each for each in self.commands if type(each) is Commit][-1]

    def server(self) -> GroupServer:
        """Return the leader of the first group."""
        return next(each for each in self.cluster.servers(GroupId(1)) if each.rsm.is_leader)

    def times_applied(self) -> int:
        """Return the number of puts that the shards have applied. Each takes one version."""
        leaders = [(gid, self.cluster.leader(gid)) for gid in self.cluster.gids]
        machines = [node.assembly.groups[gid].server.machine for gid, node in leaders]  # type: ignore
        shards = [held for machine in machines for held in machine.shards if held.serves]
        return sum(held.highest - held.epoch_start for held in shards)

    async def lock(self, key: bytes) -> Callable[[], None]:
        """Let a transaction lock an absent key, and return the function that releases it."""
        is_locked, may_end = asyncio.Event(), asyncio.Event()

        async def hold() -> None:
            is_locked.set()
            await may_end.wait()

        self._holder = asyncio.create_task(
            self.other._internals.read_locked({key: False}, hold, timeout=60)
        )
        await is_locked.wait()
        return may_end.set


def simulate(
    scenario: Callable[[World], Awaitable[None]], groups: int = 1, older: int | None = None
) -> None:
    async def main() -> None:
        cluster = SimCluster(RngStreams("bulk"), nodes=3, groups=groups, nshards=SHARDS)
        await cluster.start()
        if older is not None:
            run_as_older(cluster.nodes["n3"], older)
        other, admin = await cluster.join_all()
        await other.get_many(VALUES)  # Waits until every shard is served.
        world = World(cluster, other, admin)
        await scenario(world)
        budget = world.writer._operations.shared.budget
        assert (budget.operations, budget.size) == (0, 0)
        await world.writer.close()
        await other.close()

    run(main())


def written(found: Mapping[bytes, bytes | None]) -> set[bytes]:
    return {key for key, value in found.items() if value == b"new"}


@pytest.mark.long
@pytest.mark.parametrize("groups", [1, 2])
def test_keys_share_commands_and_get_their_own_versions(groups: int) -> None:
    async def scenario(world: World) -> None:
        values = {b"%d" % number: b"value %d" % number for number in range(600)}

        versions = await world.writer.put_many(values)

        assert [*versions] == [*values]
        assert (world.sent(Commit), world.sent(Mutation)) == (2, 0)
        for key in [*values][::7]:
            assert await world.other.get_row(key) == (values[key], versions[key])
        assert await world.other.get_many(values) == values
        assert world.times_applied() == len(values)
        known_to_hinted_writes = {
            key: version for key, version, _ in world.writer._internals.hints.acknowledged
        }
        assert known_to_hinted_writes == versions

    simulate(scenario, groups)


@pytest.mark.long
@pytest.mark.parametrize(("older", "commands"), [(None, (1, 0)), (NEWEST_FORMAT - 1, (0, 160))])
def test_deletes_share_a_command_once_every_node_reads_removals(older, commands) -> None:
    async def scenario(world: World) -> None:
        present = dict([*VALUES.items()][:60])
        await world.other.put_many(present)
        await asyncio.sleep(5)

        assert await world.writer.delete_many(VALUES) == {key: key in present for key in VALUES}

        assert (world.sent(Commit), world.sent(Mutation)) == commands
        assert not written(await world.other.get_many(VALUES))

    simulate(scenario, older=older)


def test_a_retried_chunk_of_deletes_reports_what_its_first_attempt_found() -> None:
    async def scenario(world: World) -> None:
        await world.other.put_many(VALUES)
        await asyncio.sleep(5)

        async def lose_reply(send: Send) -> bytes:
            world.on_chunk = lambda send: send()
            await send()
            raise Unknown("the reply was lost")

        world.on_chunk = lose_reply

        assert await world.writer.delete_many(VALUES) == dict.fromkeys(VALUES, True)
        assert len([each for each in world.commands if type(each) is Commit]) > 1

    simulate(scenario)


@pytest.mark.long
def test_fenced_deletes_report_their_keys_from_other_groups_than_the_locks() -> None:
    async def scenario(world: World) -> None:
        present = dict([*VALUES.items()][:60])
        await world.other.put_many(present)
        await asyncio.sleep(5)

        async with world.writer.lock("job"):
            existed = await world.writer.delete_many(VALUES)

        assert existed == {key: key in present for key in VALUES}
        assert world.sent(Prepare) and not written(await world.other.get_many(VALUES))
        world.cluster.observer.finish()

    simulate(scenario, groups=2)


BAD_ROWS: dict[type[ShardKVError], tuple[Any, Any]] = {
    KeyEmpty: (b"", b"v"),
    KeyTooLong: (bytes(KEY_BYTES_MAX + 1), b"v"),
    ValueTooLong: (b"web/long", bytes(VALUE_BYTES_MAX + 1)),
    InvalidArgument: (b"web/head", HEAD),
    PermissionDenied: (b"forbidden", b"v"),
}


@pytest.mark.long
def test_bad_keys_fail_alone_and_the_first_one_is_reported() -> None:
    async def scenario(world: AuthorizedCluster) -> None:
        await world.ops.put(b"raises the feature level", b"", ttl=0.5)
        await asyncio.sleep(5)
        writer, errors = world.clerk(WRITER), [*BAD_ROWS]
        for turn, expected in enumerate(errors):
            bad = [BAD_ROWS[error] for error in errors[turn:] + errors[:turn]]
            good = [(key, b"turn %d" % turn) for key in VALUES]
            with pytest.raises(ShardKVError) as caught:
                await writer.put_many(dict([*good[:30], *bad, (7, "v"), *good[30:]]))  # type: ignore

            assert type(caught.value) is expected and caught.value.operation is None
            assert caught.value.__notes__ == ["put_many: 100 of 106 keys were written"]
            assert await world.ops.get_many(VALUES) == dict(good)
        view = writer._operations.shared.view.view
        assert view and cluster_level(view.directory) == NEWEST_FORMAT, "chunks were not used"

    with_users(scenario)


def test_get_many_reports_the_first_key_that_fails() -> None:
    async def scenario(world: AuthorizedCluster) -> None:
        reader = world.clerk(WRITER)
        await world.ops.txn([], [Put(b"web/file", InnerForm(HEAD + b"head"))])
        bad = [(b"forbidden", PermissionDenied), (b"", KeyEmpty), (b"web/file", IsAFile)]
        for turn, (_, expected) in enumerate(bad):
            with pytest.raises(expected):
                await reader.get_many([b"web/1", *dict(bad[turn:] + bad[:turn]), *VALUES])
            assert reader._operations.shared.budget.operations == 0

    with_users(scenario)


def test_a_locked_key_neither_delays_nor_fails_the_others() -> None:
    async def scenario(world: World) -> None:
        release = await world.lock(LOCKED_KEY)
        call = asyncio.create_task(world.writer.put_many(VALUES, timeout=1))
        await asyncio.sleep(0.2)
        assert written(await world.other.get_many(VALUES)) == VALUES.keys() - {LOCKED_KEY}
        assert world.sent(Mutation) == sum(shard_of(key) == shard_of(LOCKED_KEY) for key in VALUES)

        began = asyncio.get_running_loop().time()
        with pytest.raises(Unavailable, match="a transaction has locked the key") as caught:
            await call
        assert asyncio.get_running_loop().time() - began < 0.9, "the timeout does not restart"
        assert caught.value.__notes__ == ["put_many: 99 of 100 keys were written"]
        release()

    simulate(scenario)


def test_a_shard_without_free_sessions_fails_only_its_own_keys() -> None:
    async def scenario(world: World) -> None:
        full = ShardId(SHARDS - 1)
        for gid in world.cluster.gids:
            for machine in world.cluster.machines(gid):
                machine.shards[full].sessions.sessions_max = 0

        with pytest.raises(Unavailable, match="session"):
            await world.writer.put_many(VALUES, timeout=1)

        expected = {key for key in VALUES if shard_of(key) != full}
        assert written(await world.other.get_many(VALUES)) == expected

    simulate(scenario)


def test_a_chunk_that_is_split_after_its_deadline_reports_no_negative_timeout() -> None:
    async def scenario(world: World) -> None:
        async def refuse_late(send: Send) -> bytes:
            world.on_chunk = lambda send: send()
            await asyncio.sleep(deadline + 0.001 - loop.time())  # Deadlines fire up to a tick late.
            return kv.encode_reply(kv.Reply(kv.Status.ANSWERED, results=(LOCKED,)))

        await world.writer.put_many(dict.fromkeys(VALUES, b"old"))
        loop = asyncio.get_running_loop()
        await asyncio.sleep(TICK_SECONDS - loop.time() % TICK_SECONDS + 0.001)
        world.on_chunk, deadline = refuse_late, loop.time() + 0.5

        assert len(await world.writer.put_many(VALUES, timeout=0.5)) == len(VALUES)

    simulate(scenario)


def test_a_chunk_whose_reply_is_lost_is_applied_once() -> None:
    async def scenario(world: World) -> None:
        async def lose_reply(send: Send) -> bytes:
            world.on_chunk = lambda send: send()
            await send()
            await world.other.put(b"web/1", b"later")
            raise Unknown("the reply was lost")

        await world.writer.put_many({b"warm": b"", b"up": b""})
        world.on_chunk = lose_reply
        versions = await world.writer.put_many(VALUES)

        assert await world.other.get(b"web/1") == b"later"
        assert await world.other.get_row(b"web/2") == (b"new", versions[b"web/2"])
        assert world.times_applied() == 2 + len(VALUES) + 1

    simulate(scenario)


@pytest.mark.long
@pytest.mark.parametrize("session_expires", [False, True])
def test_a_chunk_with_an_unknown_outcome_is_not_sent_again_in_parts(session_expires: bool) -> None:
    async def scenario(world: World) -> None:
        async def lose_reply(send: Send) -> bytes:
            await send()
            if session_expires:  # The retry is then refused long before the timeout.
                world.on_chunk, chunk = lambda send: send(), world.last_chunk()
                expiry = ExpireSessions(chunk.shard, ((chunk.session, chunk.seq),))
                await world.server().rsm.submit_frame([encode(expiry)])
            raise Unknown("the reply was lost")

        await world.writer.put_many({b"warm": b"", b"up": b""})
        world.on_chunk = lose_reply
        with pytest.raises(OutcomeUnknown) as caught:
            await world.writer.put_many(VALUES, timeout=2)

        assert caught.value.__notes__ == ["put_many: 0 of 100 keys were written"]
        assert world.times_applied() == 2 + len(VALUES)
        assert (world.sent(Commit), world.sent(Mutation)) == (2, 0)

    simulate(scenario)


def test_a_delayed_chunk_has_no_effect_after_its_keys_were_sent_separately() -> None:
    async def scenario(world: World) -> None:
        delayed: list[Send] = []

        async def delay(send: Send) -> bytes:
            world.on_chunk = lambda send: send()
            delayed.append(send)
            raise Unknown("the frame is still on its way")

        await world.writer.put_many({b"warm": b"", b"up": b""})
        release = await world.lock(LOCKED_KEY)
        world.on_chunk = delay
        call = asyncio.create_task(world.writer.put_many(VALUES))
        await asyncio.sleep(1)
        assert written(await world.other.get_many(VALUES)) == VALUES.keys() - {LOCKED_KEY}
        release()
        await call
        await world.other.put(b"web/1", b"later")
        await delayed[0]()

        assert await world.other.get(b"web/1") == b"later"
        assert world.times_applied() == 2 + len(VALUES) + 1

    simulate(scenario)


def test_a_refused_chunk_is_not_split_if_an_earlier_attempt_overtakes_the_refusal() -> None:
    async def scenario(world: World) -> None:
        async def delay(first: Send) -> bytes:
            world.on_chunk = partial(overtake, first)
            raise Unknown("the frame is still on its way")

        async def overtake(first: Send, retry: Send) -> bytes:
            refusal = await retry()
            if kv.decode_reply(refusal).results == (LOCKED,):
                world.on_chunk = lambda send: send()
                release()
                await asyncio.sleep(0.3)
                await first()
                await world.other.put(b"web/1", b"later")
            return refusal

        await world.writer.put_many({b"warm": b"", b"up": b""})
        release = await world.lock(LOCKED_KEY)
        world.on_chunk = delay
        versions = await world.writer.put_many(VALUES)

        assert await world.other.get(b"web/1") == b"later"
        assert await world.other.get_row(b"web/2") == (b"new", versions[b"web/2"])
        assert world.times_applied() == 2 + len(VALUES) + 1

    simulate(scenario)


@pytest.mark.long
@pytest.mark.parametrize("newest", [1, 2, 3])
def test_bulk_writes_do_not_wait_for_an_upgrade(newest: int) -> None:
    async def scenario(world: World) -> None:
        await world.writer.put_many(VALUES, timeout=0.4)

        assert await world.other.get_many(VALUES) == VALUES

    simulate(scenario, older=newest)


@pytest.mark.long
def test_ttls_and_sessions_apply_to_every_key(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(asyncio, "to_thread", on_the_loop)

    async def scenario(world: World) -> None:
        writer, session = world.writer, world.writer.session()
        await writer.put_many(VALUES, ttl=100, session=session)
        await writer.put_many(VALUES, ttl=KEEP)
        assert all(90 < (left or 0) <= 100 for left in [await writer.remaining(k) for k in VALUES])
        assert all(session.position(shard_of(key)) != NO_POSITION for key in VALUES)

        rows = [
            {"key": f"web/{n}", "value": "v", "ttl": n % 2 * n * 10 or None} for n in range(100)
        ]
        (tmp_path / "in.jsonl").write_text("\n".join(map(json.dumps, rows)))
        await writer.import_file(tmp_path / "in.jsonl")
        for row in rows:
            left = await writer.remaining(row["key"])
            assert left == (row["ttl"] and pytest.approx(row["ttl"], abs=5))
        assert (world.sent(Commit), world.sent(Mutation)) == (3, 0)

    simulate(scenario)


@pytest.mark.long
def test_a_client_with_an_old_configuration_writes_every_key_once() -> None:
    async def scenario(world: World) -> None:
        await world.writer.get(b"fetches the configuration")
        owners = world.writer._operations.config.shards  # type: ignore[union-attr]
        for shard in (0, SHARDS - 1):  # The second is a home shard.
            number = await world.admin.move(ShardId(shard), 3 - owners[shard])  # type: ignore
        while not world.cluster.is_stable_at(number):  # noqa: ASYNC110 - nothing announces it
            await asyncio.sleep(0.01)

        await world.writer.put_many(VALUES)

        assert await world.other.get_many(VALUES) == VALUES
        assert world.times_applied() == len(VALUES) and not world.sent(Mutation)

    simulate(scenario, groups=2)


def test_a_transfer_throttles_its_shard_in_any_part_of_a_chunk(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    charged: list[tuple[ShardId, int]] = []

    async def scenario(world: World) -> None:
        await world.writer.put_many(VALUES)
        monkeypatch.setattr(TransferSource, "delay", lambda _, writes: charged.extend(writes))
        proposal = kv.Proposal(bytes(30 * len(VALUES)), world.last_chunk())
        await world.server()._throttle_writes([proposal])

    simulate(scenario)

    assert sorted(charged) == sorted((shard_of(key), 30) for key in VALUES)


def test_cancellation_releases_every_operation() -> None:
    async def scenario(world: World) -> None:
        await world.writer.put_many(VALUES)
        for call in (world.writer.put_many, world.writer.get_many):
            with pytest.raises(TimeoutError):
                await asyncio.wait_for(call(VALUES), 1e-6)

    simulate(scenario)


@pytest.mark.parametrize("seed", range(1, 9))
@pytest.mark.long
def test_histories_with_bulk_writers_are_strictly_serializable(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    results: list[object] = []
    parse = ChunkPending.parse_result
    monkeypatch.setattr(ChunkPending, "parse_result", lambda *a: results.append(a) or parse(*a))

    play(seed, ScenarioConfig(seconds=8, also=("bulk", "changes")))

    assert results, "no chunk was applied"

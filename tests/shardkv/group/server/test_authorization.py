"""Tests for prefix permissions on the native protocol, in a simulated cluster."""

import asyncio
from collections import deque
from itertools import product
from random import Random
from typing import Any, cast

import pytest

from labrpc.errors import Refused
from shardkv import PermissionDenied, Unauthenticated
from shardkv.access.permissions import KeyPermissions, unrestricted_prefixes
from shardkv.access.table import ALL, ANYBODY, User
from shardkv.client.engine.inner_forms import InnerForm
from shardkv.client.hint_nodes import HintNodes
from shardkv.client.own_writes import OwnWrites
from shardkv.common.transactions import Add, AtLeast, Value
from shardkv.common.types import DONE, KEEP, Answer, Code, Put
from shardkv.errors import OutcomeUnknown
from shardkv.frontend.authorized_store import AuthorizedStore
from shardkv.group.statemachine.rows import owner_key
from shardkv.protocol import change_feed, kv, list_pages, locks, reads
from shardkv.protocol.causal_tokens import NO_POSITION, ShardPosition
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import (
    BatchWrite,
    Check,
    CheckKind,
    Commit,
    Finish,
    ForgetOutcomes,
    Mutation,
    Op,
    OpenSession,
    OpenSessionFor,
    Participant,
    Prepare,
    ResolveOutcome,
    TransactionId,
)
from shardkv.protocol.files import (
    HIDDEN,
    Record,
    chunk_key,
    decode_head,
    idempotency_record_key,
    record_key,
)
from shardkv.protocol.hinted_handoff import HintedOp, HintedStatus
from shardkv.protocol.internal_keys import PUBSUB_PREFIX
from shardkv.protocol.kv import encode_message
from shardkv.protocol.redis_segments import homes_prefix
from shardkv.recipes import file_writer
from shardkv.recipes.lock_queue import claim_prefix as claims_of
from shardkv.redis.data.pubsub_messages import channel_prefix, message_key_prefix
from shardkv.store.async_store import AsyncStore
from simulator.node import HINTS
from tests.support.limited_users import SHARDS, AuthorizedCluster, key_in, shard_of, with_users
from tests.support.listing_replies import list_request
from tests.support.users import OPS, OTHER, READER, WATCHER, WRITER, user

WEB = KeyPermissions("web", (b"web/", b"\xff", b"\0"), (b"web/", b"\xff", b"\0"))
EXPIRED = Answer(Code.SESSION_EXPIRED)
DATA = Random(1).randbytes(600_000)
"""Enough data for two chunks."""
EVERY_SHARD = [key_in(shard, b"web/") for shard in range(SHARDS)]

# Which keys a prefix covers


@pytest.mark.parametrize(
    ("key", "is_covered"),
    [
        (b"web/a", True),
        (b"web", False),
        (b"website", False),
        (b"{web/7}name", True),
        (b"{web}/7", True),
        (b"{web/7", False),
        (b"{billing}web/", False),
        (b"billing{web/7}", False),
        (claims_of(b"web/jobs") + b"1", True),
        (claims_of(b"web") + b"1", False),
        (b"{web/a}/copy/1", True),
        (b"{web}/copy/1", False),
        (b"{web/queue}/list/1", True),
        (b"{web}/list/1", False),
        (PUBSUB_PREFIX + b"web/news}1", True),
        (PUBSUB_PREFIX + b"billing}1", False),
        (PUBSUB_PREFIX + b"web}/1", False),
        (PUBSUB_PREFIX + b"{web/7}news}1", True),
        (PUBSUB_PREFIX + b"\0}web/}1", False),
        (b"\xff\xff", True),
        (chunk_key("0" * 32, 0), False),
    ],
)
def test_derived_keys_are_authorized_as_their_owning_name(key: bytes, is_covered: bool) -> None:
    assert WEB.may_write(key) is WEB.may_read(key) is is_covered
    assert KeyPermissions("all", (ALL,), (ALL,)).may_write(key)


def test_listable_prefix_contains_only_readable_keys() -> None:
    pieces = (
        b"{",
        b"}",
        b"web",
        b"/",
        b"l",
        b"ock/",
        b"\0",
        PUBSUB_PREFIX[1:],
        b"\xff",
        HIDDEN[1:],
    )
    keys = [b"".join(some) for count in range(4) for some in product(pieces, repeat=count)]
    endings = [b"".join(two) for two in product((b"", b"ock/", *pieces), repeat=2)] + [b"/lock/"]
    for reach in (WEB, KeyPermissions("tags", (b"{web",), ())):
        for prefix in (*keys, b"{web}/", b"{web}/l", b"{{web}}/", b"{web/}/"):
            if reach.may_list(prefix):
                assert all(reach.may_read(prefix + ending) for ending in endings), prefix
            if prefix.startswith(unrestricted_prefixes(reach.reads)):
                assert reach.may_read(prefix), prefix
    assert all(map(WEB.may_list, (b"web/", b"{web/jobs}/lock/", PUBSUB_PREFIX + b"web/", b"\0\1")))


TEXTS = [b"".join(some) for count in range(6) for some in product((b"{", b"}", b"t"), repeat=count)]
TAGGED = [
    KeyPermissions("", (right,), (right,))
    for right in (b"{t}", b"{t}t", b"t{t}", b"t", b"{t", b"t}")
]


def test_hash_tag_prefix_covers_derived_keys_of_its_names() -> None:
    for right in (b"{t1}:", b"app:{t1}:"):
        reach, name = KeyPermissions("t1", (right,), (right,)), right + b"q"
        assert reach.may_write(homes_prefix(name) + b"0" * 16 + b"/7")
        assert reach.may_write(claims_of(name) + b"1") and reach.may_write_hinted(name)
        assert reach.may_write(channel_prefix(name) + b"0a")
        for prefix in (
            homes_prefix(name),
            claims_of(name),
            channel_prefix(name),
            message_key_prefix(right),
        ):
            assert reach.may_list(prefix), prefix


@pytest.mark.parametrize("reach", TAGGED, ids=lambda reach: reach.reads[0].decode())
def test_hash_tag_prefix_covers_no_derived_keys_of_other_names(reach: KeyPermissions) -> None:
    for name in TEXTS:
        is_own = reach.may_read(name)
        assert reach.may_read(channel_prefix(name) + b"0a") is is_own, name
        if message_key_prefix(name) != channel_prefix(name) and reach.may_list(
            message_key_prefix(name)
        ):
            for key in [
                message_key_prefix(name) + end for end in (b"", b"0", b":", b"}0", b"t}0", b"}}0")
            ]:
                assert reach.may_read(key), key
        for key in (
            channel_prefix(name) + b":",
            channel_prefix(name) + b"t",
        ):  # the name's subscribers receive these
            assert reach.may_write(key) is is_own, key
        # With its braces removed, a key may start with the prefix, whatever follows.
        place = homes_prefix(name)
        if reach.may_write(place + b"0") and not is_own:
            assert reach.may_write(place[: -len(b"/list/")] + b"/"), name
        if reach.may_list(place):
            assert all(reach.may_read(place + end) for end in (b"0", b"}", b"}/list/0")), name


# What users can do


async def write_file(clerk: AsyncStore, key: bytes, data: bytes = DATA) -> None:
    async with clerk.files.open(key, "wb") as file:
        await file.write(data)


async def read_file(clerk: AsyncStore, key: bytes) -> bytes:
    async with clerk.files.open(key) as file:
        return await file.read()


@pytest.mark.long
def test_restricted_user_can_use_all_features_within_its_prefix() -> None:
    async def scenario(world: AuthorizedCluster) -> None:
        world.change(WRITER._replace(reads=(b"shared/",)))
        web, reader = world.clerk(WRITER), world.clerk(READER)
        await world.ops.put("shared/open", "1")
        await web.txn([AtLeast("shared/open", 1)], [Add(key, 5) for key in EVERY_SHARD])
        await web.put("web/ends", "1", ttl=0.5)
        await web.append("web/ends", "2", ttl=KEEP)
        assert await web.persist("web/ends")

        async def move(transaction: Any) -> None:
            transaction.put(EVERY_SHARD[0], await transaction.get(EVERY_SHARD[-1]) + b"0")

        await web.transact(move)
        rows = await reader.snapshot(EVERY_SHARD)
        assert [row.value for row in rows.values()] == [b"50", b"5", b"5", b"5"]
        async with reader.watch("web/") as watch, web.lease(5) as lease:
            await lease.put("web/alive", "1")
            assert (await anext(watch)).key == b"web/alive"
            async with web.lock("web/jobs", ttl=5, value="first") as held:
                second = asyncio.ensure_future(world.clerk(WRITER).lock("web/jobs").acquire())
                await asyncio.sleep(6)
                assert (await reader.holder("web/jobs")).value == b"first"
                await held.put("web/fenced", "1")
                await write_file(held, b"web/file")
            await (await second).release()
            assert await reader.get("web/alive", consistency="stale") == b"1"
        assert await read_file(reader, b"web/file") == DATA
        await web.files.delete("web/file")
        await asyncio.sleep(6)
        nodes = world.cluster.nodes.values()
        assert not sum(
            group.resolver.resolved for n in nodes for group in n.assembly.groups.values()
        )

    with_users(scenario)


def test_denied_operation_does_not_fail_the_rest_of_the_frame() -> None:
    async def scenario(world: AuthorizedCluster) -> None:
        web = world.clerk(WRITER)
        mine, theirs, session = key_in(0, b"web/"), key_in(0, b"other/"), web.session()
        await web.txn([], [Put(mine, "0")])
        await web.put(mine, "0")
        said = await asyncio.gather(
            web.put(theirs, "1", session=session),
            web.append(mine, "1", session=session),
            web.get(theirs),
            web.txn([], [Put(key_in(1, b"web/"), "1"), Put(theirs, "1")], session=session),
            web.txn([], [Add(b"{%s}n" % mine, 7)], session=session),
            web.get(theirs, consistency="spread"),
            web.get(b"{%s}none" % mine, b"absent", consistency="spread"),
            return_exceptions=True,
        )
        refused = [isinstance(each, PermissionDenied) for each in said]
        assert refused == [True, False, True, True, False, True, False], said
        assert str(said[0]).startswith(f"user writer may not write '{theirs.decode()}'")
        assert (said[4].numbers[0], said[6]) == (7, b"absent")
        assert await web.get(mine, consistency="stale", session=session) == b"01"
        assert {*(await world.ops.get_many([theirs, key_in(1, b"web/")])).values()} == {None}

    with_users(scenario)


def test_denied_requests_log_nothing_and_anonymous_must_log_in() -> None:
    async def scenario(world: AuthorizedCluster) -> None:
        leader = world.cluster.servers(world.leader_of(0)[0])[0].replica
        await asyncio.sleep(1)  # The group raises its feature level first.
        before = leader.applied
        with pytest.raises(PermissionDenied, match="user watcher may not read or write any key"):
            await world.clerk(WATCHER).put(key_in(0, b"web/"), "1")
        assert isinstance(await world.ask(WATCHER, ForgetOutcomes(0)), kv.Denied)
        assert leader.applied == before

        world.change(guest := User(ANYBODY, reads=(b"public/",)))
        assert await world.clerk(guest).get("public/a") is None
        with pytest.raises(Unauthenticated):
            await world.clerk(guest).put("public/a", "1")

    with_users(scenario)


def test_list_stays_within_its_prefix_for_any_cursor() -> None:
    async def scenario(world: AuthorizedCluster) -> None:
        keys = [key_in(0, prefix) for prefix in (b"other/", b"web/", b"zoo/")]
        await world.ops.put_many(dict.fromkeys(keys, "1"))
        gid, to = world.leader_of(0)
        for after, listed in ((None, keys[1:2]), (b"a", keys[1:2]), (b"x", [])):
            asked = list_pages.encode_list(list_request(gid, b"web/", after=after))
            body = await world.connections(READER).call(to, list_pages.LIST, asked, timeout=5)
            assert list_pages.decode_list_reply(body).keys == listed

    with_users(scenario)


def test_a_range_or_count_must_lie_within_a_readable_prefix() -> None:
    async def scenario(world: AuthorizedCluster) -> None:
        await world.ops.put_many(dict.fromkeys(("other/a", "web/a", "web/b", "web0"), "1"))
        reader = world.clerk(READER)
        assert await reader.count("web/") == await reader.count(start="web/", end="web0") == 2
        page = await reader.list_page("web/", start="a", end="z", reverse=True)
        assert [row.key for row in page.rows] == [b"web/b", b"web/a"]
        for start, end in (("web/", None), ("web/", "web00"), ("other/", "web/b")):
            with pytest.raises(PermissionDenied):
                await reader.count(start=start, end=end)
            with pytest.raises(PermissionDenied):
                await reader.list_page(start=start, end=end, delimiter="/")

    with_users(scenario)


# Two users on one shard


async def session_of(world: AuthorizedCluster, one: User, shard: int) -> Any:
    return (await world.ask(one, OpenSession(shard))).details[0]


def shards_apart(world: AuthorizedCluster) -> tuple[int, int]:
    groups = {world.leader_of(shard)[0]: shard for shard in range(SHARDS)}
    first, second = groups.values()
    return first, second


async def elect(world: AuthorizedCluster, shard: int) -> None:
    leader = world.cluster.nodes[world.leader_of(shard)[1]]
    leader.crash()
    await asyncio.sleep(5)
    await leader.start()
    await asyncio.sleep(5)


def test_session_ownership_survives_elections_and_migration() -> None:
    """The owner's retry is applied once. No other user can read its result or use its sequence
    number."""

    async def scenario(world: AuthorizedCluster) -> None:
        mine, theirs = key_in(0, b"web/"), key_in(0, b"other/")
        session, operators = await session_of(world, WRITER, 0), await session_of(world, OPS, 0)
        append = Mutation(Op.APPEND, 0, session, 1, 1, mine, b"once")
        first = await world.ask(WRITER, append)
        await elect(world, 0)
        for _ in range(2):
            for number in (session, operators, 999):
                guess = Mutation(Op.PUT, 0, number, 9, 9, theirs, b"1")
                assert await world.ask(OTHER, guess) == EXPIRED
            assert await world.ask(WRITER, append) == first
            number = await world.controller.move(0, 3 - world.leader_of(0)[0])
            while not world.cluster.is_stable_at(number):  # noqa: ASYNC110 - nothing announces it
                await asyncio.sleep(0.1)
            for node in world.cluster.nodes.values():
                node.assembly.authorizing._owners.cache.clear()
        assert await world.ops.get_many([mine, theirs]) == {mine: b"once", theirs: None}

    with_users(scenario)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(2))
def test_restricted_user_gets_outcomes_despite_crashes_and_moves(seed: int) -> None:
    """As for an unrestricted user, its sessions and transactions remain its own."""

    async def scenario(world: AuthorizedCluster) -> None:
        rng, over = Random(seed), asyncio.Event()

        async def count(clerk: AsyncStore) -> int:
            done = 0
            while not over.is_set():
                await clerk.txn([], [Add(key, 1) for key in EVERY_SHARD], timeout=60)
                await clerk.append("web/log", "x", timeout=60)
                done += 1
                await asyncio.sleep(0.1)
            return done

        counting = asyncio.gather(*[count(world.clerk(WRITER)) for _ in range(2)])
        for _ in range(4):
            await asyncio.sleep(rng.uniform(0.5, 1))
            await world.controller.move(rng.randrange(SHARDS), rng.choice(world.cluster.gids))
            await asyncio.sleep(rng.uniform(0, 0.2))
            node = rng.choice([*world.cluster.nodes.values()])
            node.crash()
            await asyncio.sleep(3)
            await node.start()
        over.set()
        done = sum(await counting)
        assert done > 20
        assert {*(await world.ops.get_many(EVERY_SHARD)).values()} == {b"%d" % done}
        assert await world.ops.get("web/log") == b"x" * done

    with_users(scenario, seed=seed)


def test_user_cannot_resolve_another_users_transaction() -> None:
    async def scenario(world: AuthorizedCluster) -> None:
        home, away = shards_apart(world)
        here, there = key_in(home, b"web/"), key_in(away, b"web/")
        id_ = TransactionId(home, await session_of(world, WRITER, home), 1)
        own, others = await session_of(world, WRITER, away), await session_of(world, OTHER, away)
        commit = Commit(
            *id_, 1, (Participant(home, (), (BatchWrite(Op.PUT, here, b"1"),)),), (away,)
        )
        prepare = Prepare(away, own, 1, 1, id_, 1, (), (BatchWrite(Op.PUT, there, b"1"),))
        assert (await world.ask(WRITER, prepare)).code is Code.OK

        its = (Participant(home, (), (BatchWrite(Op.PUT, key_in(home, b"other/"), b"1"),)),)
        for command in (
            Finish(away, id_, True),
            Finish(away, id_, False),
            ResolveOutcome(*id_, 1),
            commit._replace(parts=its),
        ):
            assert await world.ask(OTHER, command) == EXPIRED, command
        # An abandoned participant makes its leader settle that sequence number and raise the floor.
        check = Check(CheckKind.VERSION, key_in(away, b"other/"), 0)
        lure = Prepare(away, others, 1, 1, id_._replace(seq=99), 99, (check,), ())
        assert await world.ask(OTHER, lure) == Answer(Code.TRANSACTION_NOT_FOUND)

        assert (await world.ask(WRITER, commit)).code is Code.OK
        assert await world.ask(OTHER, ForgetOutcomes(home, (id_,))) == EXPIRED
        assert await world.ask(WRITER, Finish(away, id_, True)) == DONE
        assert await world.ops.get_many([here, there]) == {here: b"1", there: b"1"}

    with_users(scenario)


def test_node_without_a_replica_asks_the_home_for_the_session_owner() -> None:
    """The node has no replica of the home shard's group."""

    async def scenario(world: AuthorizedCluster) -> None:
        session = (0, await session_of(world, WRITER, 0))
        owners = world.cluster.nodes["n1"].assembly.authorizing._owners
        owners._groups = {}
        assert await owners.lookup(session) == "writer"
        assert await owners.lookup((0, 999)) == await owners.lookup((SHARDS, 1)) == ""
        for name in ("n2", "n3"):
            world.cluster.nodes[name].crash()
        assert await owners.lookup((0, 998)) is None
        assert await owners.lookup(session) == "writer"

    with_users(scenario)


def test_session_owner_is_unforgeable_and_deleted_with_the_session() -> None:
    async def scenario(world: AuthorizedCluster) -> None:
        with pytest.raises(Refused, match="OpenSessionFor is no"):
            await world.ask(OPS, OpenSessionFor(0, "writer"))
        session = await session_of(world, WRITER, 0)
        gid, to = world.leader_of(0)
        group = world.cluster.nodes[to].assembly.groups[gid]
        key = owner_key(group.server.machine.row_range(0)[0], session)
        assert group.server.replica.store.reader.get(key) is not None
        await group.sessions.expire_all()
        assert group.server.replica.store.reader.get(key) is None

    with_users(scenario)


def test_client_keeps_working_when_authentication_is_enabled() -> None:
    """Sessions that the client opened earlier have no owner."""

    async def scenario(world: AuthorizedCluster) -> None:
        web = world.clerk(WRITER)
        for anybody in (User(ANYBODY, is_operator=True), User(ANYBODY)):
            world.change(anybody)
            await web.txn([], [Add(key, 1) for key in EVERY_SHARD])
            await web.append("web/a", "1")
        assert {*(await web.get_many(EVERY_SHARD)).values()} == {b"2"}
        assert await web.get("web/a") == b"11"

    with_users(scenario)


# Files


def test_knowing_a_file_id_does_not_allow_modifying_the_file() -> None:
    async def scenario(world: AuthorizedCluster) -> None:
        world.change(OTHER._replace(reads=(b"web/",)))
        await write_file(world.clerk(WRITER), b"web/file")
        file = decode_head((await world.ops._internals.read_row(b"web/file")).value).id
        chunk, record = chunk_key(file, 0), record_key(file)
        before = [await world.ops._internals.read_row(key) for key in (chunk, record)]
        own, version = Record(b"other/f", 2).encode(), before[1].version
        other = world.clerk(OTHER)
        for harm in (
            lambda: other._internals.set_ttls({chunk: 0}, 1000),
            lambda: other._internals.set_ttls({record: 0}, 1000),
            lambda: other.put(chunk, "x", ttl=600),
            lambda: other.put(chunk, "x", ttl=600, if_version=before[0].version),
            lambda: other.put(chunk_key(file, 7), "x", if_version=0),
            lambda: other.delete(chunk),
            lambda: other.delete(record),
            lambda: other.get(record),
            lambda: other.put(record, own),
            lambda: other.put(record, own, if_version=version),
            lambda: other.put(record_key("0" * 32), Record(b"web/f", 2).encode(), if_version=0),
            lambda: other.put(idempotency_record_key(b"n"), "x", ttl=600, if_version=0),
            lambda: other.list_page(HIDDEN + b"c/"),
            lambda: world.clerk(READER)._internals.set_ttls({chunk: 0}, 0),
            lambda: world.clerk(READER).put(chunk_key(file, 7), "x", ttl=600, if_version=0),
            lambda: world.clerk(WATCHER)._internals.read_row(chunk),
        ):
            with pytest.raises(PermissionDenied):
                await harm()
        session = await session_of(world, OTHER, shard := shard_of(record))
        early = Mutation(Op.PUT, shard, session, 1, 1, record, own, version + 1)
        assert (await world.ask(OTHER, early)).code is Code.VERSION_MISMATCH

        assert not await world.clerk(READER)._internals.set_ttls({chunk: 0}, None)
        assert [await world.ops._internals.read_row(key) for key in (chunk, record)] == before
        assert (await world.ops._internals.get_ttl(chunk)).left_ms is None
        assert await read_file(other, b"web/file") == DATA

    with_users(scenario)


def test_forged_file_head_cannot_read_another_users_file() -> None:
    """On this path, the node's own clerk reads the chunks."""

    async def scenario(world: AuthorizedCluster) -> None:
        await write_file(world.ops, b"web/file")
        head = (await world.ops._internals.read_row(b"web/file")).value
        assert head is not None
        await world.clerk(OTHER).txn([], [Put(b"other/file", InnerForm(head))])

        with pytest.raises(PermissionDenied, match="may not read this file"):
            await AuthorizedStore(world.ops, OTHER.permissions).files.open(b"other/file")
        async with AuthorizedStore(world.ops, READER.permissions).files.open(b"web/file") as file:
            assert await file.read() == DATA

    with_users(scenario)


def test_listing_keys_with_siblings_needs_sibling_read_permission() -> None:
    async def scenario(world: AuthorizedCluster) -> None:
        await world.ops.put(b"{web/7}/copy/" + b"0" * 16, "tea")
        with pytest.raises(PermissionDenied):
            await world.clerk(READER).with_copies("web/")
        world.change(READER._replace(reads=(b"web/", b"{web/")))
        assert await world.clerk(READER).with_copies("web/") == [b"web/7"]

    with_users(scenario)


def test_download_fails_when_read_permission_is_revoked() -> None:
    """A chunk that belongs to no file reads as absent, as it does after cleanup, so its reader is
    told that the file was replaced."""

    async def scenario(world: AuthorizedCluster) -> None:
        await write_file(world.ops, b"web/file")
        reader, unseen = world.clerk(READER), chunk_key("0" * 32, 0)
        await world.ops.put(unseen, "of a file that is being written")
        assert (
            (await reader._internals.read_row(unseen)).value
            is (await reader._internals.read_stale_row(unseen)).value
            is None
        )
        chunk = chunk_key(decode_head((await reader._internals.read_row(b"web/file")).value).id, 0)
        assert (
            await reader._internals.read_row(chunk)
            == await reader._internals.read_stale_row(chunk)
            == await world.ops._internals.read_row(chunk)
        )

        async with reader.files.open("web/file") as file:
            world.change(user("reader", reads=[b"else/"]))
            for read in (
                file.read,
                lambda: reader._internals.read_row(chunk),
                lambda: reader.get_with_ttl(chunk),
                lambda: reader.txn([Value(chunk, "a guess")]),
            ):
                with pytest.raises(PermissionDenied):
                    await read()

    with_users(scenario)


def test_a_slow_writer_keeps_its_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    """The writer may not change its chunks' TTL, so it renews them. It also touches its record."""
    monkeypatch.setattr(file_writer, "CHUNK_TTL_SECONDS", 2.0)
    monkeypatch.setattr(file_writer, "TOUCH_SECONDS", 0.0)

    async def scenario(world: AuthorizedCluster) -> None:
        web = world.clerk(WRITER)
        async with web.files.open("web/file", "wb") as file:
            await file.write(DATA)
            await asyncio.sleep(7)
        assert await read_file(web, b"web/file") == DATA

    with_users(scenario)


# Permission changes over time


def test_waiting_requests_are_reauthorized_before_the_reply() -> None:
    async def scenario(world: AuthorizedCluster) -> None:
        key, claim = key_in(0, b"web/"), b"{%s}/lock/" % key_in(0, b"web/")
        await world.ops.put_many({claim + b"1" * 32: "", key: "secret"}, ttl=600)
        await world.ops.put(mine := claim + b"2" * 32, "", ttl=600)
        (gid, to), ask = world.leader_of(0), world.connections(WRITER).call
        session = await session_of(world, WRITER, 0)
        server = world.cluster.nodes[to].assembly.groups[gid].server
        place = change_feed.WatchPosition(
            (0,), ShardPosition(server.machine.epoch(0), server.replica.applied)
        )
        page = list_request(gid, b"web/")
        put = encode(Mutation(Op.PUT, 0, session, 1, 1, key, b"new"))
        asked = {
            kv.KV: kv.encode_frame(gid, 0, [kv.Get(key), put], wants_epochs=True),
            reads.READ: reads.encode_read(
                reads.ReadFrame(gid, 0, False, 0, (reads.KeyRead(key, NO_POSITION),))
            ),
            list_pages.LIST: list_pages.encode_list(page),
            change_feed.CHANGE_FEED: change_feed.encode_feed_request(
                change_feed.ChangeFeedRequest(gid, 0, 5000, b"web/", False, (place,))
            ),
            locks.QUEUE: encode_message(locks.QueueRequest(gid, 0, 500, claim, mine)),
        }
        server.incoming.hold(0)
        waiting = asyncio.gather(
            *[ask(to, method, body, timeout=9) for method, body in asked.items()],
            return_exceptions=True,
        )
        await asyncio.sleep(0.05)

        world.change(user("writer", writes=[b"else/"]))
        server.incoming.release(0)

        frame, read, *others = await waiting
        unread, written = kv.decode_reply(frame).results
        assert (unread, written.code) == (kv.FailureReason.REPLY_FULL, Code.OK)
        assert isinstance(reads.decode_read_reply(read).results[0], kv.Denied)
        assert [getattr(each, "code", each) for each in others] == ["PERMISSION_DENIED"] * 3

    with_users(scenario)


@pytest.mark.parametrize("is_removed", [True, False])
def test_a_revocation_ends_writes_watches_and_leases(is_removed: bool) -> None:
    async def scenario(world: AuthorizedCluster) -> None:
        web = world.clerk(WRITER)
        async with web.watch("web/w") as watch, web.lease(5) as lease:
            await lease.put("web/alive", "1")
            await asyncio.sleep(0.1)
            if is_removed:
                world.change(without="writer")
            else:
                world.change(user("writer", writes=[b"else/"]))
            await world.ops.put("web/w", "secret")
            async with asyncio.timeout(1):
                for refused in (
                    lambda: anext(watch),
                    lambda: web.put("web/a", "1"),
                    lambda: web.txn([], [Put(key, "1") for key in EVERY_SHARD]),
                ):
                    with pytest.raises(PermissionDenied):
                        await refused()
            async with asyncio.timeout(3):
                await lease.lost.wait()

    with_users(scenario)


def test_a_revocation_ends_a_quiet_watch_and_its_cache_and_no_other() -> None:
    async def scenario(world: AuthorizedCluster) -> None:
        web, reader = world.clerk(WRITER), world.clerk(READER)
        await web.put("web/a", "1")
        async with web.watch("web/") as ends, reader.watch("web/") as stays:
            async with web.cache("web/") as cache:
                assert [await cache.get("web/a") for _ in range(2)] == [b"1"] * 2
                await asyncio.sleep(1)
                world.change(user("writer", writes=[b"else/"]))
                await asyncio.sleep(0.5)
                for refused in (lambda: cache.get("web/a"), lambda: anext(ends)):
                    with pytest.raises(PermissionDenied):
                        async with asyncio.timeout(0.2):
                            await refused()
            await world.ops.put("web/a", "2")
            assert (await anext(stays)).value == b"2"

    with_users(scenario)


def test_write_denied_on_retry_has_an_unknown_outcome() -> None:
    async def scenario(world: AuthorizedCluster) -> None:
        key, web = key_in(0, b"web/"), world.clerk(WRITER)
        await web.put(key, "0")
        transport = web._operations._transport
        call = transport.call

        async def unanswered(*asked: Any, timeout: float) -> bytes:
            await call(*asked, timeout=timeout)
            world.change(user("writer", writes=[b"else/"]))
            transport.call = call
            return b"what nobody can read"

        transport.call = unanswered
        with pytest.raises(OutcomeUnknown, match="may have been applied: user writer"):
            await web.put(key, "1")
        assert await world.ops.get(key) == b"1"

    with_users(scenario)


def test_hinted_writes_are_authorized_by_key() -> None:
    async def scenario(judged: AuthorizedCluster) -> None:
        node = judged.cluster.nodes["n1"]
        assert node.assembly is not None
        hint_queue = node.assembly.start_hinted_handoff(
            node.drive.disk(HINTS), [""], wall_ms=lambda: 0
        )
        others = [one.address for one in judged.cluster.nodes.values() if one is not node]
        judged.cluster.network.isolate(node.address, others)
        await asyncio.sleep(3)
        writer, reader = [
            HintNodes(
                cast(Any, judged.connections(who)),
                lambda: [node.address],
                OwnWrites(deque(), Random(who.name)),
            )
            for who in (WRITER, READER)
        ]

        await writer.request(HintedOp.PUT, b"web/a", b"1", 5)
        assert (await reader.request(HintedOp.GET, b"web/a", None, 5))[:5] == (
            HintedStatus.DONE,
            0,
            b"1",
            "n1",
            "",
        )
        for asked in (
            reader.request(HintedOp.DELETE, b"web/a", None, 5),
            writer.request(HintedOp.GET, b"billing", None, 5),
            writer.request(HintedOp.PUT, b"billing", b"1", 5),
            writer.request(
                HintedOp.PUT, b"{web}/lock", b"1", 5
            ),  # its sibling would be a claim on that lock
        ):
            with pytest.raises(PermissionDenied):
                await asked
        assert hint_queue.counts["kept"] == 1

    with_users(scenario)

"""Tests large collections of users whose permissions cover only some keys."""

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from random import Random

import pytest

from shardkv.access.table import User
from shardkv.access.tokens import Credential
from shardkv.client.engine.inner_forms import allow_collection
from shardkv.errors import Unauthenticated
from shardkv.protocol.access import Identity
from shardkv.protocol.redis_segments import homes_prefix
from shardkv.redis import row_reader, segment_gc
from shardkv.redis.accounts import StoreSession
from shardkv.redis.data.values import decode_value, encode_head
from shardkv.redis.gateway import Gateway
from tests.support.limited_users import AuthorizedCluster, with_users
from tests.support.redis_cluster import Client
from tests.support.redis_large import (
    ADD,
    KINDS,
    MEMBERS,
    READ_ALL,
    fill,
    filling,
    leaked,
    members,
    rename_in_place,
    stored,
    tiny,  # noqa: F401
)
from tests.support.users import OPS, OTHER, READER, WRITER, secret, user

pytestmark = pytest.mark.usefixtures("tiny")


class Users:
    """One gateway in front of a cluster that enforces permissions. It is also the `Store`."""

    def __init__(self, cluster: AuthorizedCluster) -> None:
        self.cluster, self.ops = cluster, cluster.ops
        self._users: dict[str, User] = {}
        time = asyncio.get_running_loop().time
        self.gateway = Gateway(self, lambda: 1_700_000_000 + time(), Random(0))
        self.gateway.timer = time

    @asynccontextmanager
    async def open_session(
        self, credential: Credential
    ) -> AsyncIterator[tuple[StoreSession, Identity]]:
        if credential.name not in self._users:
            raise Unauthenticated

        async def who(is_used: bool) -> Identity:
            now = self._users[credential.name]
            return Identity(now.name, now.is_operator, now.reads, now.writes)

        yield StoreSession(self.cluster.clerk(self._users[credential.name]), who), await who(False)

    async def salt(self) -> bytes:
        return b""

    async def client(self, one: User) -> Client:
        """Create or update a user, and log in."""
        self._users[one.name] = one
        self.cluster.change(one)
        client = Client(self.gateway)
        assert await client.ask(["AUTH", secret(one.name).token]) == "OK"
        return client


def run_scenario(scenario: Callable[[Users], Awaitable[None]]) -> None:
    async def main(cluster: AuthorizedCluster) -> None:
        users = Users(cluster)
        await users.gateway.accounts.check_cluster()
        try:
            await scenario(users)
        finally:
            for connection in [*users.gateway.connections.values()]:
                connection.abort()
            await asyncio.sleep(0)
            await users.gateway.accounts.close()

    with_users(main)


@pytest.mark.long
@pytest.mark.parametrize("kind", KINDS)
def test_prefix_permissions_apply_to_large_collections(kind: str) -> None:
    async def scenario(users: Users) -> None:
        writer, reader, other = [await users.client(each) for each in (WRITER, READER, OTHER)]
        await fill(writer, kind, "web/k")
        assert await members(writer, kind, "web/k") == MEMBERS
        assert await members(reader, kind, "web/k") == MEMBERS
        before = await stored(users.ops)

        read = READ_ALL[kind].format("web/k")
        for command in (read, "COPY web/k other/k", "RENAME web/k other/k", "TYPE web/k"):
            assert (await other.ask(command)).startswith("NOPERM"), command
        for command in (ADD[kind].format("web/k", "new", 99), "DEL web/k", "COPY web/k web/c"):
            assert (await reader.ask(command)).startswith("NOPERM"), command
        assert (await writer.ask("RENAME web/k other/k")).startswith("NOPERM")
        assert (await reader.ask("MULTI", *filling(kind, "web/n"), "EXEC")).startswith("NOPERM")
        assert await stored(users.ops) == before

        for command in ("COPY web/k web/c", "RENAME web/k web/r", "DEL web/c", "UNLINK web/r"):
            assert await writer.ask(command) in (1, "OK")
            assert not await leaked(users.ops), command
        assert not await stored(users.ops)

    run_scenario(scenario)


@pytest.mark.long
@pytest.mark.parametrize("key", ["web/{tag}", "{web/7}k", "web/a}b", "web/{a", "web/}/list/"])
def test_permission_on_a_key_with_braces_covers_its_segments(key: str) -> None:
    async def scenario(users: Users) -> None:
        writer = await users.client(WRITER)
        await fill(writer, "set", key)
        assert await members(await users.client(READER), "set", key) == MEMBERS
        assert await writer.ask(f"DEL {key}") == 1
        assert not await leaked(users.ops)

    run_scenario(scenario)


def test_cached_segments_are_not_served_after_a_permission_is_revoked() -> None:
    async def scenario(users: Users) -> None:
        client = await users.client(WRITER)
        await fill(client, "hash", "web/k")
        assert await members(client, "hash", "web/k") == MEMBERS

        users.cluster.change(WRITER._replace(writes=(b"else/",)))

        for command in ("HGETALL web/k", f"HSETNX web/k {MEMBERS[0]} v", "LPUSH web/k x"):
            assert (await client.ask(command)).startswith("NOPERM"), command

    run_scenario(scenario)


@pytest.mark.long
def test_a_rejected_commit_leaves_no_staged_segments() -> None:
    async def scenario(users: Users) -> None:
        await fill(await users.client(WRITER), "list", "web/k")
        client = await users.client(user("both", reads=[b"web/"], writes=[b"other/"]))

        assert (await client.ask("RENAME web/k other/k")).startswith("NOPERM")
        assert not await leaked(users.ops)
        reply = await client.ask("MULTI", "COPY web/k other/k", "COPY web/k web/c", "EXEC")
        assert reply.startswith("NOPERM")
        assert not await leaked(users.ops)

    run_scenario(scenario)


def test_a_head_that_names_an_ordinary_key_as_its_home_is_corrupt() -> None:
    """Otherwise, a user with more permissions would delete that key along with the collection."""

    async def scenario(users: Users) -> None:
        await fill(await users.client(WRITER), "set", "web/k")
        await users.ops.put("other/kept", "1")
        value = decode_value((await users.ops._internals.read_row(b"web/k")).value)
        value.home = b"other/kept"
        await users.ops.put("web/k", allow_collection(encode_head(value)))

        assert await (await users.client(OPS)).ask("DEL web/k web/none") == 1
        assert await users.ops.get("other/kept") == b"1"

    run_scenario(scenario)


@pytest.mark.long_except("delete", "modify")
@pytest.mark.parametrize(
    ("command", "reply"),
    [
        ("DEL web/k web/none", "1"),
        ("SUNIONSTORE web/k web/none", "0"),
        (f"SREM web/k {' '.join(MEMBERS[1:])}", "ERR this value was changed"),
        ("RENAME web/k web/new", "ERR this value was changed"),
    ],
    ids=["delete", "overwrite", "modify", "rename"],
)
def test_a_head_that_names_the_home_of_another_collection_cannot_damage_it(
    command: str, reply: str
) -> None:
    async def scenario(users: Users) -> None:
        ops = await users.client(OPS)
        await fill(ops, "set", "other/k")
        value = decode_value((await users.ops._internals.read_row(b"other/k")).value)
        value.owner = b"web/k"
        await users.ops.put("web/k", allow_collection(encode_head(value)))

        assert str(await ops.ask(command)).startswith(reply)
        await users.ops.delete("web/k")
        assert not await leaked(users.ops)
        assert await members(ops, "set", "other/k") == MEMBERS

    run_scenario(scenario)


async def is_all_under(users: Users, name: bytes) -> bool:
    """Return whether the store holds only this collection, without waiting for any cleanup."""
    rows = await stored(users.ops)
    return name in rows and all(key.startswith(homes_prefix(name)) for key in rows.keys() - {name})


@pytest.mark.long_except("rename-list")
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(
    "commands",
    [
        ["RENAME web/k other/k"],
        ["RENAMENX web/k other/k"],
        ["MULTI", "RENAME web/k web/t", "RENAME web/t other/k", "EXEC"],
        ["MULTI", "RENAME web/k other/k", "MOVE other/k 1", "EXEC", "SELECT 1", "MOVE other/k 0"],
    ],
    ids=["rename", "renamenx", "twice", "move"],
)
def test_a_renamed_collection_has_only_the_permissions_of_its_new_name(
    commands: list[str], kind: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def scenario(users: Users) -> None:
        ops, other = await users.client(OPS), await users.client(OTHER)
        await fill(ops, kind, "web/k")
        await ops.ask("EXPIRE web/k 1000")
        with monkeypatch.context() as patch:  # The collection is larger than a run may read.
            patch.setattr(row_reader, "ROWS_BYTES_MAX", 700)
            assert await ops.ask(*commands) in ("OK", 1, ["OK", "OK"])

        assert await is_all_under(users, b"other/k")
        assert await other.ask(ADD[kind].format("other/k", "new", 99)) in (1, 31, "99-1")
        assert await members(other, kind, "other/k") == [*MEMBERS, "new"]
        assert await members(await users.client(OPS), kind, "other/k") == [*MEMBERS, "new"]
        assert await other.ask("TTL other/k") > 900
        assert not await leaked(users.ops)

    run_scenario(scenario)


@pytest.mark.long
def test_a_rename_takes_new_elements_along_and_leaves_deleted_ones_behind() -> None:
    async def scenario(users: Users) -> None:
        ops = await users.client(OPS)
        await fill(ops, "set", "web/k")
        await ops.ask(f"SREM web/k {MEMBERS[0]}")
        assert any(MEMBERS[0].encode() in row for row in (await stored(users.ops)).values())
        new = [f"new-{at:02}" for at in range(40)]

        await ops.ask("MULTI", "RENAME web/k other/k", f"SADD other/k {' '.join(new)}", "EXEC")

        assert await is_all_under(users, b"other/k")
        assert not any(MEMBERS[0].encode() in row for row in (await stored(users.ops)).values())
        assert await members(ops, "set", "other/k") == MEMBERS[1:] + new

    run_scenario(scenario)


@pytest.mark.long
@pytest.mark.parametrize("kind", KINDS)
def test_a_collection_that_0_9_renamed_moves_with_its_next_write(kind: str) -> None:
    async def scenario(users: Users) -> None:
        ops, other = await users.client(OPS), await users.client(OTHER)
        await fill(ops, kind, "web/k")
        with pytest.MonkeyPatch.context() as patch:
            rename_in_place(patch)
            assert await ops.ask("RENAME web/k other/k") == "OK"
        assert await members(ops, kind, "other/k") == MEMBERS
        assert (await members(other, kind, "other/k")).startswith("NOPERM")

        await ops.ask(ADD[kind].format("other/k", "new", 99))

        assert await is_all_under(users, b"other/k")
        for client in (ops, other):
            assert await members(client, kind, "other/k") == [*MEMBERS, "new"]

    run_scenario(scenario)


def test_the_owner_of_a_database_frees_its_segments_with_flushdb() -> None:
    async def scenario(users: Users) -> None:
        await fill(await users.client(WRITER), "set", "web/k")
        client = await users.client(user("one", writes=[b"\0\1"]))
        await client.ask("SELECT 1")
        await fill(client, "set", "k")

        assert await client.ask("FLUSHDB") == "OK"
        assert not await leaked(users.ops)

    run_scenario(scenario)


def test_user_without_sweep_permission_does_not_block_segment_gc(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def scenario(users: Users) -> None:
        client = await users.client(user("databases", writes=[b"\0"]))
        await client.ask("SELECT 1")
        await fill(client, "set", "k")
        await client.ask("PEXPIRE k 1")
        await asyncio.sleep(2)
        assert await leaked(users.ops)

        await users.client(OPS)
        await asyncio.sleep(3)
        assert not await leaked(users.ops)

    monkeypatch.setattr(segment_gc, "RECHECK_SECONDS", 1)
    run_scenario(scenario)

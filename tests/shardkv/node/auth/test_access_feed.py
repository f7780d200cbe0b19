"""Tests for propagating permissions to a node, and its behavior when cut off, in virtual time."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from labrpc.sim.loop import run
from labrpc.transport import Address
from shardctrler.types import Access
from shardkv.access.table import ANYBODY, SecretKind, StoredSecret, User, UserTable, encode_table
from shardkv.access.tokens import Credential, digest_of
from shardkv.datadir import access_file, node_directory
from shardkv.errors import InvalidCredentials, Unavailable
from shardkv.group.server.config_feed import WATCH_SECONDS, ConfigFeed
from shardkv.node.auth.access_feed import AccessFeed
from tests.support.controllers import ControllerWorld, group

SHOWN = Credential("web", b"w" * 32)
OPS = User("ops", is_operator=True, certificates=("ops.example",))
WEB = User("web", secrets=(StoredSecret(SecretKind.TOKEN, digest_of(SHOWN.secret)),))
WITHOUT = encode_table(UserTable(bytes(16), (User(ANYBODY), OPS)))
WITH = encode_table(UserTable(bytes(16), (User(ANYBODY), OPS, WEB)))


async def run_inline(work: Callable[[], None]) -> None:
    work()


async def sign() -> None:
    """Do nothing in place of writing the directory's format marker."""


class Hearing:
    """A node that follows a simulated controller, and its data directory."""

    def __init__(self, world: ControllerWorld, directory: Path, **options: Any) -> None:
        self.world, self.client = world, world.client()
        self.feed = ConfigFeed(self.client, world.chance.rng("feed"))
        self.access = AccessFeed(directory, run_inline, proves=True, **options)
        self.authenticator = self.access.authenticator

    def start(self) -> "Hearing":
        self.access.start(self.client, self.feed, self.world.chance.rng("access"), sign)
        self.feed.start()
        return self

    async def until_received(self, version: int) -> float:
        began = asyncio.get_running_loop().time()
        await self.world.until(
            lambda: self.authenticator.has_table and self.authenticator.users.version == version
        )
        return asyncio.get_running_loop().time() - began

    async def close(self) -> None:
        await self.access.close()
        await self.feed.close()

    def cut_off(self) -> None:
        here = self.client._transport.address  # type: ignore[attr-defined]
        self.world.network.isolate(here, [Address(name) for name in self.world.nodes])


def test_permission_changes_propagate_quickly_and_are_persisted(tmp_path: Path) -> None:
    async def main() -> None:
        world = ControllerWorld(1)
        await world.start()
        ops, node = world.client(), Hearing(world, tmp_path).start()
        await node.until_received(0)

        first = await ops.set_access(WITHOUT, expected=0)
        assert await node.until_received(first.version) < 0.3
        second = await ops.set_access(WITH, expected=first.version)
        assert await node.until_received(second.version) < 0.3
        await node.close()

        assert (tmp_path / access_file.FILE).stat().st_mode & 0o777 == 0o600
        again = Hearing(world, tmp_path)  # not started, so it has only its file
        assert await again.authenticator.authenticate(SHOWN) == WEB

    run(main())


def test_unknown_login_triggers_rate_limited_table_refresh(tmp_path: Path) -> None:
    """The node asks the controller before it rejects a login, but not for every wrong secret,
    because guesses would then overload the controller."""

    async def main() -> None:
        world = ControllerWorld(2)
        await world.start()
        node = Hearing(world, tmp_path).start()
        first = await world.client().set_access(WITHOUT, expected=0)
        await node.until_received(first.version)
        await node.feed.close()  # the node receives no more change events

        await world.client().set_access(WITH, expected=first.version)
        assert await node.authenticator.authenticate(SHOWN) == WEB

        before, began = world.network.counts.calls, asyncio.get_running_loop().time()
        wrong = [
            node.authenticator.authenticate(Credential("web", bytes([n] * 32))) for n in range(100)
        ]
        refused = await asyncio.gather(*wrong, return_exceptions=True)
        assert {type(error) for error in refused} == {InvalidCredentials}
        assert world.network.counts.calls - before < 5
        assert asyncio.get_running_loop().time() - began < 1.5

    run(main())


@pytest.mark.parametrize(
    ("written", "is_known"),
    [
        (None, True),
        (b"", False),
        (b"damaged, and not short either", False),
    ],
    ids=["of an older version", "new", "damaged"],
)
def test_node_without_user_table_rejects_all_logins(
    written: bytes | None, is_known: bool, tmp_path: Path
) -> None:
    async def main() -> None:
        if written is not None:
            (tmp_path / access_file.FILE).write_bytes(written)
        world = ControllerWorld(3)
        await world.start()
        node = Hearing(world, tmp_path)

        assert node.authenticator.has_table is is_known
        node.access.expect_user_table()  # the cluster had users, so the file must have been lost
        with pytest.raises(Unavailable, match="not received the user table"):
            await node.authenticator.authenticate(None)

        version = (await world.client().set_access(WITH, expected=0)).version
        node.start()
        await node.until_received(version)
        assert await node.authenticator.authenticate(SHOWN) == WEB

    run(main())


def test_access_file_detects_single_bit_flips(tmp_path: Path) -> None:
    access_file.write(tmp_path, Access(7, WITH))
    file = tmp_path / access_file.FILE
    whole = file.read_bytes()
    assert access_file.read(tmp_path) == Access(7, WITH)

    for at in range(len(whole)):
        file.write_bytes(whole[:at] + bytes([whole[at] ^ 1]) + whole[at + 1 :])
        assert access_file.read(tmp_path) is None


def test_new_node_is_open_until_first_configuration(tmp_path: Path) -> None:
    """Once a configuration exists, the node may hold keys."""

    async def main() -> None:
        (tmp_path / access_file.FILE).touch()
        (tmp_path / node_directory.NEW_FILE).touch()
        world = ControllerWorld(4)
        await world.start()
        node = Hearing(world, tmp_path)
        assert node.authenticator.is_bootstrapping
        assert not node.authenticator.has_users
        notified: list[bool] = []
        node.authenticator.listen(lambda: notified.append(node.authenticator.has_users))

        await world.client().join([group(1)])
        node.feed.start()
        await world.until(lambda: node.feed.number > 0)
        node.access.start(node.client, node.feed, world.chance.rng("access"), sign)
        await node.until_received(0)

        assert notified == [True, False]

    run(main())


def test_cluster_bootstrapped_with_auth_is_never_open(tmp_path: Path) -> None:
    async def main() -> None:
        (tmp_path / access_file.FILE).touch()
        (tmp_path / node_directory.NEW_FILE).touch()
        world = ControllerWorld(7)
        await world.start()
        node = Hearing(world, tmp_path, needs_users=True).start()
        await asyncio.sleep(10)
        assert not node.authenticator.is_bootstrapping and not node.authenticator.has_table

        await node.until_received((await world.client().set_access(WITH, expected=0)).version)
        assert node.authenticator.users.is_protected

    run(main())


def test_admin_password_holds_clients_of_an_open_cluster_back(tmp_path: Path) -> None:
    async def main() -> None:
        world = ControllerWorld(7)
        await world.start()
        node = Hearing(world, tmp_path, needs_users=True)
        assert not node.authenticator.has_table
        node.start()
        await asyncio.sleep(10)
        assert node.access.lacks_users and not node.authenticator.has_table

    run(main())


def test_failed_logins_do_not_make_user_table_stale(tmp_path: Path) -> None:
    """While a failed login triggers a refresh, the last contact with the controller still
    counts."""

    async def main() -> None:
        world = ControllerWorld(8)
        await world.start()
        version = (await world.client().set_access(WITH, expected=0)).version
        node = Hearing(world, tmp_path, age_max=5.0).start()
        await node.until_received(version)
        await asyncio.sleep(100)

        wrong = asyncio.ensure_future(node.authenticator.authenticate(Credential("web", bytes(32))))
        while not wrong.done():
            assert node.access.age < 5
            await asyncio.sleep(0.0001)
        assert isinstance(wrong.exception(), InvalidCredentials)

    run(main())


@pytest.mark.long
def test_long_partitioned_node_rejects_all_logins(tmp_path: Path) -> None:
    async def main() -> None:
        world = ControllerWorld(5)
        await world.start()
        version = (await world.client().set_access(WITH, expected=0)).version
        node = Hearing(world, tmp_path, age_max=60.0).start()
        await node.until_received(version)
        await asyncio.sleep(300)
        assert node.access.age < 5
        assert await node.authenticator.authenticate(SHOWN) == WEB

        node.cut_off()
        await asyncio.sleep(50)
        assert await node.authenticator.authenticate(SHOWN) == WEB
        await asyncio.sleep(20)
        assert node.access.age > 60
        with pytest.raises(Unavailable):
            await node.authenticator.authenticate(SHOWN)

        world.network.heal()
        assert await node.until_received(version) < 5

    run(main())


def test_user_table_version_never_goes_backward(tmp_path: Path) -> None:
    """An older table would restore a removed user."""

    async def main() -> None:
        world = ControllerWorld(6)
        await world.start()
        version = (await world.client().set_access(WITH, expected=0)).version
        access_file.write(tmp_path, Access(version + 1, WITHOUT))
        node = Hearing(world, tmp_path).start()
        await asyncio.sleep(5)

        with pytest.raises(InvalidCredentials):
            await node.authenticator.authenticate(SHOWN)

    run(main())


def test_an_update_is_retried_after_the_file_could_not_be_written(tmp_path: Path) -> None:
    async def full(_: Callable[[], None]) -> None:
        raise OSError("no space left on device")

    async def main() -> None:
        world = ControllerWorld(1)
        await world.start()
        node = Hearing(world, tmp_path).start()
        await node.until_received(0)
        reported: list[dict[str, Any]] = []
        asyncio.get_running_loop().set_exception_handler(
            lambda _, context: reported.append(context)
        )

        node.access._run_in_thread = full
        table = await world.client().set_access(WITH, expected=0)
        await world.until(lambda: bool(reported))
        node.access._run_in_thread = run_inline
        assert await node.until_received(table.version) < 5

    run(main())


@pytest.mark.parametrize("seed", range(6))
def test_user_table_arrives_from_new_leader_if_old_one_hangs(seed: int, tmp_path: Path) -> None:
    async def main() -> None:
        world = ControllerWorld(seed)
        await world.start()
        node = Hearing(world, tmp_path).start()
        await node.until_received(0)
        await asyncio.sleep(2 + seed / 3)
        hung = node.client.leader
        assert hung is not None
        ops = world.client()
        clients = [each._transport.address for each in (ops, node.client)]  # type: ignore[attr-defined]
        world.network.isolate(hung, [*map(Address, world.nodes.keys() - {hung}), *clients])

        table = await ops.set_access(WITH, expected=0)
        assert await node.until_received(table.version) < WATCH_SECONDS + 0.2

    run(main())

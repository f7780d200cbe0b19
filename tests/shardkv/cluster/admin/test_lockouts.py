"""Tests that no change to the users takes away a last valid credential by accident."""

from functools import partial

import pytest

from labrpc.sim.loop import run
from labrpc.transport import Address
from shardctrler.setting_types import ClusterSettings
from shardctrler.settings import settings_command
from shardkv.access.table import ANYBODY, SecretKind, StoredSecret, User, UserTable
from shardkv.cluster.admin import users
from shardkv.cluster.admin.users import UserAdmin
from shardkv.errors import InvalidArgument
from shardkv.protocol import access, admin
from shardkv.protocol.access import AccessStatus
from shardkv.protocol.command_codec import NEWEST_FORMAT
from tests.support.controllers import ControllerWorld
from tests.support.users import SALT

NOW = 1_000_000
NEVER, PAST, SOON, LATER = 0, NOW - 60, NOW + 60, NOW + 86_400
PASSWORD = StoredSecret(SecretKind.PASSWORD, b"p" * 32)


def tokens(*expiries: int) -> tuple[StoredSecret, ...]:
    return tuple(
        StoredSecret(SecretKind.TOKEN, bytes([number]) * 32, expires)
        for number, expires in enumerate(expiries)
    )


def table_of(*listed: User) -> UserTable:
    return UserTable(SALT, (User(ANYBODY), *listed))


@pytest.mark.parametrize(
    ("expiries", "kept"),
    [
        pytest.param((NEVER, PAST), 0, id="the newest has expired"),
        pytest.param((NEVER, NOW), 0, id="the newest expires this second"),
        pytest.param((NEVER, LATER, PAST), 1, id="rotation to an expiring token"),
        pytest.param((LATER, LATER), 1, id="equal expiry times"),
        pytest.param((SOON, SOON), 1, id="none lasts longer"),
        pytest.param((PAST, PAST - 1), 0, id="our clock may be ahead"),
    ],
)
def test_dropping_old_tokens_keeps_the_newest_valid_one(
    expiries: tuple[int, ...], kept: int
) -> None:
    held = tokens(*expiries)
    table = table_of(User("web", secrets=(PASSWORD, *held)))

    after = users.without_old_tokens(table, "web", now=NOW)

    assert after == table_of(User("web", secrets=(PASSWORD, held[kept])))


def test_a_lasting_token_is_not_dropped_for_one_that_is_about_to_expire() -> None:
    table = table_of(User("web", secrets=tokens(NEVER, SOON)))

    with pytest.raises(InvalidArgument, match="expires within 5 minutes"):
        users.without_old_tokens(table, "web", now=NOW)


async def admin_of(table: UserTable, *, asks_certificates: bool = False) -> UserAdmin:
    """Return an admin, whose clock shows `NOW`, of a simulated controller with this table."""
    world = ControllerWorld(1)
    await world.start()
    await world.register_nodes(controller := world.client())
    level = ClusterSettings(feature_level=NEWEST_FORMAT)
    await controller.update_settings(lambda view: settings_command(view, level), None)

    async def reply(message: AccessStatus, _: bytes) -> bytes:
        return admin.encode(message)

    for name in world.nodes:
        serve = world.network.process(Address(name)).serve  # type: ignore[attr-defined]
        serve(access.VERSION, partial(reply, AccessStatus(9, 0, b"same", int(asks_certificates))))
    made = partial(UserAdmin, world.network.transport(Address("admin")), world.client(), bytes)
    await made().change(lambda _: table)
    return made(lambda: NOW)


@pytest.mark.long_except("expiring-drop the password")
@pytest.mark.parametrize(
    "edit",
    [
        partial(users.with_user_removed, name="ops"),
        partial(users.with_password, name="ops", password=None),
        partial(users.with_permissions, name="ops", permissions=users.NO_PERMISSIONS),
    ],
    ids=["remove", "drop the password", "demote"],
)
@pytest.mark.parametrize(
    ("other", "asks_certificates", "is_allowed"),
    [
        (User("other", True, secrets=tokens(PAST)), False, False),
        (User("other", True, secrets=tokens(SOON)), False, False),
        (User("other", True, secrets=tokens(LATER)), False, True),
        (User("other", True, certificates=("other.example",)), False, False),
        (User("other", True, certificates=("other.example",)), True, True),
    ],
    ids=["expired", "expiring", "valid", "unusable certificate", "certificate"],
)
def test_operator_is_removed_only_if_another_can_log_in(
    edit: users.TableEdit, other: User, asks_certificates: bool, is_allowed: bool
) -> None:
    async def main() -> None:
        table = table_of(User("ops", True, secrets=(PASSWORD,)), other)
        ops = await admin_of(table, asks_certificates=asks_certificates)

        if is_allowed:
            await ops.change(edit)
        else:
            with pytest.raises(InvalidArgument, match="no operator who can log in"):
                await ops.change(edit)

        assert (await ops.users()).table == (edit(table) if is_allowed else table)

    run(main())


def test_users_can_be_changed_after_the_last_operator_token_has_expired() -> None:
    async def main() -> None:
        node = await admin_of(table_of(User("ops", True, secrets=tokens(PAST))))

        done = await node.change(partial(users.with_new_user, name="web"))

        assert done.users.by_name("web") is not None

    run(main())

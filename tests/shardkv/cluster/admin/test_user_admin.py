"""Tests that user changes neither overwrite each other nor lock nodes out, in virtual time."""

import asyncio
import re
from functools import partial

import pytest

from labrpc.errors import Refused, Unreachable
from labrpc.sim.loop import run
from labrpc.transport import Address
from shardkv.access.rules import to_rpc_refusal
from shardkv.access.table import ANYBODY, User, UserIndex, UserTable
from shardkv.access.tokens import Credential
from shardkv.cluster.admin import users
from shardkv.cluster.admin.users import NodeResponse, UserAdmin, UserPermissions, check_nodes
from shardkv.errors import InvalidArgument, InvalidCredentials, ShardKVError
from shardkv.protocol import access, admin
from shardkv.protocol.access import AccessStatus
from tests.support.controllers import ControllerWorld
from tests.support.users import OPS, TABLE, WRITER, secret

SAME, OTHER, NONE = (AccessStatus(0, 0, mark, 0) for mark in (b"same", b"other", b""))
CERTIFIED = AccessStatus(0, 0, b"", 1)
SHUT_OUT = to_rpc_refusal(InvalidCredentials(), 2)


class Cluster(ControllerWorld):
    """A controller whose nodes report their replicas' user table version, unless `says` overrides a
    node's response."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self.says: dict[str, NodeResponse] = {}
        self.says_once: dict[str, NodeResponse] = {}

    async def admins(self, count: int) -> list[UserAdmin]:
        await self.start()
        await self.register_nodes(self.client())
        for number, name in enumerate(self.nodes):
            port = self.network.process(Address(name))
            port.serve(access.VERSION, partial(self._heard, number, name))  # type: ignore[attr-defined]
        return [
            UserAdmin(self.network.transport(Address(f"admin{n}")), self.client(), draw)
            for n in range(count)
            for draw in [self.chance.rng(f"salt{n}").randbytes]
        ]

    async def _heard(self, number: int, name: str, _: bytes) -> bytes:
        said = self.says.get(name, SAME._replace(version=self.controllers()[number].access.version))
        said = self.says_once.pop(name, said)
        if isinstance(said, Exception):
            raise said
        return admin.encode(said)


def test_concurrent_user_changes_are_all_applied() -> None:
    async def main() -> None:
        admins = await Cluster(1).admins(6)

        done = await asyncio.gather(
            *(
                one.change(partial(users.with_new_user, name=f"u{n}"))
                for n, one in enumerate(admins)
            )
        )

        table = (await admins[0].users()).table
        assert {one.name for one in table.users} == {ANYBODY, *(f"u{n}" for n in range(6))}
        assert {(one.users.table.salt, one.lagging) for one in done} == {(table.salt, ())}

    run(main())


def test_user_change_is_refused_with_a_silent_node_or_no_operator() -> None:
    async def main() -> None:
        cluster = Cluster(2)
        (ops,) = await cluster.admins(1)

        with pytest.raises(InvalidArgument, match="no user who can operate"):
            await ops.change(
                partial(users.with_permissions, name=ANYBODY, permissions=users.NO_PERMISSIONS)
            )
        cluster.says["n3"] = Refused("UNAVAILABLE", "starting")
        with pytest.raises(ShardKVError, match="n3 did not respond"):
            await ops.change(partial(users.with_new_user, name="web"))
        await ops.change(
            partial(users.with_permissions, name=ANYBODY, permissions=users.ALL_PERMISSIONS)
        )

        assert (await ops.users()).version == 0

    run(main())


@pytest.mark.long_except("the operator is out")
@pytest.mark.parametrize(
    ("says", "lagging"),
    [
        pytest.param({"n2": SAME}, ("n2",), id="one has an older table"),
        pytest.param({"n3": SHUT_OUT}, ("n3",), id="one does not know the operator yet"),
        pytest.param(dict.fromkeys(("n1", "n2", "n3"), SHUT_OUT), (), id="the operator is out"),
        pytest.param({"n1": SHUT_OUT, "n2": SAME, "n3": SHUT_OUT}, ("n2",), id="but not at one"),
    ],
)
def test_user_change_succeeds_and_reports_lagging_nodes(
    says: dict[str, NodeResponse], lagging: tuple[str, ...]
) -> None:
    async def main() -> None:
        cluster = Cluster(3)
        (ops,) = await cluster.admins(1)
        await ops.change(partial(users.with_new_user, name="web"))
        cluster.says = says

        done = await ops.change(partial(users.with_user_removed, name="web"))

        assert done.lagging == lagging
        assert (await ops.users()).by_name("web") is None

    run(main())


def test_no_node_lags_if_one_reports_the_table_that_then_locks_the_caller_out():
    """A node can load the table between admitting a call and answering it."""

    async def main():
        cluster = Cluster(3)
        (ops,) = await cluster.admins(1)
        await ops.change(partial(users.with_new_user, name="web"))
        cluster.says = dict.fromkeys(cluster.nodes, SHUT_OUT)
        cluster.says_once = {"n3": SAME._replace(version=1000)}

        done = await ops.change(partial(users.with_user_removed, name="web"))

        assert done.lagging == ()

    run(main())


BY_CERTIFICATE = UserTable(b"", (User(ANYBODY), User("ops", True, certificates=("ops.example",))))


@pytest.mark.parametrize(
    ("said", "table", "words"),
    [
        ((SAME, SAME, SAME), TABLE, ""),
        ((CERTIFIED, CERTIFIED), BY_CERTIFICATE, ""),
        ((SAME, Unreachable("down")), TABLE, "n2 did not respond"),
        ((NONE,), TABLE, "openssl rand"),
        ((OTHER, SAME, SAME), TABLE, "n1 could not authenticate to the other nodes"),
        ((SAME, CERTIFIED), TABLE, "n2 could not authenticate"),
        ((SAME._replace(requires_certificates=1), CERTIFIED), TABLE, "n2 could not authenticate"),
        ((SAME, SAME), BY_CERTIFICATE, "do not request client certificates"),
    ],
)
def test_node_check_requires_mutual_auth_and_an_operator(
    said: tuple[NodeResponse, ...], table: UserTable, words: str
) -> None:
    answers = {f"n{number}": one for number, one in enumerate(said, 1)}
    if not words:
        check_nodes(answers, table)
        return
    with pytest.raises(ShardKVError, match=re.escape(words)):
        check_nodes(answers, table)


@pytest.mark.long
def test_two_step_token_rotation_keeps_the_password() -> None:
    old, new = secret("writer"), Credential("writer", b"n" * 32)
    table = users.with_token(users.with_password(TABLE, "writer", "twelve chars"), new)
    after = users.without_old_tokens(table, "writer")

    assert [bool(UserIndex(1, table).by_credential(one)) for one in (old, new)] == [True, True]
    assert [bool(UserIndex(1, after).by_credential(one)) for one in (old, new)] == [False, True]
    assert len(users.require_user(after, "writer").secrets) == 2


@pytest.mark.parametrize(
    ("edit", "words"),
    [
        (partial(users.with_new_user, name=OPS.name), "user ops already exists"),
        (partial(users.with_new_user, name="Ops"), "a user name must be"),
        (partial(users.with_user_removed, name=ANYBODY), "`shardkv access on`"),
        (partial(users.with_user_removed, name="nobody"), "user 'nobody' does not exist"),
        (partial(users.with_password, name=WRITER.name, password="short"), "12 to 1024"),
        (
            partial(
                users.with_new_user, name="a", permissions=UserPermissions(reads=(b"x" * 257,))
            ),
            "256 bytes",
        ),
        (
            partial(
                users.with_new_user,
                name="a",
                permissions=UserPermissions(writes=tuple(map(bytes, range(1, 18)))),
            ),
            "limited to 16 read prefixes",
        ),
    ],
)
def test_invalid_user_edit_reports_its_reason(edit: users.TableEdit, words: str) -> None:
    with pytest.raises(InvalidArgument, match=re.escape(words)):
        edit(TABLE)

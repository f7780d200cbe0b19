"""Tests for authorizing RPCs on a node's ports against its latest user table."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from labrpc.errors import Refused
from labrpc.grpc.server.authorization import PeerInfo
from shardkv.access.rpc_table import METHODS
from shardkv.access.rules import AccessRule
from shardkv.access.table import ALL, ANYBODY, OPEN, StoredSecret, User, UserIndex, UserTable
from shardkv.access.table import SecretKind as Kind
from shardkv.access.tokens import Credential, digest_of, node_proof
from shardkv.node.auth.authenticator import Authenticator
from shardkv.node.auth.peer_admission import KnownNodes, NodeGuard, is_node
from shardkv.node.auth.rpc_authorizer import RpcAuthorizer
from tests.support.wire import CLUSTER, echo

SECRET = b"what the nodes share"
OPS = Credential("ops", bytes(32))
WEB = Credential("web", bytes(range(32)))


def user(shown: Credential, **permissions: Any) -> User:
    return User(
        shown.name, secrets=(StoredSecret(Kind.TOKEN, digest_of(shown.secret)),), **permissions
    )


PROTECTED = UserIndex(
    1,
    UserTable(bytes(16), (User(ANYBODY), user(OPS, is_operator=True), user(WEB, writes=(ALL,)))),
)


async def no_refresh() -> None:
    """Act as a controller that has no newer user table."""


def peer(credential: bytes = b"", *names: str, sender: str = "clerk") -> PeerInfo:
    return PeerInfo(sender, "n1:7400", 2, credential, names, "ipv4:127.0.0.1:9")


def callers(users: UserIndex | None = PROTECTED, **options: Any) -> RpcAuthorizer:
    return RpcAuthorizer(Authenticator(users, no_refresh), CLUSTER, SECRET, None, **options)


def refusal(ask: Callable[[], object]) -> str:
    with pytest.raises(Refused) as caught:
        ask()
    return f"{caught.value.code}: {caught.value.message:.36}"


def test_unrestricted_callers_skip_per_call_checks() -> None:
    node = node_proof(SECRET, CLUSTER, "n2", "n1:7400")

    assert callers(UserIndex(0, OPEN)).policy_for(peer()) is None
    assert callers(UserIndex(1, OPEN)).policy_for(peer(WEB.wire_form)) is None
    with_users = PROTECTED.table.with_user(OPEN.anybody)
    assert callers(UserIndex(1, with_users)).policy_for(peer(WEB.wire_form)) is None
    assert callers().policy_for(peer(OPS.wire_form)) is None
    assert callers().policy_for(peer(node, sender="n2")) is None
    assert callers(None).policy_for(peer(node, sender="n2")) is None


@pytest.mark.parametrize(("accepted", "valid"), [(b"", {SECRET}), (b"next", {SECRET, b"next"})])
def test_a_second_node_secret_is_valid_only_if_given(accepted: bytes, valid: set[bytes]) -> None:
    for secret in (SECRET, b"next", b"other", b""):
        caller = peer(node_proof(secret, CLUSTER, "n2", "n1:7400"), sender="n2")
        assert callers(accepted=[accepted]).is_node(caller) == (secret in valid)


def test_missing_or_wrong_credentials_are_rejected() -> None:
    node = node_proof(SECRET, CLUSTER, "n2", "n1:7400")
    stored = digest_of(WEB.secret)  # a stored digest is not a credential (planted bug 9)

    asks = "UNAUTHENTICATED: this cluster asks who you are: `shar"
    wrong = "UNAUTHENTICATED: no user has this name and secret"
    cases = {
        peer(): asks,
        peer(
            node, sender="n3"
        ): "PERMISSION_DENIED: 'n3' failed to authenticate as a nod",  # another node's proof
        peer(node_proof(b"guessed", CLUSTER, "n2", "n1:7400"), sender="n2"): (
            "PERMISSION_DENIED: 'n2' failed to authenticate as a nod"
        ),
        peer(b"t" + b"web"): wrong,
        peer(Credential("web", stored).wire_form): wrong,
        peer(Credential("nobody", WEB.secret).wire_form): wrong,
    }
    for stranger, message in cases.items():
        assert refusal(lambda stranger=stranger: callers().policy_for(stranger)) == message
    assert refusal(lambda: callers(None).policy_for(peer(OPS.wire_form))).startswith("UNAVAILABLE")


def test_peer_port_admits_only_nodes_once_users_exist() -> None:
    node = peer(node_proof(SECRET, CLUSTER, "n2", "n1:7400"), sender="n2")
    for users in (UserIndex(0, OPEN), UserIndex(1, OPEN), PROTECTED, None):
        assert callers(users, only_nodes=True).policy_for(node) is None

    callers(UserIndex(0, OPEN), only_nodes=True).policy_for(peer(sender="n2"))
    for stranger in (peer(sender="n2"), peer(OPS.wire_form)):
        for users in (UserIndex(1, OPEN), PROTECTED, None):
            message = refusal(lambda: callers(users, only_nodes=True).policy_for(stranger))  # noqa: B023
            assert message.startswith("PERMISSION_DENIED"), message


@pytest.mark.parametrize("can_back_up", [False, True])
def test_user_may_call_only_permitted_rpcs(can_back_up: bool) -> None:
    """A method without a rule is denied."""
    table = PROTECTED.table.with_user(user(WEB, writes=(ALL,), can_back_up=can_back_up))
    limited = callers(UserIndex(2, table)).policy_for(peer(WEB.wire_form))
    assert limited is not None

    def answered(method: str) -> bool:
        try:
            return limited.authorize_call(method, b"", echo) is not None
        except Refused as refused:
            what = "back up" if METHODS.get(method) is AccessRule.BACKUP else "operate"
            assert refused.message.startswith(f"user web may not {what} this cluster")
            return False

    allowed = {method for method in (*METHODS, "new.method") if answered(method)}
    denied = {AccessRule.OPERATE} if can_back_up else {AccessRule.OPERATE, AccessRule.BACKUP}
    assert allowed == {method for method, rule in METHODS.items() if rule not in denied}


def test_certificate_authenticates_node_or_user(tmp_path: Path) -> None:
    known = KnownNodes("n1", ("10.0.0.1:7400",), tmp_path / "nodes", lambda _: (), lambda: 0.0)
    known.update_registered([("n2", ("10.0.0.2:7400",))])
    nightly = User("nightly", reads=(ALL,), certificates=("nightly.example",))
    table = PROTECTED.table.with_user(nightly)
    authorizer = RpcAuthorizer(
        Authenticator(UserIndex(2, table), no_refresh),
        CLUSTER,
        b"",
        known,
        is_node_without_secret=lambda caller: is_node(caller.sender, caller.names, known),
    )

    assert isinstance(authorizer.policy_for(peer(b"", "10.0.0.2", sender="n2")), NodeGuard)
    assert isinstance(authorizer.policy_for(peer(b"", "n2", sender="n2")), NodeGuard)
    limited = authorizer.policy_for(peer(b"", "nightly.example"))
    assert limited is not None and not isinstance(limited, NodeGuard)
    # If a secret is presented, the certificate is ignored.
    assert "no user has" in refusal(
        lambda: authorizer.policy_for(peer(b"tx", "10.0.0.2", sender="n2"))
    )
    assert "asks who" in refusal(lambda: authorizer.policy_for(peer(b"", "app.example")))

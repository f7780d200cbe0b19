"""Tests for authenticating connections against the user table that a node has received."""

from asyncio import run

import pytest

from shardkv.access.table import ANYBODY, OPEN, SecretKind, StoredSecret, User, UserIndex, UserTable
from shardkv.access.tokens import Credential, digest_of
from shardkv.errors import InvalidCredentials, Unavailable
from shardkv.node.auth.audit import AuditEvent
from shardkv.node.auth.authenticator import AnonymousCallers, Authenticator
from shardkv.protocol.access import CALLERS_MAX, REMEMBERED_SECONDS

WEB = User("web", secrets=(StoredSecret(SecretKind.TOKEN, digest_of(bytes(32))),))
OPS = User("ops", is_operator=True, certificates=("ops.example",))
TABLE = UserTable(bytes(16), (User(ANYBODY), OPS, WEB))
SHOWN = Credential("web", bytes(32))


async def silent() -> None:
    """A controller that does not answer."""


def test_a_new_user_is_known_at_once() -> None:
    """Before it rejects an unknown name, the node asks the controller once."""

    async def ask() -> None:
        authenticator.replace(UserIndex(2, TABLE))

    authenticator = Authenticator(UserIndex(1, TABLE.without_user("web")), ask)

    assert run(authenticator.authenticate(SHOWN)) == WEB


def test_a_wrong_secret_is_refused_even_beside_a_good_certificate() -> None:
    authenticator = Authenticator(UserIndex(1, TABLE), silent)

    assert run(authenticator.authenticate(None, ["ops.example"])) == OPS
    with pytest.raises(InvalidCredentials):
        run(authenticator.authenticate(Credential("web", b"\1" * 32), ["ops.example"]))


def test_open_cluster_accepts_unknown_tokens() -> None:
    authenticator = Authenticator(UserIndex(0, OPEN), silent)

    assert run(authenticator.authenticate(SHOWN)).is_operator


def test_logins_are_unavailable_until_user_table_arrives() -> None:
    authenticator = Authenticator(None, silent)

    with pytest.raises(Unavailable, match="not received the user table"):
        run(authenticator.authenticate(None))


def test_login_just_after_bootstrap_waits_for_user_table() -> None:
    async def ask() -> None:
        authenticator.replace(UserIndex(0, OPEN))

    authenticator = Authenticator(None, ask, bootstrapping=True)
    authenticator.end_bootstrap()

    assert run(authenticator.authenticate(None)).is_operator


def test_listeners_are_notified_synchronously_of_new_table() -> None:
    authenticator, notified = Authenticator(UserIndex(1, TABLE), silent), list[int]()
    end = authenticator.listen(lambda: notified.append(authenticator.users.version))

    authenticator.replace(UserIndex(2, TABLE))
    end()
    authenticator.replace(UserIndex(3, TABLE))

    assert notified == [2]


def test_anonymous_caller_list_is_bounded_and_expires() -> None:
    nameless, monitor = AnonymousCallers(), AuditEvent(ANYBODY, "10.0.0.7", "http", "GET /metrics")
    for now in (0, 60, 120):
        nameless.record(monitor, now)

    assert nameless.recent(130) == [(ANYBODY, "10.0.0.7", "http: GET /metrics", 130, 0)]
    assert nameless.recent(120 + REMEMBERED_SECONDS) == []

    for number in range(2 * CALLERS_MAX):
        nameless.record(monitor._replace(address=f"host-{number}"), 500)
        nameless.record(monitor, 500)
    assert len(nameless.recent(510)) == CALLERS_MAX
    assert nameless.recent(510)[-1].seconds == 10, "the duration restarts after a pause"

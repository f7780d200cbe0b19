"""Tests for the permission that each call requires and the error returned without it."""

import re
from pathlib import Path

import pytest

from shardkv.access.rules import AccessRule, check_access, denial_error
from shardkv.access.table import ANYBODY, User
from shardkv.errors import PermissionDenied, ShardKVError, Unauthenticated
from shardkv.http.routes import ROUTES

ANONYMOUS = User(ANYBODY)
GUEST = User(ANYBODY, reads=(b"public/",))
WATCHER = User("prometheus")
WEB = User("web", writes=(b"web/",))
OPS = User("ops", is_operator=True)


@pytest.mark.parametrize(
    ("rule", "refused"),
    [
        (AccessRule.OPEN, {}),
        (AccessRule.USER, {ANONYMOUS: Unauthenticated}),
        (AccessRule.KEYS, {ANONYMOUS: Unauthenticated}),
        *(
            (
                rule,
                {
                    ANONYMOUS: Unauthenticated,
                    GUEST: Unauthenticated,
                    WATCHER: PermissionDenied,
                    WEB: PermissionDenied,
                },
            )
            for rule in (AccessRule.OPERATE, None)
        ),
    ],
)
def test_access_rules_allow_and_deny_each_role(
    rule: AccessRule | None, refused: dict[User, type[ShardKVError]]
) -> None:
    """A call whose rule was forgotten requires the operator permission."""
    found = {}
    for user in (ANONYMOUS, GUEST, WATCHER, WEB, OPS):
        try:
            check_access(rule, user)
        except PermissionDenied as error:
            found[user] = type(error)

    assert found == refused


def test_denial_message_depends_only_on_the_request() -> None:
    assert str(denial_error("web", "write", b"billing/7\n")) == (
        r"user web may not write 'billing/7\n'; run `shardkv whoami` to see the user's permissions"
    )
    assert len(str(denial_error("web", "write", b"k" * 4096))) < 160
    assert type(denial_error(ANYBODY, "read", b"k")) is Unauthenticated


def test_security_docs_match_route_access_rules() -> None:
    page = (Path(__file__).parents[3] / "docs/security.md").read_text()
    rows = [line for line in page.splitlines() if line.startswith("|") and "`/" in line]
    rules = (AccessRule.OPEN, AccessRule.USER, AccessRule.OPERATE)
    outcomes = {
        (path, rule)
        for line, rule in zip(rows, rules, strict=True)
        for path in re.findall(r"`(/[^`]*)`", line)
    }

    assert outcomes == {
        (route.path, route.rule)
        for route in ROUTES
        if route.rule is not AccessRule.KEYS and route.kind != "page"
    }

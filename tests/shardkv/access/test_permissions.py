"""Tests for user identities and key permissions."""

import random
from contextlib import suppress
from itertools import product

import pytest

from shardkv.access import tokens
from shardkv.access.permissions import KeyPermissions
from shardkv.access.table import (
    ANYBODY,
    OPEN,
    SecretKind,
    StoredSecret,
    User,
    UserIndex,
    UserTable,
    check_table,
    decode_table,
    encode_table,
)
from shardkv.access.tokens import Credential
from shardkv.errors import InvalidArgument

SALT = bytes(range(16))
SECRET = random.Random(1).randbytes(32)
OPS = User(
    "ops",
    is_operator=True,
    secrets=(StoredSecret(SecretKind.TOKEN, tokens.digest_of(SECRET)),),
)
WEB = User("web", reads=(b"shared/",), writes=(b"web/",), certificates=("web.example",))
TABLE = UserTable(SALT, (User(ANYBODY), OPS, WEB))


def test_token_round_trips_and_is_redacted() -> None:
    credential = Credential("web", SECRET)

    assert tokens.parse_token(credential.token + "\n") == credential
    assert credential.token.startswith("skv1.web.")
    assert "***" in f"{credential} {credential!r}"
    assert str(SECRET) not in f"{credential} {credential!r}"


@pytest.mark.parametrize(
    "text",
    [
        *("", "web", "skv1.web", "skv1.web.", "skv1.Web." + "A" * 43, "skv2.web." + "A" * 43),
        *("skv1.web." + some for some in ("A" * 42, "A" * 44, "A" * 42 + "!", "ä" + "A" * 42)),
    ],
)
def test_malformed_token_parses_as_none(text: str) -> None:
    assert tokens.parse_token(text) is None


@pytest.mark.long
def test_password_secret_is_normalized_and_salted_per_user() -> None:
    """Keyboards differ in how they compose letters, so Unicode normalization must not matter."""
    composed, taken_apart = "\u00fcber die Br\u00fccke", "u\u0308ber die Bru\u0308cke"

    made = {
        tokens.derive_credential(name, composed, salt).secret
        for name, salt in product(("ops", "web"), (SALT, bytes(16)))
    }

    assert len(made) == 4
    assert tokens.derive_credential("ops", taken_apart, SALT).secret in made


def test_credential_authenticates_only_its_own_user() -> None:
    users = UserIndex(1, TABLE)

    assert users.by_credential(Credential("ops", SECRET)) == OPS
    assert users.by_credential(Credential("ops", tokens.digest_of(SECRET))) is None, (
        "a stored digest is not a credential"
    )
    assert users.by_credential(Credential("web", SECRET)) is None
    assert users.by_credential(Credential("nobody", SECRET)) is None
    assert users.by_credential(Credential("nobody", bytes(32))) is None
    assert users.by_certificate(["other.example", "web.example"]) == WEB
    assert users.by_certificate(["example", "WEB.example"]) is None


def test_cluster_is_open_by_default() -> None:
    assert UserIndex(0, OPEN).is_open
    assert not UserIndex(0, OPEN).is_protected
    assert not UserIndex(1, TABLE).is_open
    assert UserIndex(1, TABLE).is_protected
    some = TABLE.with_user(User(ANYBODY, reads=(b"public/",)))
    assert not UserIndex(1, some).is_protected


def test_user_table_round_trips() -> None:
    assert decode_table(encode_table(TABLE)) == TABLE


@pytest.mark.parametrize(
    ("table", "why"),
    [
        (TABLE.without_user("ops"), "no user who can operate"),
        (TABLE.with_user(OPS._replace(secrets=())), "no user who can operate"),
        (TABLE._replace(users=(OPS, User(ANYBODY))), "must be first"),
        (TABLE._replace(users=(*TABLE.users, WEB)), "must be unique"),
        (TABLE.with_user(User(ANYBODY, secrets=OPS.secrets)), "cannot have credentials"),
        (
            TABLE.with_user(User("other", certificates=("web.example",))),
            "a certificate name must not",
        ),
    ],
)
def test_inconsistent_user_table_is_rejected(table: UserTable, why: str) -> None:
    with pytest.raises(InvalidArgument, match=why):
        check_table(table)
    with pytest.raises(InvalidArgument, match=why):
        decode_table(encode_table(table))


def test_corrupt_user_table_raises_only_invalid_argument() -> None:
    rng, whole = random.Random(7), encode_table(TABLE)
    for _ in range(2_000):
        at = rng.randrange(len(whole))
        damaged = whole[:at] + rng.randbytes(rng.randrange(3)) + whole[at + 1 :]
        with suppress(InvalidArgument):
            check_table(decode_table(damaged))


def test_key_permissions_match_by_prefix() -> None:
    reach = WEB.permissions

    assert [key for key in KEYS if reach.may_write(key)] == [
        b"web/",
        b"web/7",
        b"{web/7}name",
        b"{web}/7",
    ]
    assert [key for key in KEYS if reach.may_read(key)] == [
        *(b"shared/x", b"web/", b"web/7", b"{web/7}name", b"{web}/7"),
    ]
    assert all(OPS.permissions.may_write(key) and OPS.permissions.may_read(key) for key in KEYS)
    assert not any(User("none").permissions.may_read(key) for key in KEYS)


KEYS = (
    *(b"shared/x", b"shared", b"web", b"web/", b"web/7", b"website"),
    *(b"{web/7}name", b"{web}/7", b"{web/7", b"{billing}web/"),
)


def test_list_permission_never_exposes_unreadable_keys() -> None:
    """Try all short prefixes and keys over the characters that matter."""
    letters = [b"a", b"{", b"}"]
    texts = [b"".join(some) for length in range(5) for some in product(letters, repeat=length)]
    prefixes = [text for text in texts if 0 < len(text) < 3]
    for right in prefixes:
        reach = KeyPermissions("", (right,), ())
        for prefix in filter(reach.may_list, texts):
            below = [key for key in texts if key.startswith(prefix)]
            assert all(reach.may_read(key) for key in below), (right, prefix)

"""Test users for endpoint authorization tests, each with a token and different permissions."""

from base64 import b64encode
from collections.abc import Iterable
from functools import cache
from typing import Final

from shardkv.access.table import ANYBODY, SecretKind, StoredSecret, User, UserTable
from shardkv.access.tokens import Credential, derive_credential, digest_of

SALT: Final = bytes(range(16))
PASSWORD: Final = "correct horse battery"


def secret(name: str) -> Credential:
    return Credential(name, name.encode().ljust(32, b"-"))


def user(
    name: str,
    *,
    is_operator: bool = False,
    reads: Iterable[bytes] = (),
    writes: Iterable[bytes] = (),
) -> User:
    stored = (StoredSecret(SecretKind.TOKEN, digest_of(secret(name).secret)),)
    return User(name, is_operator, tuple(reads), tuple(writes), secrets=stored)


@cache  # scrypt takes 0.2 s
def password_credential(name: str, password: str) -> Credential:
    return derive_credential(name, password, SALT)


def with_password(one: User, password: str = PASSWORD) -> User:
    digest = digest_of(password_credential(one.name, password).secret)
    return one._replace(secrets=(*one.secrets, StoredSecret(SecretKind.PASSWORD, digest)))


NOBODY: Final = User(ANYBODY)
WATCHER: Final = user("watcher")
OTHER: Final = user("other", writes=[b"other/"])
READER: Final = user("reader", reads=[b"web/"])
WRITER: Final = user("writer", writes=[b"web/"])
OPS: Final = user("ops", is_operator=True)
TABLE: Final = UserTable(SALT, (NOBODY, WATCHER, OTHER, READER, WRITER, OPS))


def bearer(one: User) -> dict[str, str]:
    """Return the HTTP headers that authenticate this user."""
    if one.name == ANYBODY:
        return {}
    return {"authorization": f"Bearer {secret(one.name).token}"}


def basic(name: str, shown: str) -> dict[str, str]:
    return {"authorization": f"Basic {b64encode(f'{name}:{shown}'.encode()).decode()}"}

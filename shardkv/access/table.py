"""The table of users: one value, which the controller keeps and replaces as a whole (pure).

    [1, salt, [[name, flags, [read prefix, ...], [write prefix, ...], [certificate name, ...],
                [[kind, SHA-256], ...]], ...]]

`anybody` comes first: the user of whoever shows nothing. There is no switch beside it. A cluster is
open while `anybody` may operate, as in a cluster that was never told otherwise (`OPEN`), and it is
protected by taking that away.
"""

from collections.abc import Iterable, Sequence
from enum import IntEnum
from functools import lru_cache
from typing import Final, NamedTuple

import msgpack

from shardctrler.commands import ACCESS_BYTES_MAX
from shardkv.access import tokens
from shardkv.access.permissions import ALL as ALL
from shardkv.access.permissions import KeyPermissions
from shardkv.access.tokens import SALT_BYTES, SECRET_BYTES, Credential
from shardkv.errors import BadCommand, InvalidArgument
from shardkv.protocol.fields import array, each, name, raw, whole

ANYBODY: Final = "anybody"
TABLE_BYTES_MAX: Final = ACCESS_BYTES_MAX
"""About 1,000 users: it travels in one command."""
USERS_MAX: Final = 4096
PREFIXES_MAX: Final = 16
PREFIX_BYTES_MAX: Final = 256
CERTIFICATE_NAMES_MAX: Final = 8
SECRETS_MAX: Final = 4
_FORMAT: Final = 1
_OPERATES: Final = 1


class SecretKind(IntEnum):
    """The numbers are stored."""

    TOKEN = 1
    PASSWORD = 2


class StoredSecret(NamedTuple):
    """What proves that somebody is a user; only its digest is kept."""

    kind: SecretKind
    digest: bytes


class User(NamedTuple):
    """Somebody, and what he or she may do. Who may write a key may read it."""

    name: str
    operates: bool = False
    """May do everything. Who can take a backup or add a replica has the data anyway."""
    reads: tuple[bytes, ...] = ()
    """Prefixes; one that is empty covers every key."""
    writes: tuple[bytes, ...] = ()
    certificates: tuple[str, ...] = ()
    """Names in certificates whose holder is this user, letter for letter."""
    secrets: tuple[StoredSecret, ...] = ()

    @property
    def may_log_in(self) -> bool:
        return bool(self.certificates or self.secrets)

    @property
    def reach(self) -> KeyPermissions:
        """The keys that the user may read and write."""
        return _reach(self.name, self.reads, (ALL,) if self.operates else self.writes)


@lru_cache(1024)  # Every HTTP and typed gRPC request of a limited user needs it.
def _reach(name: str, reads: tuple[bytes, ...], writes: tuple[bytes, ...]) -> KeyPermissions:
    return KeyPermissions(name, tuple(dict.fromkeys((*writes, *reads))), writes)


class UserTable(NamedTuple):
    """All users, `anybody` first."""

    salt: bytes
    """For passwords. Drawn when the first table is made, and kept from then on."""
    users: tuple[User, ...]

    @property
    def anybody(self) -> User:
        return self.users[0]

    def user(self, name: str) -> User | None:
        return next((user for user in self.users if user.name == name), None)

    def with_user(self, new: User) -> "UserTable":
        """The same, with this user instead of the one of that name, or added."""
        if self.user(new.name) is None:
            return self._replace(users=(*self.users, new))
        users = (new if user.name == new.name else user for user in self.users)
        return self._replace(users=tuple(users))

    def without_user(self, gone: str) -> "UserTable":
        return self._replace(users=tuple(user for user in self.users if user.name != gone))


OPEN: Final = UserTable(b"", (User(ANYBODY, operates=True),))
"""What holds in a cluster that has no table."""


class UserIndex:
    """A table that is asked who somebody is, many times a second."""

    def __init__(self, version: int, table: UserTable) -> None:
        self.version = version
        """0: there is no table yet."""
        self.table = table
        self._by_name = {user.name: user for user in table.users}
        self._by_certificate = {name: user for user in table.users for name in user.certificates}

    @property
    def is_open(self) -> bool:
        """Whether everybody may do everything."""
        return self.table.anybody.operates

    @property
    def is_protected(self) -> bool:
        """Whether who shows nothing may do nothing."""
        return self.table.anybody[1:] == User("")[1:]

    def called(self, name: str) -> User | None:
        return self._by_name.get(name)

    def shown(self, credential: Credential) -> User | None:
        """Who shows this; None: nobody has this name and secret."""
        user = self._by_name.get(credential.name)
        # An unknown name takes as long as a wrong secret: neither tells which names there are.
        kept = user.secrets if user is not None and user.secrets else _NO_SECRETS
        same = [tokens.digest_matches(secret.digest, credential.secret) for secret in kept]
        return user if any(same) else None

    def named(self, certificate: Iterable[str]) -> User | None:
        """Whose certificate has these names; None: no user's."""
        found = (self._by_certificate.get(name) for name in certificate)
        return next((user for user in found if user is not None), None)


_NO_SECRETS: Final = (StoredSecret(SecretKind.TOKEN, bytes(SECRET_BYTES)),)
"""No secret is known that has this digest."""


def check_table(table: UserTable) -> None:
    """Refuse a table that contradicts itself, or that would lock its operators out.

    Raises: InvalidArgument.
    """
    names = [user.name for user in table.users]
    if not names or names[0] != ANYBODY or len(set(names)) != len(names):
        raise InvalidArgument(f"user names must be unique, and {ANYBODY} must be first")
    if table.anybody.may_log_in:
        raise InvalidArgument(f"{ANYBODY} is the unauthenticated user and cannot have credentials")
    certificates = [name for user in table.users for name in user.certificates]
    if len(set(certificates)) != len(certificates):
        raise InvalidArgument("a certificate name must not belong to more than one user")
    if not any(user.operates and (user.may_log_in or user.name == ANYBODY) for user in table.users):
        raise InvalidArgument(
            "this change would leave no user who can operate the cluster; first run `shardkv "
            "user add NAME --operate --password`"
        )


def encode_table(table: UserTable) -> bytes:
    """Raises InvalidArgument: there are too many users."""
    users = [
        [
            user.name,
            _OPERATES if user.operates else 0,
            list(user.reads),
            list(user.writes),
            list(user.certificates),
            [[int(secret.kind), secret.digest] for secret in user.secrets],
        ]
        for user in table.users
    ]
    packed: bytes = msgpack.packb([_FORMAT, table.salt, users])
    if len(packed) > TABLE_BYTES_MAX:
        raise InvalidArgument(
            f"the user table must be at most {TABLE_BYTES_MAX} bytes, got {len(packed)}"
        )
    return packed


def decode_table(data: bytes) -> UserTable:
    """Read a table, and check it.

    Raises:
        BadCommand: it is of a newer version, or damaged.
        InvalidArgument: it is not one that may hold.
    """
    if len(data) > TABLE_BYTES_MAX:
        raise BadCommand(f"the user table is too large: {len(data)} bytes")
    try:
        row = msgpack.unpackb(data)
    except (ValueError, msgpack.UnpackException) as error:
        raise BadCommand("the user table is not valid msgpack") from error
    if type(row) is not list or len(row) != 3 or row[0] != _FORMAT:
        raise BadCommand("the user table has an unsupported format")
    table = UserTable(raw("salt", SALT_BYTES)(row[1]), _users(row[2]))
    check_table(table)
    return table


def _user(
    name: str,
    flags: int,
    reads: Sequence[bytes],
    writes: Sequence[bytes],
    certificates: Sequence[str],
    secrets: Sequence[StoredSecret],
) -> User:
    return User(
        tokens.check_name(name),
        bool(flags & _OPERATES),
        tuple(reads),
        tuple(writes),
        tuple(certificates),
        tuple(secrets),
    )


def _secret(kind: int, digest: bytes) -> StoredSecret:
    if len(digest) != SECRET_BYTES:
        raise BadCommand(f"invalid digest length: {len(digest)} bytes")
    return StoredSecret(SecretKind(kind), digest)


_prefixes: Final = each("prefixes", raw("prefix", PREFIX_BYTES_MAX), 0, PREFIXES_MAX)
_users: Final = each(
    "users",
    array(
        _user,
        name("name"),
        whole("flags", 0, _OPERATES),
        _prefixes,
        _prefixes,
        each("certificate names", name("certificate name"), 0, CERTIFICATE_NAMES_MAX),
        each(
            "secrets",
            array(_secret, whole("kind", 1, max(SecretKind)), raw("digest", SECRET_BYTES)),
            0,
            SECRETS_MAX,
        ),
    ),
    1,
    USERS_MAX,
)

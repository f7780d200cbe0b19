"""The user table, which the controller stores and replaces as a single value.

    [1, salt, [[name, flags, [read prefix, ...], [write prefix, ...], [certificate name, ...],
                [[kind, SHA-256], ...]], ...]]

Format 2 adds the backup permission to the flags, and an expiry time to each secret:
`[kind, SHA-256, expires]`. A table is encoded in format 2 only while it uses one of these.

Format 3 appends `[read key, ...], [write key, ...]` to each user, for permissions on exact keys. It
is likewise used only while a user has one, so no older version can take such a key for a prefix.

The first user is `anybody`, which represents unauthenticated clients. There is no separate switch
for authentication. It is off while `anybody` has the operate permission, which is the default
(`OPEN`), and is turned on by revoking that permission.
"""

from collections.abc import Callable, Iterable
from enum import IntEnum
from functools import lru_cache
from typing import Any, Final, NamedTuple

import msgpack

from shardctrler.commands import ACCESS_BYTES_MAX
from shardkv.access import tokens
from shardkv.access.permissions import ALL as ALL
from shardkv.access.permissions import KeyPermissions, derived_prefixes
from shardkv.access.tokens import SALT_BYTES, SECRET_BYTES, Credential
from shardkv.errors import BadCommand, InvalidArgument
from shardkv.protocol.fields import array, blob, list_of, string, uint

ANYBODY: Final = "anybody"
TABLE_BYTES_MAX: Final = ACCESS_BYTES_MAX
"""Maximum size of the encoded table, about 1,000 users. It must fit in one command."""
USERS_MAX: Final = 4096
PREFIXES_MAX: Final = 16
PREFIX_BYTES_MAX: Final = 256
CERTIFICATE_NAMES_MAX: Final = 8
SECRETS_MAX: Final = 4
TOKEN_ID_BYTES: Final = 8
TIME_MAX: Final = 253_402_300_799
"""The latest time that can be stored and printed: the end of the year 9999."""
_OPERATES: Final = 1
_BACKS_UP: Final = 2


class SecretKind(IntEnum):
    """The kind of a stored secret. The numeric values are stored on disk."""

    TOKEN = 1
    PASSWORD = 2


class StoredSecret(NamedTuple):
    """A user's token or password, of which only the digest is stored."""

    kind: SecretKind
    digest: bytes
    expires: int = 0
    """The time from which a token is rejected, in seconds since the epoch, or 0 for never."""

    @property
    def id(self) -> bytes:
        """An identifier that reveals nothing about a token, because tokens are random."""
        return self.digest[:TOKEN_ID_BYTES]

    def is_expired(self, now: float) -> bool:
        return 0 < self.expires <= now


class User(NamedTuple):
    """A user with permissions and credentials. Write permission implies read permission."""

    name: str
    is_operator: bool = False
    """Whether the user has every permission."""
    reads: tuple[bytes, ...] = ()
    """The readable key prefixes. An empty prefix covers every key."""
    writes: tuple[bytes, ...] = ()
    certificates: tuple[str, ...] = ()
    """The certificate names that authenticate as this user. They must match exactly."""
    secrets: tuple[StoredSecret, ...] = ()
    can_back_up: bool = False
    """Whether the user may take backups, which contain all data, without being an operator."""
    read_keys: tuple[bytes, ...] = ()
    """The exact keys that are readable."""
    write_keys: tuple[bytes, ...] = ()

    @property
    def tokens(self) -> tuple[StoredSecret, ...]:
        """The user's tokens, oldest first."""
        return tuple(secret for secret in self.secrets if secret.kind is SecretKind.TOKEN)

    @property
    def may_log_in(self) -> bool:
        return bool(self.certificates or self.secrets)

    @property
    def permissions(self) -> KeyPermissions:
        """The user's effective permissions on keys."""
        writes = (ALL,) if self.is_operator else self.writes
        return _key_permissions(self.name, self.reads, writes, self.read_keys, self.write_keys)


@lru_cache(1024)  # Every HTTP and typed gRPC request of a limited user needs it.
def _key_permissions(
    name: str,
    reads: tuple[bytes, ...],
    writes: tuple[bytes, ...],
    read_keys: tuple[bytes, ...],
    write_keys: tuple[bytes, ...],
) -> KeyPermissions:
    writes += derived_prefixes(write_keys)
    reads = tuple(dict.fromkeys((*writes, *reads, *derived_prefixes(read_keys))))
    return KeyPermissions(name, reads, writes, read_keys + write_keys, write_keys)


class UserTable(NamedTuple):
    """All users, with `anybody` first."""

    salt: bytes
    """The password salt. It is generated with the first table and never changes."""
    users: tuple[User, ...]

    @property
    def anybody(self) -> User:
        return self.users[0]

    @property
    def has_users(self) -> bool:
        """Whether there is a user other than `anybody`."""
        return len(self.users) > 1

    @property
    def operators(self) -> list[str]:
        """The names of the operators who can log in."""
        return [user.name for user in self.users if user.is_operator and user.may_log_in]

    @property
    def format(self) -> int:
        """The oldest format that can represent the table."""
        if any(user.read_keys or user.write_keys for user in self.users):
            return 3
        is_extended = any(
            user.can_back_up or any(secret.expires for secret in user.secrets)
            for user in self.users
        )
        return 2 if is_extended else 1

    def user(self, name: str) -> User | None:
        return next((user for user in self.users if user.name == name), None)

    def with_user(self, new: User) -> "UserTable":
        """Return a copy in which `new` is added or replaces the user of the same name."""
        if self.user(new.name) is None:
            return self._replace(users=(*self.users, new))
        users = (new if user.name == new.name else user for user in self.users)
        return self._replace(users=tuple(users))

    def without_user(self, name: str) -> "UserTable":
        return self._replace(users=tuple(user for user in self.users if user.name != name))


OPEN: Final = UserTable(b"", (User(ANYBODY, is_operator=True),))
"""The table in effect while a cluster has none stored: authentication is off."""


class UserIndex:
    """A user table that is indexed for fast authentication."""

    def __init__(self, version: int, table: UserTable) -> None:
        self.version = version
        """The version of the table, or 0 if there is none yet."""
        self.table = table
        self._by_name = {user.name: user for user in table.users}
        self._by_certificate = {name: user for user in table.users for name in user.certificates}
        held = [token for user in table.users for token in user.tokens]
        self.token_ids = frozenset(token.id for token in held)
        self.expiries = tuple(sorted(token.expires for token in held if token.expires))
        """The expiry times of all tokens that have one, in ascending order."""

    @property
    def is_open(self) -> bool:
        """Whether unauthenticated clients have every permission."""
        return self.table.anybody.is_operator

    @property
    def is_protected(self) -> bool:
        """Whether unauthenticated clients have no permissions."""
        return self.table.anybody[1:] == User("")[1:]

    def by_name(self, name: str) -> User | None:
        return self._by_name.get(name)

    def by_credential(self, credential: Credential) -> User | None:
        """Return the user that a credential belongs to, even if it has expired, or None."""
        found = self.match(credential)
        return None if found is None else found[0]

    def match(self, credential: Credential) -> tuple[User, StoredSecret] | None:
        """Return a credential's user and stored secret, or None. The caller checks the expiry."""
        user = self._by_name.get(credential.name)
        # An unknown name takes as long as a wrong secret, so timing does not reveal user names.
        stored = user.secrets if user is not None and user.secrets else _NO_SECRETS
        same = [one for one in stored if tokens.digest_matches(one.digest, credential.secret)]
        return (user, same[0]) if user is not None and same else None

    def by_certificate(self, certificate: Iterable[str]) -> User | None:
        """Return the user that has one of these certificate names, or None."""
        found = (self._by_certificate.get(name) for name in certificate)
        return next((user for user in found if user is not None), None)


_NO_SECRETS: Final = (StoredSecret(SecretKind.TOKEN, bytes(SECRET_BYTES)),)
"""A dummy digest that no known secret matches."""


def check_table(table: UserTable) -> None:
    """Raise `InvalidArgument` if a table is inconsistent or would lock out all operators."""
    names = [user.name for user in table.users]
    if not names or names[0] != ANYBODY or len(set(names)) != len(names):
        raise InvalidArgument(f"user names must be unique, and {ANYBODY} must be first")
    if table.anybody.may_log_in:
        raise InvalidArgument(f"{ANYBODY} is the unauthenticated user and cannot have credentials")
    if table.anybody.can_back_up:
        raise InvalidArgument(
            f"{ANYBODY} is the unauthenticated user and cannot have the backup permission; run "
            "`shardkv user add NAME --backup --token FILE`"
        )
    certificates = [name for user in table.users for name in user.certificates]
    if len(set(certificates)) != len(certificates):
        raise InvalidArgument("a certificate name must not belong to more than one user")
    if not (table.operators or table.anybody.is_operator):
        raise InvalidArgument(
            "this change would leave no user who can operate the cluster; first run `shardkv "
            "user add NAME --operate --password`"
        )


def encode_table(table: UserTable) -> bytes:
    """Encode a table. Raise `InvalidArgument` if it exceeds the size limit."""
    version = table.format
    fields = 2 if version == 1 else 3
    users = [
        [
            user.name,
            (_OPERATES if user.is_operator else 0) | (_BACKS_UP if user.can_back_up else 0),
            list(user.reads),
            list(user.writes),
            list(user.certificates),
            [[int(kind), digest, expires][:fields] for kind, digest, expires in user.secrets],
            *([list(user.read_keys), list(user.write_keys)] if version > 2 else []),
        ]
        for user in table.users
    ]
    packed: bytes = msgpack.packb([version, table.salt, users])
    if len(packed) > TABLE_BYTES_MAX:
        raise InvalidArgument(
            f"the user table must be at most {TABLE_BYTES_MAX} bytes, got {len(packed)}"
        )
    return packed


def decode_table(data: bytes) -> UserTable:
    """Decode and validate a table.

    Raises:
        BadCommand: The data is corrupt or has a newer format.
        InvalidArgument: The table fails `check_table`.
    """
    if len(data) > TABLE_BYTES_MAX:
        raise BadCommand(f"the user table is too large: {len(data)} bytes")
    try:
        row = msgpack.unpackb(data)
    except (ValueError, msgpack.UnpackException) as error:
        raise BadCommand("the user table is not valid msgpack") from error
    if type(row) is not list or len(row) != 3 or row[0] not in (1, 2, 3):
        raise BadCommand("the user table has an unsupported format")
    table = UserTable(blob("salt", SALT_BYTES)(row[1]), _users_decoder(row[0])(row[2]))
    check_table(table)
    return table


def _user(name: str, flags: int, *lists: tuple[Any, ...]) -> User:
    reads, writes, certificates, secrets, *exact_keys = lists
    is_operator, can_back_up = bool(flags & _OPERATES), bool(flags & _BACKS_UP)
    name = tokens.check_name(name)
    return User(name, is_operator, reads, writes, certificates, secrets, can_back_up, *exact_keys)


def _secret(kind: int, digest: bytes, expires: int = 0) -> StoredSecret:
    if len(digest) != SECRET_BYTES:
        raise BadCommand(f"invalid digest length: {len(digest)} bytes")
    return StoredSecret(SecretKind(kind), digest, expires)


def _users_decoder(version: int) -> Callable[[object], tuple[User, ...]]:
    """Return the decoder for the users of a table in this format."""
    prefixes = list_of("prefixes", blob("prefix", PREFIX_BYTES_MAX), 0, PREFIXES_MAX)
    expiry = () if version == 1 else (uint("expires", 0, TIME_MAX),)
    secret = array(_secret, uint("kind", 1, max(SecretKind)), blob("digest", SECRET_BYTES), *expiry)
    user = array(
        _user,
        string("name"),
        uint("flags", 0, _OPERATES if version == 1 else _OPERATES | _BACKS_UP),
        prefixes,
        prefixes,
        list_of("certificate names", string("certificate name"), 0, CERTIFICATE_NAMES_MAX),
        list_of("secrets", secret, 0, SECRETS_MAX),
        *((prefixes, prefixes) if version > 2 else ()),
    )
    return list_of("users", user, 1, USERS_MAX)

"""Client credentials: a token, or a password from which the client derives a token.

Credentials come from arguments, from a URL-style prefix of the endpoints (`web:SECRET@host:7400`),
or from the environment. CLI commands also use the login that `shardkv login` saves.

*Secrets are never exposed.* They are sent only to the local machine or over TLS, unless the user
allows cleartext. Objects that contain a secret print it as `***` and cannot be pickled. Functions
clear their references to a secret before they raise, because a traceback formatter may print local
variables.
"""

import asyncio
import os
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache, partial
from os import PathLike
from pathlib import Path
from typing import Any, Final, NoReturn
from urllib.parse import unquote

from labrpc.errors import Refused, RpcError
from labrpc.grpc.client.discovery import ClusterInfo
from labrpc.grpc.tls import Tls
from labrpc.transport import Transport
from raft import file_checks
from shardkv.access.rules import from_rpc_refusal, to_rpc_refusal
from shardkv.access.tokens import (
    Credential,
    check_name,
    derive_credential,
    explain_invalid_token,
    parse_token,
)
from shardkv.diagnosis.ask_nodes import call_node
from shardkv.errors import InvalidArgument, Unauthenticated
from shardkv.protocol.access import WHO_AM_I, Identity
from shardkv.settings import secret_files
from shardkv.settings.endpoints import named_directory
from shardkv.settings.env import carriage_return_hint
from shardkv.settings.values import ConfigError, boolean, host_of, is_loopback
from shardkv.util.lazy_import import fork_safe
from shardkv.util.pem import has_token

TOKEN_FILE: Final = "SHARDKV_TOKEN_FILE"  # noqa: S105 - variable names, not secrets
TOKEN: Final = "SHARDKV_TOKEN"  # noqa: S105
USER: Final = "SHARDKV_USER"
PASSWORD: Final = "SHARDKV_PASSWORD"  # noqa: S105
CLEAR: Final = "SHARDKV_CLEAR_LOGIN"
_VERSION: Final = 2
"""The first protocol version in which clients send credentials."""
_NOT_ENCRYPTED: Final = (
    "refusing to send credentials over an unencrypted connection; use TLS, or allow it with "
    f"`clear_login=True` or {CLEAR}=true"
)


@dataclass(frozen=True, slots=True, repr=False)
class Login:
    """A client's credentials: one of `token`, `file`, `password` or `saved_path`."""

    token: Credential | None = None
    file: Path | None = None
    """A token file. It is read for each connection, so a token can be rotated without a restart."""
    name: str = ""
    password: str = ""
    allow_cleartext: bool = False
    """Whether the credentials may be sent to other machines without TLS."""
    saved_path: Callable[[bytes], Path] | None = None
    """Returns the saved login file for a cluster ID. If it is missing, no credential is sent."""

    def __repr__(self) -> str:
        file = None if self.file is None else secret_files.display_name(self.file)
        who = self.token.name if self.token is not None else self.name or file or "saved login"
        return f"Login({who}, ***)"

    def __reduce_ex__(self, protocol: object) -> NoReturn:
        raise TypeError(f"{self!r} cannot be pickled because it contains a secret")

    def check(self, addresses: Iterable[str], tls: Tls | None) -> None:
        """Raise `ConfigError` if the credentials would be sent in cleartext to any address."""
        exposed = (to for to in addresses if not self._can_send_to(to, tls))
        if self.saved_path is None and (to := next(exposed, None)) is not None:
            raise ConfigError(f"{to}: {_NOT_ENCRYPTED}")

    def _can_send_to(self, to: str, tls: Tls | None) -> bool:
        is_local = to.startswith("unix:") or is_loopback(host_of(to))
        return is_local or tls is not None or self.allow_cleartext

    def saved_file(self, found: ClusterInfo) -> Path | None:
        """Return the file of the saved login for a cluster, or None if there is none.

        Raises:
            ConfigError: The cluster has users, and the saved logins are inaccessible. Continuing
                without the login could act under another identity.
        """
        if self.saved_path is None:
            return None
        file = self.saved_path(found.cluster)
        try:
            return file if file_checks.exists(file) else None
        except OSError as error:
            if not found.salt and not found.is_protected:  # Without users, no login is valid.
                return None
            raise ConfigError(
                f"cannot check for a saved login in {file.parent}: {error.strerror}; make the "
                f"directory accessible, or set XDG_CONFIG_HOME or {TOKEN_FILE}"
            ) from error

    async def credential_provider(
        self, found: ClusterInfo, tls: Tls | None
    ) -> Callable[[str], bytes]:
        """Return a function that gives the credential to send to each node address.

        Raises:
            ConfigError: The token file or the saved login is unreadable or invalid.
        """
        file = self.saved_file(found) if self.saved_path is not None else self.file
        if self.saved_path is not None and file is None:
            return lambda _: b""
        credential = self.token
        if file is not None:
            credential = read_token_file(file)
        elif self.password and found.salt:
            loop = asyncio.get_running_loop()
            credential = await loop.run_in_executor(None, _derive_cached, self, found.salt)

        def provide(to: str) -> bytes:
            nonlocal credential
            if not self._can_send_to(to, tls):
                raise to_rpc_refusal(Unauthenticated(f"{to}: {_NOT_ENCRYPTED}"), _VERSION)
            if file is not None:
                # The file is being replaced, and the old token may still be valid.
                with suppress(ConfigError):
                    credential = read_token_file(file)
            return b"" if credential is None else credential.wire_form

        return provide


@lru_cache(maxsize=16)
def _derive_cached(login: Login, salt: bytes) -> Credential:
    """Derive the credential from a password. Cached, because it takes about 0.2 seconds."""
    return derive_credential(login.name, login.password, salt)


async def credential_for(
    login: Login | None, found: ClusterInfo, tls: Tls | None
) -> Callable[[str], bytes] | None:
    """Return a function that gives the credential for each node, or None without a login.

    Raises:
        Unauthenticated: The cluster requires authentication, and the client has no credentials.
        ConfigError: The token file does not contain a valid token.
    """
    provider = await login.credential_provider(found, tls) if login is not None else None
    has_cert = tls is not None and bool(tls.current().certificate)
    if found.is_protected and not has_cert and (provider is None or not has_credential(provider)):
        raise Unauthenticated
    return provider


async def fetch_identity(
    transport: Transport, addresses: Iterable[str], seconds: float
) -> Identity | None:
    """Return the identity as which the nodes authenticate this client, or None if none responds.

    Raises:
        Unauthenticated: The credentials are invalid.
    """
    with fork_safe():  # Only a client with a login needs it.
        from shardkv.protocol.admin import BadAdmin

    for address in addresses:
        try:
            return await call_node(transport, address, WHO_AM_I, Identity, seconds=seconds)
        except Refused as refusal:
            if error := from_rpc_refusal(refusal):
                raise error from None
            return None  # The node is starting or runs an older version.
        except RpcError, BadAdmin:
            continue
    return None


def has_credential(provider: Callable[[str], bytes]) -> bool:
    """Return whether `provider` presents a credential. It does not if no login is saved."""
    try:
        return bool(provider("localhost:0"))
    except Refused:
        return True


def read_token_file(file: Path) -> Credential:
    """Return the token in a file. Raises ConfigError, which never quotes the file's contents."""
    line = secret_files.read_line(file, "token file")
    if (found := parse_token(line)) is not None:
        return found
    why = explain_invalid_token(line)
    del line
    raise ConfigError(f"{secret_files.display_name(file)} does not contain a valid token: {why}")


def login_from_arguments[E](
    endpoints: E,
    token: str | PathLike[str] | None,
    user: str | None,
    password: str | None,
    *,
    clear_login: bool,
) -> tuple[Login | None, E]:
    """Return the login given in the arguments, or None, and the endpoints without credentials.

    Raises:
        InvalidArgument: The credentials are malformed or conflict with each other.
    """
    try:
        before, rest = split_login(endpoints, clear_login=clear_login)
        login = parse_login(token, user, password, clear_login=clear_login)
        if before is not None and login is not None:
            raise InvalidArgument(
                "credentials were given both in endpoints and as arguments; pass them only once"
            )
        return login or before, rest
    finally:
        endpoints = token = password = None  # type: ignore[assignment]


def parse_login(
    token: str | PathLike[str] | None,
    user: str | None,
    password: str | None,
    *,
    clear_login: bool,
) -> Login | None:
    """Return the login for a token or a user and password, or None if none is given."""
    try:
        if token is not None:
            if user is not None or password is not None:
                raise InvalidArgument(
                    "token= already identifies the user and cannot be combined with user= or "
                    "password="
                )
            if not isinstance(token, str):
                # An `OSError` would quote the token, so every error counts as a missing file.
                if has_token(Path(token).name) and not os.path.exists(token):  # noqa: PTH110
                    raise InvalidArgument(
                        "token= got a token as a Path; pass the token as a str, or its file's Path"
                    )
                return Login(file=Path(token).absolute(), allow_cleartext=clear_login)
            if (found := parse_token(token)) is None:
                raise InvalidArgument(
                    "token= must be a token or the Path of a token file: "
                    f"{explain_invalid_token(token)}"
                )
            return Login(found, allow_cleartext=clear_login)
        if user is None and password is None:
            return None
        if not user or not password:
            raise InvalidArgument("user= and password= must be given together")
        if not _is_text(password):
            raise InvalidArgument(
                "the password is not valid text; if it comes from a file, save that as UTF-8"
            )
        return Login(name=check_name(user), password=password, allow_cleartext=clear_login)
    finally:
        token = password = None


def _is_text(password: object) -> bool:
    """Return whether this is valid text. Undecodable environment bytes become lone surrogates."""
    return isinstance(password, str) and not any("\ud800" <= one <= "\udfff" for one in password)


def split_login[E](endpoints: E, *, clear_login: bool = False) -> tuple[Login | None, E]:
    """Split `web:SECRET@host:7400,host:7410` into its login, or None, and its endpoints.

    Raises:
        InvalidArgument: The credentials are malformed or conflict with each other.
    """
    texts: Iterable[Any] = endpoints if isinstance(endpoints, list | tuple) else (endpoints,)
    logins = {each.rpartition("@")[0] for each in texts if isinstance(each, str) and "@" in each}
    secret = ""
    try:
        if not logins or named_directory(endpoints) is not None:
            return None, endpoints
        name, _, secret = logins.pop().partition(":")
        name, secret = unquote(name), unquote(secret)
        if logins or not secret:
            raise InvalidArgument(
                "endpoints: expected at most one set of credentials, as NAME:SECRET@HOST:PORT"
            )
        token = parse_token(secret)
        if token is not None and token.name != name:
            raise InvalidArgument(
                f"endpoints: the token belongs to user {token.name}, not to the user named with it"
            )
        login = (
            parse_login(None, name, secret, clear_login=clear_login)
            if token is None
            else Login(token, allow_cleartext=clear_login)
        )
        rest: Any = [each.rpartition("@")[2] for each in texts]
        return login, rest if isinstance(endpoints, list | tuple) else rest[0]
    finally:
        endpoints, texts, name, secret = None, (), "", ""  # type: ignore[assignment]
        logins.clear()


def login_from_environment(environment: Mapping[str, str]) -> Login | None:
    """Return the login from the environment, or None. Raise `ConfigError` if it is invalid."""
    clear = allows_cleartext_login(environment)
    if file := environment.get(TOKEN_FILE):
        return Login(file=Path(file).absolute(), allow_cleartext=clear)
    token = environment.get(TOKEN) or None
    password = environment.get(PASSWORD) or None
    try:
        if token is not None:
            return parse_login(token, None, None, clear_login=clear)
        return parse_login(None, environment.get(USER) or None, password, clear_login=clear)
    except InvalidArgument as error:
        source = f"{USER} and {PASSWORD}" if token is None else TOKEN
        name = USER if token is None else TOKEN
        hint = carriage_return_hint(name, environment.get(name, ""))
        raise ConfigError(hint or f"{source}: {error}") from None
    finally:
        token = password = None


def without_logins(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the environment without client settings, for a child process such as a node."""
    excluded = (TOKEN_FILE, TOKEN, USER, PASSWORD, "SHARDKV_ENDPOINTS")
    return {name: text for name, text in environment.items() if name not in excluded}


def allows_cleartext_login(environment: Mapping[str, str]) -> bool:
    """Return whether the environment allows sending credentials without TLS."""
    return boolean(environment.get(CLEAR, "")) is True


def saved_login(environment: Mapping[str, str]) -> Login:
    """Return a login that uses the token saved by `shardkv login`, if the cluster has one."""
    return Login(
        saved_path=partial(saved_login_path, environment),
        allow_cleartext=allows_cleartext_login(environment),
    )


def saved_login_path(environment: Mapping[str, str], cluster: bytes) -> Path:
    """Return the path of the one-line token file that the CLI saves for a cluster ID."""
    base = environment.get("XDG_CONFIG_HOME")
    home = Path(base) if base else Path.home() / ".config"
    return home / "shardkv" / cluster.hex()

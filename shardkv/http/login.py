"""Web UI login sessions.

A browser sends a cookie to every port of a host, so any other service on that host can read it. The
cookie alone therefore grants only a view of the cluster (`/events` and `/cluster`, which the page
requests without custom headers). Everything else also requires a second secret, which the page
sends as `Shardkv-Page`. It keeps that in local storage, which tabs share but other ports do not.

Both secrets are valid only on this node, and only until it stops. A login also becomes invalid when
its user's credentials change, or when the token that it was made with expires.
"""

import hmac
from base64 import urlsafe_b64encode
from typing import Final, NamedTuple

from shardkv.access.table import User
from shardkv.access.tokens import Credential, parse_token
from shardkv.errors import InvalidCredentials, TokenExpired, Unauthenticated
from shardkv.http.browser_origin import PAGE_HEADER
from shardkv.http.message import Headers
from shardkv.http.replies import Headers as ReplyHeaders
from shardkv.node.auth.logins import CredentialVerifier

LOGIN_SECONDS: Final = 12 * 3600
LOGINS_MAX: Final = 1024
SECRET_BYTES: Final = 32
COOKIE_ONLY_PATHS: Final = (b"/events", b"/cluster")
"""The paths for which the cookie alone is sufficient."""


class UiSession(NamedTuple):
    """One web UI login session."""

    user: User
    """The user's record at the time of login."""
    page: str
    """The second secret, sent as `Shardkv-Page`."""
    ends: float
    token: Credential | None
    """The token that was used to log in, or None for a password."""


class UiSessions:
    """This node's web UI login sessions.

    Args:
        port: The node's HTTP port. It is part of the cookie's name, because browsers share cookies
            among the nodes on one host.
        is_secure: Whether the node serves HTTPS.
    """

    def __init__(self, logins: CredentialVerifier, port: int, *, is_secure: bool) -> None:
        self._logins = logins
        self._name = f"{'__Host-' if is_secure else ''}shardkv-{port}"
        secure = "; Secure" if is_secure else ""
        self._cookie_attributes = f"Path=/; HttpOnly; SameSite=Strict{secure}"
        self._sessions: dict[str, UiSession] = {}

    def user_for(self, path: bytes, headers: Headers) -> User | None:
        """Return the logged-in user of a request, or None if it has no valid login for `path`.

        Raises:
            Unauthenticated: The login's token has expired, which ends the session. This is not
                `TokenExpired`, because the page shows its login form only for this error.
        """
        login = self._sessions.get(self._read_cookie(headers))
        if login is None:
            return None
        user = self._logins.authenticator.users.by_name(login.user.name)
        if user is None or user.secrets != login.user.secrets or self._logins.now() > login.ends:
            return None
        page_secret = next((value for name, value in headers if name == PAGE_HEADER), b"")
        if path not in COOKIE_ONLY_PATHS and not hmac.compare_digest(
            page_secret, login.page.encode()
        ):
            return None
        if login.token is None:
            return user
        try:
            return self._logins.authenticator.authenticate_locally(login.token)
        except TokenExpired as error:
            del self._sessions[self._read_cookie(headers)]
            raise Unauthenticated(str(error)) from None

    async def log_in(
        self, name: str, secret: str, client: str, headers: Headers
    ) -> tuple[UiSession, ReplyHeaders]:
        """Replace a request's session with a new one, and return it with the cookie's header."""
        user = await self._logins.verify_login(name, secret, client)
        # A cluster without authentication accepts any login, but as the anonymous user.
        if user.name != name:
            raise InvalidCredentials
        cookie, page = self._new_secret(), self._new_secret()
        self.log_out(headers)
        self._evict_logins()
        ends = self._logins.now() + LOGIN_SECONDS
        session = self._sessions[cookie] = UiSession(user, page, ends, parse_token(secret))
        return session, self._set_cookie_header(cookie, LOGIN_SECONDS)

    def log_out(self, headers: Headers) -> ReplyHeaders:
        """End a request's session and streams, and return the header that deletes its cookie."""
        if self._sessions.pop(self._read_cookie(headers), None) is not None:
            self._logins.authenticator.reauthenticate()
        return self._set_cookie_header("", 0)

    def _read_cookie(self, headers: Headers) -> str:
        for name, value in headers:
            if name == b"cookie":
                for part in value.decode("latin-1").split(";"):
                    key, _, content = part.strip().partition("=")
                    if key == self._name:
                        return content
        return ""

    def _set_cookie_header(self, cookie: str, seconds: int) -> ReplyHeaders:
        text = f"{self._name}={cookie}; Max-Age={seconds}; {self._cookie_attributes}"
        return ((b"set-cookie", text.encode()),)

    def _new_secret(self) -> str:
        return urlsafe_b64encode(self._logins.random_bytes(SECRET_BYTES)).rstrip(b"=").decode()

    def _evict_logins(self) -> None:
        now = self._logins.now()
        for cookie in [cookie for cookie, login in self._sessions.items() if login.ends < now]:
            del self._sessions[cookie]
        if len(self._sessions) >= LOGINS_MAX:
            del self._sessions[next(iter(self._sessions))]

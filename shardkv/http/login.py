"""Web UI login sessions: `POST /login`, `POST /logout` and `GET /whoami`.

A browser sends a cookie to every port of a host, so any other service on that host can read it. The
cookie alone therefore grants only a view of the cluster (`/events` and `/cluster`, which the page
requests without custom headers). Everything else also requires a second secret, which the page
stores per tab and sends as `Shardkv-Page`.

Both secrets are valid only on this node, and only until it stops. A login also becomes invalid when
its user's credentials change, or when the token that it was made with expires.
"""

import hmac
from base64 import urlsafe_b64encode
from collections.abc import Iterable
from typing import Any, Final, NamedTuple

from shardkv.access.table import User
from shardkv.access.tokens import Credential, read_token
from shardkv.errors import NotLoggedIn, TokenExpired, WrongLogin
from shardkv.http.browser_origin import PAGE
from shardkv.http.limits import JSON_BODY_BYTES_MAX
from shardkv.http.message import Headers
from shardkv.http.problems import BadRequest
from shardkv.http.replies import Reply, json_reply
from shardkv.http.requests import RequestContext, expect_json, json_of, json_text, query_of
from shardkv.node.auth.logins import CredentialVerifier

LOGIN_SECONDS: Final = 12 * 3600
LOGINS_MAX: Final = 1024
SECRET_BYTES: Final = 32
COOKIE_SHOWS: Final = (b"/events", b"/cluster")
"""The paths for which the cookie alone is sufficient."""


class Login(NamedTuple):
    """One web UI login session."""

    user: User
    """The user's record at the time of login."""
    page: str
    """The second secret, sent as `Shardkv-Page`."""
    ends: float
    token: Credential | None
    """The token that was used to log in, or None for a password."""


class PageLogins:
    """This node's web UI login sessions and their handlers.

    Args:
        port: The node's HTTP port. It is part of the cookie's name, because browsers share cookies
            among the nodes on one host.
        is_secure: Whether the node serves HTTPS.
    """

    def __init__(self, logins: CredentialVerifier, port: int, *, is_secure: bool) -> None:
        self._logins = logins
        self._name = f"{'__Host-' if is_secure else ''}shardkv-{port}"
        self._terms = f"Path=/; HttpOnly; SameSite=Strict{'; Secure' if is_secure else ''}"
        self._open: dict[str, Login] = {}

    def who(self, path: bytes, headers: Headers) -> User | None:
        """Return the logged-in user of a request, or None if it has no valid login for `path`.

        Raises:
            NotLoggedIn: The login's token has expired, which ends the session. This is not
                `TokenExpired`, because the page shows its login form only for this error.
        """
        login = self._open.get(self._cookie(headers))
        if login is None:
            return None
        user = self._logins.authenticator.users.called(login.user.name)
        if user is None or user.secrets != login.user.secrets or self._logins.now() > login.ends:
            return None
        shown = next((value for name, value in headers if name == PAGE), b"")
        if path not in COOKIE_SHOWS and not hmac.compare_digest(shown, login.page.encode()):
            return None
        if login.token is None:
            return user
        try:
            return self._logins.authenticator.known(login.token)
        except TokenExpired as error:
            del self._open[self._cookie(headers)]
            raise NotLoggedIn(str(error)) from None

    async def login(self, request: RequestContext) -> Reply:
        """Handle `POST /login`, which takes a user name and a password or token."""
        query_of(request.query)
        expect_json(request.headers)
        fields = {"name": json_text, "secret": json_text}
        given = json_of(await request.body.read(JSON_BODY_BYTES_MAX), fields)
        if len(given) < len(fields):
            raise BadRequest('the JSON body must have the fields "name" and "secret"')
        user = await self._logins.password(given["name"], given["secret"], request.client)
        # A cluster without authentication accepts any login, but as the anonymous user.
        if user.name != given["name"]:
            raise WrongLogin
        request.by.logged_in(user)
        cookie, page = self._new_secret(), self._new_secret()
        self._evict_logins()
        ends = self._logins.now() + LOGIN_SECONDS
        self._open[cookie] = Login(user, page, ends, read_token(given["secret"]))
        return json_reply(
            {**_user_document(user), "page": page}, headers=self._set(cookie, LOGIN_SECONDS)
        )

    async def logout(self, request: RequestContext) -> Reply:
        """Handle `POST /logout`."""
        query_of(request.query)
        self._open.pop(self._cookie(request.headers), None)
        return Reply(204, b"", self._set("", 0))

    async def whoami(self, request: RequestContext) -> Reply:
        """Handle `GET /whoami`: return the current user and the user's permissions."""
        query_of(request.query)
        return json_reply(_user_document(request.by.user))

    def _cookie(self, headers: Headers) -> str:
        for name, value in headers:
            if name == b"cookie":
                for part in value.decode("latin-1").split(";"):
                    key, _, content = part.strip().partition("=")
                    if key == self._name:
                        return content
        return ""

    def _set(self, cookie: str, seconds: int) -> tuple[tuple[bytes, bytes], ...]:
        text = f"{self._name}={cookie}; Max-Age={seconds}; {self._terms}"
        return ((b"set-cookie", text.encode()),)

    def _new_secret(self) -> str:
        return urlsafe_b64encode(self._logins.draw(SECRET_BYTES)).rstrip(b"=").decode()

    def _evict_logins(self) -> None:
        now = self._logins.now()
        for cookie in [cookie for cookie, login in self._open.items() if login.ends < now]:
            del self._open[cookie]
        if len(self._open) >= LOGINS_MAX:
            del self._open[next(iter(self._open))]


def _user_document(user: User) -> dict[str, Any]:
    return {
        "name": user.name,
        "operate": user.operates,
        "read": _texts(user.reads),
        "write": _texts(user.writes),
    }


def _texts(prefixes: Iterable[bytes]) -> list[str]:
    return [prefix.decode("utf-8", "replace") for prefix in prefixes]

"""Authentication of HTTP requests."""

from functools import partial
from typing import Final

from shardkv.access.rules import AccessRule
from shardkv.access.table import ANYBODY, User
from shardkv.errors import Unauthenticated, Unavailable
from shardkv.frontend.principal import Principal
from shardkv.http.browser_origin import is_forwarded
from shardkv.http.login import UiSessions
from shardkv.http.message import Request
from shardkv.node.auth.audit import AuditEvent
from shardkv.node.auth.logins import CredentialVerifier

AUTHORIZATION: Final = b"authorization"


class RequestAuthenticator:
    """Identifies the sender of a request.

    The sources, in order of precedence, are the `Authorization` header, a web UI login and the
    connection's client certificate.
    """

    def __init__(self, logins: CredentialVerifier, pages: UiSessions) -> None:
        self._logins = logins
        self._ui_sessions = pages

    @property
    def is_open(self) -> bool:
        """Whether the cluster runs without authentication, as far as this node knows."""
        try:
            return self._logins.authenticator.users.is_open
        except Unavailable:
            return False

    def principal_for(self, request: Request, rule: AccessRule | None, path: str) -> Principal:
        """Return the sender of a request, who has not been authenticated yet.

        Args:
            path: The route's path for the audit log; it contains no key.
        """
        authenticate = partial(self._authenticate, request)
        audit_event = partial(_audit_event, request, path)
        return Principal(self._logins.authenticator, rule, authenticate, audit_event)

    async def _authenticate(self, request: Request) -> User:
        headers, peer = request.headers, request.connection.peer
        if authorization := headers.values(AUTHORIZATION):
            user = await self._logins.authenticate(authorization, peer.address)
        elif request.path != b"/set" and (
            ui_user := self._ui_sessions.user_for(request.path, headers)
        ):
            user = ui_user  # `GET /set` is excluded because following a link would write.
        elif not peer.is_certified:
            raise Unauthenticated
        else:
            # Ignore a proxy's certificate, or every client behind the proxy would get its identity.
            names = () if is_forwarded(headers) else peer.names
            user = await self._logins.authenticate((), peer.address, names)
        if user.name != ANYBODY:
            request.connection.mark_authenticated()
        return user


def _audit_event(request: Request, path: str, name: str, action: str) -> AuditEvent:
    address = request.connection.peer.address
    return AuditEvent(name, address, "http", action or f"{request.method} {path}")

"""Server-side Flask sessions that are shared by all servers and expire automatically.

    app = Flask(__name__)
    app.session_interface = StoredSessions(shardkv.connect("127.0.0.1:7400,127.0.0.1:7410"))

Flask's session API and settings work as usual, including `session["user"] = "Ada"`,
`session.clear()` and `PERMANENT_SESSION_LIFETIME`. The cookie holds only a random session ID. If
two requests modify a session concurrently, the last write wins, but a write never restores a
session that was logged out.
"""

import re
import secrets
from typing import Any

from flask import Flask, Request, Response
from flask.json.tag import TaggedJSONSerializer
from flask.sessions import SecureCookieSession, SessionInterface

import shardkv
from shardkv import Put, Version


class StoredSession(SecureCookieSession):
    """A session. `name` is the session ID in the cookie, or "" until the session is stored."""

    name = ""


class StoredSessions(SessionInterface):
    """A session interface backed by shardkv. Assign an instance to `app.session_interface`."""

    serializer = TaggedJSONSerializer()  # Flask's cookie serializer; it never executes its input.

    def __init__(self, kv: shardkv.Store, prefix: str = "session/") -> None:
        self.kv, self.prefix = kv, prefix

    def open_session(self, app: Flask, request: Request) -> StoredSession:
        name = request.cookies.get(self.get_cookie_name(app), "")
        found = self.kv.get(self.prefix + name) if re.fullmatch(r"[\w-]{43}", name) else None
        if found is None:
            return StoredSession()  # Discard an unknown ID to prevent session fixation.
        session = StoredSession(self.serializer.loads(found.decode()))
        session.name = name
        return session

    def save_session(self, app: Flask, session: Any, response: Response) -> None:
        cookie, path = self.get_cookie_name(app), self.get_cookie_path(app)
        domain = self.get_cookie_domain(app)
        if session.accessed:
            response.vary.add("Cookie")
        if not session:
            if session.name:
                self.kv.delete(self.prefix + session.name)
                response.delete_cookie(cookie, domain=domain, path=path)
            return
        if not self.should_set_cookie(app, session) or not self._store(app, session):
            return
        response.set_cookie(
            cookie,
            session.name,
            expires=self.get_expiration_time(app, session),
            httponly=self.get_cookie_httponly(app),
            domain=domain,
            path=path,
            secure=self.get_cookie_secure(app),
            samesite=self.get_cookie_samesite(app),
        )

    def _store(self, app: Flask, session: StoredSession) -> bool:
        """Save or renew the session. Return False if it has expired or been deleted meanwhile."""
        ttl = app.permanent_session_lifetime
        if session.name and not session.modified:
            return self.kv.expire(self.prefix + session.name, ttl)
        checks = [Version(self.prefix + session.name)] if session.name else []
        session.name = session.name or secrets.token_urlsafe(32)
        text = self.serializer.dumps(dict(session))
        try:
            self.kv.txn(checks, [Put(self.prefix + session.name, text, ttl=ttl)])
        except shardkv.CheckFailed:
            return False
        return True

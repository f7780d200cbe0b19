"""Server-side Flask sessions that are shared by all servers and expire automatically.

    app = Flask(__name__)
    app.session_interface = StoredSessions(shardkv.connect("127.0.0.1:7400,127.0.0.1:7410"))

Flask's session API and settings work as usual, including `session["user"] = "Ada"`,
`session.clear()` and `PERMANENT_SESSION_LIFETIME`. The cookie holds only a random session ID.
`session.clear()` ends that session, and whatever the request stores afterward gets a new ID. Call
it at login to prevent session fixation. A request saves only the entries that it has changed, so it
never restores an entry that a concurrent request has removed, or a session that has ended.
"""

import re
import secrets
from typing import Any

from flask import Flask, Request, Response
from flask.json.tag import TaggedJSONSerializer
from flask.sessions import SecureCookieSession, SessionInterface

import shardkv


class StoredSession(SecureCookieSession):
    """A session. `name` is the session ID in the cookie, or "" until the session is stored."""

    name = ""
    loaded = "{}"  # The stored text at the start of the request.
    was_cleared = False

    def clear(self) -> None:
        super().clear()
        self.was_cleared = True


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
        session.name, session.loaded = name, found.decode()
        return session

    def save_session(self, app: Flask, session: Any, response: Response) -> None:
        cookie, path = self.get_cookie_name(app), self.get_cookie_path(app)
        domain = self.get_cookie_domain(app)
        if session.accessed:
            response.vary.add("Cookie")
        if session.name and (session.was_cleared or not session):
            self.kv.delete(self.prefix + session.name)
            session.name = ""
            if not session:
                response.delete_cookie(cookie, domain=domain, path=path)
        if not session or not self.should_set_cookie(app, session) or not self._store(app, session):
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
        if not session.name:
            session.name = secrets.token_urlsafe(32)
            self.kv.put(self.prefix + session.name, self.serializer.dumps(dict(session)), ttl=ttl)
            return True
        key = self.prefix + session.name
        if not session.modified:
            return self.kv.expire(key, ttl)
        before = self.serializer.loads(session.loaded)
        changed = {name: new for name, new in session.items() if (name, new) not in before.items()}
        removed = before.keys() - session.keys()

        def merge(_: shardkv.Transaction) -> bool:
            if (found := self.kv.get(key)) is None:
                return False
            entries = self.serializer.loads(found.decode()) | changed
            kept = {name: value for name, value in entries.items() if name not in removed}
            self.kv.put(key, self.serializer.dumps(kept), ttl=ttl)
            return True

        return self.kv.transact(merge)

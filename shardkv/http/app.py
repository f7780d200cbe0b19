"""What every request passes: it is checked, handed to its route, answered and counted.

Routes are found by the *raw* path, because a framework would decode keys, and so change them. Each
request gets one answer, whatever happens: an error of the store becomes its problem document, and a
fault of ours becomes a 500 that tells no details; the node's log has the traceback. An answer that
comes piece by piece is sent for as long as the client stays.
"""

import logging
from collections.abc import AsyncGenerator, AsyncIterator, Iterable
from typing import TYPE_CHECKING, Final, TypeAlias, cast

from shardctrler.errors import ShardCtrlerError
from shardkv.access.rules import AccessRule
from shardkv.errors import ShardKVError
from shardkv.http.authentication import RequestAuthenticator
from shardkv.http.browser_origin import (
    SAFE_METHODS,
    UnknownOrigin,
    accepts_html,
    check_host,
    check_known_page,
    check_not_embedded,
    check_same_origin,
    may_be_from_browser,
    unknown_page_reply,
)
from shardkv.http.conditions import check_any, check_write
from shardkv.http.message import ClientGone, Header, Headers, Request
from shardkv.http.metrics import HttpMetrics
from shardkv.http.problems import Problem, internal, no_such_path, problem_of
from shardkv.http.replies import (
    ALWAYS,
    AS_IT_IS,
    AT_ONCE,
    EVENT_STREAM,
    LINES,
    Reply,
    StreamingReply,
    event_stream_retry_reply,
    problem_reply,
)
from shardkv.http.requests import Body, BodyBudget, RequestContext, while_connected
from shardkv.node.auth.audit import OK
from shardkv.node.auth.principal import Principal

if TYPE_CHECKING:
    from shardkv.http.routes import Route
    from shardkv.node.tracing import Tracing


async def send_streamed(streamed: StreamingReply, request: Request) -> None:
    """Send all pieces, or only the headers in response to HEAD, and close the pieces' source.

    If the client does not read, this waits until the server cuts the client off.

    Raises:
        ClientGone: The client disconnected.
    """
    pieces, connection = cast(AsyncGenerator[bytes, None], streamed.pieces), request.connection
    try:
        connection.start_stream(request, streamed.status, _stream_headers(streamed))
        if request.method != "HEAD":
            async with while_connected(request):
                async for piece in pieces:
                    await connection.write_stream(request, piece)
        connection.end_stream(request)
    finally:
        streamed.ended()
        await pieces.aclose()


async def _judged(streamed: StreamingReply, by: Principal) -> AsyncIterator[bytes]:
    """The pieces, each only if the client may still have it. If not, a stream that has words for it
    ends with them, and any other breaks off."""
    pieces = cast(AsyncGenerator[bytes, None], streamed.pieces)
    try:
        while True:
            async with by.waiting():
                piece = await anext(pieces, None)
            if piece is None:
                return
            yield piece
    except ShardKVError as error:
        by.failed(error)
        if streamed.media_type not in _LAST_WORDS:
            log.info("aborting a streaming response: %s", error)
            raise ClientGone from error
        yield _LAST_WORDS[streamed.media_type] % problem_of(error).body()
    finally:
        await pieces.aclose()


_LAST_WORDS: Final = {
    EVENT_STREAM: b"event: problem\ndata: %b\n\n",
    LINES: b'{"problem":%b}\n',
}


def _stream_headers(streamed: StreamingReply) -> tuple[Header, ...]:
    caching = AT_ONCE if streamed.media_type == EVENT_STREAM else ALWAYS
    return ((b"content-type", streamed.media_type.encode()), *streamed.headers, *caching)


log = logging.getLogger("shardkv.http.door")

Methods: TypeAlias = "dict[str, Route]"
"""The routes of one path."""

TRACE: Final = b"traceparent"
GONE: Final = 499
"""Counted as the status if the client left before its answer. It is never sent."""


PROBES: Final = (b"/livez", b"/readyz")
"""Answered even without a client certificate: probes have none, and the answers tell no secret.
(A protected cluster asks for a user instead, whatever shows who that is.)"""


_OPERATE: Final = (
    AccessRule.OPERATE
)  # Looking up an enum member is slow, and every request needs it.
_LASTING: Final = frozenset({"file", "list", "snapshot", "watch"})
"""Kinds of routes whose answers may take long."""


KEYS: Final = (b"/kv", b"/get", b"/watch", b"/files")
"""Where paths begin whose answers show which keys there are."""


class App:
    """The HTTP application of a node; a `shardkv.http.message.Application`.

    Args:
        routes: With their handlers bound.
        visitors: Says who asks.
        host: The configured host, which `Host` must fit. None: any `Host` is accepted, since the
            port is open to other machines, under names that the node does not know.
        tracing: Where spans of requests go; None: nothing is traced.
    """

    def __init__(
        self,
        routes: Iterable["Route"],
        measures: HttpMetrics,
        visitors: RequestAuthenticator,
        *,
        host: str | None,
        tracing: "Tracing | None" = None,
    ) -> None:
        self._exact: dict[bytes, Methods] = {}
        below: dict[bytes, Methods] = {}
        for route in routes:
            path, is_beginning, _ = route.path.partition("{")
            methods = (below if is_beginning else self._exact).setdefault(path.encode(), {})
            methods[route.method] = route
            if route.method == "GET":
                methods["HEAD"] = route
        self._below = tuple(below.items())
        self._tracing = tracing
        self._measures = measures
        self._visitors = visitors
        self._host = host
        self._budget = BodyBudget()

    async def __call__(self, request: Request) -> None:
        methods, rest = self._found(request.path)
        route = methods.get(request.method)
        kind = "other" if route is None else route.kind
        if request.query and kind == "get" and b"wait=" in request.query:
            kind = "wait"  # how long that takes says nothing of the node
        begun = self._measures.began()
        status = GONE
        try:
            reply = await (
                self._handled(methods, route, rest, request)
                if self._tracing is None
                else self._traced(self._tracing, methods, route, rest, request)
            )
            status = reply.status
            if isinstance(reply, Reply):
                headers = reply.headers + (AS_IT_IS if reply.kept else ALWAYS)
                request.connection.respond(request, status, headers, reply.body)
            else:
                await send_streamed(reply, request)
        except ClientGone:
            log.debug("client disconnected before the response was sent")
        finally:
            self._measures.ended(kind, status, begun)

    def _found(self, raw: bytes) -> tuple[Methods, bytes]:
        """The routes of a raw path, none if there is nothing; and what follows their own path."""
        for path, methods in self._below:
            if raw.startswith(path):
                return methods, raw[len(path) :]
        return self._exact.get(raw, {}), b""

    async def _traced(
        self,
        tracing: "Tracing",
        methods: Methods,
        route: "Route | None",
        rest: bytes,
        request: Request,
    ) -> Reply | StreamingReply:
        parents = request.headers.values(TRACE)
        parent = parents[0].decode("latin-1") if len(parents) == 1 else ""
        path = next((each.path for each in methods.values()), "")
        with tracing.request(request.method, path, parent, _about(request)) as answered:
            reply = await self._handled(methods, route, rest, request)
            answered(reply.status)
            return reply

    async def _handled(
        self, methods: Methods, route: "Route | None", rest: bytes, request: Request
    ) -> Reply | StreamingReply:
        rule, path = (None, "*") if route is None else (route.rule, route.path)
        by = self._visitors.visitor(request, rule, path)
        body = Body(request, self._budget, by.still)
        try:
            self._check(request)
            if not methods:
                raise no_such_path()
            if route is None:
                if request.method == "OPTIONS":
                    return Reply(200, b"", (_allow(methods),))
                return method_not_allowed(methods)
            by.lasts = route.kind in _LASTING
            await by.still()
            if route.takes is not None:
                check_write(request.headers, route.takes, route.instead)
            client = request.connection.peer.address
            asked = RequestContext(
                request.method, rest, request.query, request.headers, body, client, by
            )
            reply = await (_noted(route, asked) if rule is _OPERATE else route.handler(asked))
            if isinstance(reply, StreamingReply):
                return reply._replace(pieces=_judged(reply, by))
            if route.takes is None:  # it may have waited long, and what it tells is not told yet
                await by.still()
            return reply
        except (Problem, ShardKVError, ShardCtrlerError) as error:
            by.failed(error)
            if isinstance(error, Problem) and error.status == 403:  # its words may quote headers
                by.audit.refusal(by.deed, error.name)
            if isinstance(error, UnknownOrigin) and accepts_html(request.headers):
                return unknown_page_reply()
            answer = error_reply(error)
            if answer.status in (429, 503) and _is_event_source(request.headers):
                return event_stream_retry_reply(answer)
            return answer
        except ClientGone:
            raise
        except Exception:
            log.exception("unexpected error while handling a request")
            return problem_reply(internal())
        finally:
            body.close()

    def _check(self, request: Request) -> None:
        headers = request.headers
        is_stranger = not request.connection.peer.is_certified
        if is_stranger and request.path not in PROBES and self._visitors.is_open:
            raise Problem(
                403,
                "certificate-required",
                "this port requires a client certificate signed by its CA; only /livez and "
                "/readyz are available without one",
            )
        if self._host is not None:
            check_host(headers, self._host)
        reads = request.method in SAFE_METHODS and request.path != b"/set"
        check_any(headers, reads=reads)
        if not may_be_from_browser(headers):
            return
        if not reads:
            check_same_origin(headers)
        else:
            check_not_embedded(headers)
            if request.path.startswith(KEYS):
                check_known_page(headers)


async def _noted(route: "Route", asked: RequestContext) -> Reply | StreamingReply:
    """Carry out an operator's action, and tell the audit who asked for it. What was changed is told
    by the node that changes it, in the name of this node."""
    outcome: str | None = "unknown"
    try:
        reply = await route.handler(asked)
        outcome = OK
    except (Problem, ShardKVError, ShardCtrlerError) as error:
        problem = error if isinstance(error, Problem) else problem_of(error)
        outcome = None if problem.status == 403 else problem.name  # that is told as a refusal
        raise
    finally:
        if outcome is not None:
            asked.by.audit.done("change", asked.by.deed, outcome)
    return reply


def _is_event_source(headers: Headers) -> bool:
    """Whether a browser asks for a stream of events. Programs look at the status of an answer."""
    return (b"accept", EVENT_STREAM.encode()) in headers and may_be_from_browser(headers)


def _about(request: Request) -> dict[str, str | int]:
    """What traces say of a request besides its route: nothing that may hold a key or a value."""
    peer = request.connection.peer
    about: dict[str, str | int] = {
        "url.scheme": peer.scheme,
        "network.protocol.version": request.version,
    }
    if request.query:
        about["url.query"] = "REDACTED"
    for name, place in (("server", peer.server), ("client", peer.client)):
        if place is not None:
            about |= {f"{name}.address": place[0], f"{name}.port": place[1]}
    return about


def error_reply(error: Exception) -> Reply:
    """The answer that an error stands for."""
    if isinstance(error, Problem):
        return problem_reply(error)
    if isinstance(error, ShardKVError | ShardCtrlerError):
        return problem_reply(problem_of(error))
    log.error("unexpected error while handling a request", exc_info=error)
    return problem_reply(internal())


def method_not_allowed(handlers: Iterable[str]) -> Reply:
    name, allowed = _allow(handlers)
    words = f"method not allowed; this path accepts {allowed.decode()}"
    return problem_reply(Problem(405, "method-not-allowed", words, ((name, allowed),)))


def _allow(handlers: Iterable[str]) -> tuple[bytes, bytes]:
    return b"allow", ", ".join((*handlers, "OPTIONS")).encode()

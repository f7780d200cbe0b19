"""The HTTP application, which validates, routes and counts every request.

Routing uses the *raw* path, because decoding it, as a web framework would, could change keys. Every
request gets exactly one response. A store error becomes the matching problem document. An
unexpected exception becomes a 500 without details, and its traceback goes to the node's log. A
streaming response continues for as long as the client stays connected.
"""

import logging
import math
from collections.abc import AsyncGenerator, AsyncIterator, Iterable
from typing import TYPE_CHECKING, Final, cast

from labrpc.admission.control import Workload
from labrpc.calls import BULK, CONTROL
from shardctrler.errors import ShardCtrlerError
from shardkv.access.rules import AccessRule
from shardkv.client.engine.priority import PRIORITY
from shardkv.errors import ShardKVError
from shardkv.frontend.principal import Principal
from shardkv.http.admission import HttpAdmission, Turn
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
from shardkv.http.conditions import WEAK_MATCH_HINT, check_any, has_weak_match
from shardkv.http.context import SESSION, HttpState, RequestContext
from shardkv.http.disconnects import CancelOnDisconnect
from shardkv.http.limits import HALF_CLOSE_SECONDS, JSON_BODY_BYTES_MAX, PROBE_PATHS
from shardkv.http.message import ClientGone, HalfClosed, Header, Headers, Request
from shardkv.http.problems import (
    BadRequest,
    Problem,
    UnknownOption,
    internal_error,
    no_such_path,
    problem_of,
    shed,
)
from shardkv.http.replies import (
    DEFAULT_HEADERS,
    EVENT_STREAM,
    EVENT_STREAM_HEADERS,
    NDJSON,
    NO_SNIFF,
    Reply,
    StreamingReply,
    event_stream_retry_reply,
    problem_reply,
)
from shardkv.http.requests import Body, BodyBudget, parse_query, query_flag
from shardkv.http.route import Route
from shardkv.node.auth.audit import OK

if TYPE_CHECKING:
    from shardkv.node.tracing import Tracing


async def send_streamed(streamed: StreamingReply, request: Request) -> None:
    """Send a streaming response (only its headers for HEAD), then close its source.

    If the client stops reading, this blocks until the server closes the connection.

    Raises:
        ClientGone: The client disconnected.
    """
    pieces = cast(AsyncGenerator[bytes], streamed.pieces)
    connection = request.connection
    try:
        connection.start_stream(request, streamed.status, _stream_headers(streamed))
        if request.method != "HEAD":
            request.discard_body()
            with _cancel_on_disconnect(request, streamed.media_type):
                async for piece in pieces:
                    await connection.write_stream(request, piece)
        connection.end_stream(request)
    finally:
        if streamed.cleanup is not None:
            streamed.cleanup.close()
        await pieces.aclose()


def _cancel_on_disconnect(request: Request, media_type: str) -> CancelOnDisconnect:
    """End a stream at once rather than at its next write, because others may need its slot."""
    if media_type == EVENT_STREAM:
        # It may be silent for a long time, so no write would reveal a closed connection.
        return CancelOnDisconnect(request, 0)
    return CancelOnDisconnect(
        request, None, HALF_CLOSE_SECONDS if media_type == NDJSON else math.inf
    )


async def _authorized_chunks(
    streamed: StreamingReply, principal: Principal
) -> AsyncIterator[bytes]:
    """Yield the chunks of a stream for as long as the client remains authorized.

    If authorization or the store fails, the stream ends with an in-band problem document if its
    media type supports one. Any other stream is aborted.
    """
    pieces = cast(AsyncGenerator[bytes], streamed.pieces)
    try:
        while True:
            async with principal.while_authorized():
                piece = await anext(pieces, None)
            if piece is None:
                return
            yield piece
    except ShardKVError as error:
        principal.audit_failure(error)
        if streamed.media_type not in _STREAM_ERROR_FORMATS:
            log.info("aborting a streaming response: %s", error)
            raise ClientGone from error
        yield _STREAM_ERROR_FORMATS[streamed.media_type] % problem_of(error).body()
    finally:
        await pieces.aclose()


_STREAM_ERROR_FORMATS: Final = {
    EVENT_STREAM: b"event: problem\ndata: %b\n\n",
    NDJSON: b'{"problem":%b}\n',
}


def _stream_headers(streamed: StreamingReply) -> tuple[Header, ...]:
    caching = EVENT_STREAM_HEADERS if streamed.media_type == EVENT_STREAM else DEFAULT_HEADERS
    return ((b"content-type", streamed.media_type.encode()), *streamed.headers, *caching)


log = logging.getLogger("shardkv.http.door")

type Methods = dict[str, Route]
"""The routes of one path, by HTTP method."""

TRACEPARENT_HEADER: Final = b"traceparent"
CLIENT_CLOSED_STATUS: Final = 499
"""Status recorded in metrics if the client disconnected before the response. It is never sent."""


# Looking up an enum member is slow, and every request needs it.
_OPERATE: Final = AccessRule.OPERATE
_NDJSON: Final = NDJSON.encode()
_LONG_RUNNING: Final = frozenset({"delete_range", "file", "list", "snapshot", "usage", "watch"})
"""Kinds of routes whose responses can be long-running."""
_OPEN_ENDED: Final = frozenset({"file", "watch"})
"""Kinds of routes whose duration depends on the client."""
_MEASURED_ERRORS: Final = frozenset({404, 409, 412})
"""Statuses of requests that ran normally. Others end at once, or after waiting for a quorum."""


class App:
    """A node's HTTP application, which implements `shardkv.http.message.Application`.

    Args:
        authenticator: Identifies the sender of each request.

    Attributes:
        admission: None until the node is running.
    """

    def __init__(
        self,
        routes: Iterable[Route],
        state: HttpState,
        authenticator: RequestAuthenticator,
    ) -> None:
        self._exact: dict[bytes, Methods] = {}
        by_prefix: dict[bytes, Methods] = {}
        for route in routes:
            path, is_prefix, _ = route.path.partition("{")
            methods = (by_prefix if is_prefix else self._exact).setdefault(path.encode(), {})
            methods[route.method] = route
            if route.method == "GET":
                methods["HEAD"] = route
        self._by_prefix = tuple(by_prefix.items())
        self._state = state
        self._tracing = state.start_node.tracing
        self._metrics = state.metrics
        self._authenticator = authenticator
        self._host = None if state.config.any_host else state.config.host
        self._budget = BodyBudget()
        self.admission: HttpAdmission | None = None

    async def __call__(self, request: Request) -> None:
        methods, rest = self._match(request.path)
        route = methods.get(request.method)
        kind = "other" if route is None else route.kind
        if request.query and route is not None and _is_long_poll(route, request):
            kind = "wait"  # A long poll's duration says nothing about the node's latency.
        started = self._metrics.start_request()
        status = CLIENT_CLOSED_STATUS
        as_bulk = PRIORITY.set(BULK) if route is not None and _is_bulk(route, request) else None
        try:
            reply = await (
                self._handle(methods, route, rest, request)
                if self._tracing is None
                else self._handle_traced(self._tracing, methods, route, rest, request)
            )
            status = reply.status
            if isinstance(reply, Reply):
                headers = reply.headers + (NO_SNIFF if reply.cacheable else DEFAULT_HEADERS)
                request.connection.respond(request, status, headers, reply.body)
            else:
                await send_streamed(reply, request)
        except ClientGone:
            log.debug("client disconnected before the response was sent")
        finally:
            self._metrics.end_request(kind, status, started)
            if as_bulk is not None:
                PRIORITY.reset(as_bulk)

    def _match(self, raw: bytes) -> tuple[Methods, bytes]:
        """Return the routes that match a raw path (possibly none), and the rest of the path."""
        for path, methods in self._by_prefix:
            if raw.startswith(path):
                return methods, raw[len(path) :]
        return self._exact.get(raw, {}), b""

    async def _handle_traced(
        self,
        tracing: "Tracing",
        methods: Methods,
        route: Route | None,
        rest: bytes,
        request: Request,
    ) -> Reply | StreamingReply:
        parents = request.headers.values(TRACEPARENT_HEADER)
        parent = parents[0].decode("latin-1") if len(parents) == 1 else ""
        path = next((each.path for each in methods.values()), "")
        with tracing.request(
            request.method, path, parent, _trace_attributes(request)
        ) as set_status:
            reply = await self._handle(methods, route, rest, request)
            set_status(reply.status)
            return reply

    async def _handle(
        self, methods: Methods, route: Route | None, rest: bytes, request: Request
    ) -> Reply | StreamingReply:
        rule, path = (None, "*") if route is None else (route.rule, route.path)
        principal = self._authenticator.principal_for(request, rule, path)
        body = Body(request, self._budget, principal.ensure_authorized)
        turn: Turn | None = None
        context: RequestContext | None = None
        is_measured = False
        try:
            self._check_request(request, rule)
            if route is None:
                return _reply_without_route(methods, request)
            principal.is_long_running = route.kind in _LONG_RUNNING
            await principal.ensure_authorized()
            options = route.options
            if options is not None:
                options.check_headers(request.headers)
                if not options.has_body and (unused := await body.read(JSON_BODY_BYTES_MAX)):
                    options.check_unused_body(unused)
            if route.priority != CONTROL and self.admission is not None:
                turn = self.admission.turn_for(request, principal, route)
            is_open_ended = route.kind in _OPEN_ENDED or (
                bool(request.query) and _is_long_poll(route, request)
            )
            if turn is not None:
                if request.is_complete or options is None or route.priority == BULK:
                    await turn.start(PRIORITY.get())
                else:
                    body.admit = turn.start
                body.admit_scan = turn.restart_as_scan
                if is_open_ended:
                    turn.end(is_measured=False)
            # The web UI has its own parameters.
            has_query = request.query and route.kind != "page"
            query = parse_query(request.query, route.query_names, route.lists) if has_query else {}
            context = RequestContext(self._state, request, rest, query, body, principal)
            if rule is _OPERATE and not query_flag(query, "dry_run"):
                reply = await _run_audited(route, context)
            elif route.is_read and request.is_complete and not is_open_ended:
                reply = await _run_while_connected(route, context, turn)
            else:
                reply = await route.handler(context)
            is_measured = True
            if isinstance(reply, StreamingReply):
                if turn is not None and route.workload is Workload.REPORTS:
                    # Its work continues until the stream ends, so it keeps its place until then.
                    context.until_end().callback(turn.end, is_measured=False)
                    turn = None
                cleanup, context.cleanup = context.cleanup, None
                return reply._replace(pieces=_authorized_chunks(reply, principal), cleanup=cleanup)
            # The read may have waited a long time, so authorize again before revealing its result.
            if options is None:
                await principal.ensure_authorized()
            return reply if context.session is None else _with_session_token(reply, context)
        except (Problem, ShardKVError, ShardCtrlerError) as error:
            error_reply = _error_reply(error, route, request, principal)
            is_measured = error_reply.status in _MEASURED_ERRORS
            return _with_session_token(error_reply, context)
        except ClientGone:
            raise
        except Exception:
            log.exception("unexpected error while handling a request")
            return problem_reply(internal_error())
        finally:
            body.close()
            if context is not None and context.cleanup is not None:
                context.cleanup.close()
            if turn is not None:
                turn.end(is_measured)

    def _check_request(self, request: Request, rule: AccessRule | None) -> None:
        headers = request.headers
        is_uncertified = not request.connection.peer.is_certified
        if is_uncertified and request.path not in PROBE_PATHS and self._authenticator.is_open:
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
            if rule is AccessRule.KEYS:  # The response reveals which keys exist.
                check_known_page(headers)


def _is_long_poll(route: Route, request: Request) -> bool:
    return route.kind == "get" and b"wait=" in request.query


def _is_bulk(route: Route, request: Request) -> bool:
    """Return whether a request yields to others. A streamed listing is usually an export."""
    if route.kind == "list":
        return _NDJSON in request.headers.by_name.get(b"accept", b"")
    return route.priority == BULK


def _with_session_token(reply: Reply, context: RequestContext | None) -> Reply:
    """Add the current token of the request's session, if it has one.

    An error gets it too, because it also reveals what a key holds, or that it is absent, and later
    reads of the session must not return anything older.
    """
    if context is None or context.session is None:
        return reply
    return reply._replace(headers=(*reply.headers, (SESSION, str(context.session).encode())))


async def _run_while_connected(
    route: Route, context: RequestContext, turn: Turn | None
) -> Reply | StreamingReply:
    """Run a read until it ends or its client leaves."""
    try:
        with CancelOnDisconnect(context.raw):
            return await route.handler(context)
    except ClientGone as error:
        if turn is not None:
            turn.abandon()
        if isinstance(error, HalfClosed):
            raise shed() from None
        raise


def _error_reply(
    error: Problem | ShardKVError | ShardCtrlerError,
    route: Route | None,
    request: Request,
    principal: Principal,
) -> Reply:
    """Audit an error, and return the response for it."""
    principal.audit_failure(error)
    # Audit only the problem's name, because its detail may quote request headers.
    if isinstance(error, Problem) and error.status == 403:
        principal.audit.record_rejection(principal.audit_event, error.name)
    if isinstance(error, UnknownOrigin) and accepts_html(request.headers):
        return unknown_page_reply()
    reply = problem_reply(_problem_with_hints(error, route, request.headers))
    if reply.status in (429, 503) and _is_event_source(request.headers):
        return event_stream_retry_reply(reply)
    return reply


async def _run_audited(route: Route, context: RequestContext) -> Reply | StreamingReply:
    """Run an operator action, and record in the audit log which user requested it.

    The node that applies the change audits the change itself, under this node's name.
    """
    outcome: str | None = "unknown"
    try:
        reply = await route.handler(context)
        outcome = OK
    except (Problem, ShardKVError, ShardCtrlerError) as error:
        problem = problem_of(error)
        # A 403 is audited separately, as a rejection.
        outcome = None if problem.status == 403 else problem.name
        raise
    finally:
        if outcome is not None:
            context.principal.audit.done("change", context.principal.audit_event, outcome)
    return reply


def _problem_with_hints(
    error: Problem | ShardKVError | ShardCtrlerError, route: Route | None, headers: Headers
) -> Problem:
    """Return the problem for an error, with the advice that depends on the whole request."""
    problem = problem_of(error)
    options = None if route is None else route.options
    if isinstance(problem, UnknownOption) and options and (hint := options.hint(problem.option)):
        return BadRequest(f"{problem.rejection}; {hint}")
    if problem.status == 412 and has_weak_match(headers):
        problem.detail += f"; {WEAK_MATCH_HINT}"
    return problem


def _is_event_source(headers: Headers) -> bool:
    """Return whether the request comes from a browser's `EventSource`.

    Other clients can act on the status code, so they need no special handling.
    """
    return (b"accept", EVENT_STREAM.encode()) in headers and may_be_from_browser(headers)


def _trace_attributes(request: Request) -> dict[str, str | int]:
    """Return a request's trace attributes, omitting anything that could hold a key or value."""
    peer = request.connection.peer
    attributes: dict[str, str | int] = {
        "url.scheme": peer.scheme,
        "network.protocol.version": request.version,
    }
    if request.query:
        attributes["url.query"] = "REDACTED"
    for name, address in (("server", peer.server), ("client", peer.client)):
        if address is not None:
            attributes |= {f"{name}.address": address[0], f"{name}.port": address[1]}
    return attributes


def method_not_allowed(handlers: Iterable[str]) -> Reply:
    name, allowed = _allow_header(handlers)
    detail = f"method not allowed; this path accepts {allowed.decode()}"
    return problem_reply(Problem(405, "method-not-allowed", detail, ((name, allowed),)))


def _reply_without_route(methods: Methods, request: Request) -> Reply:
    """Answer a request for an unknown path, or with a method that its path does not have."""
    if not methods:
        raise no_such_path()
    if request.method == "OPTIONS":
        return Reply(200, b"", (_allow_header(methods),))
    return method_not_allowed(methods)


def _allow_header(handlers: Iterable[str]) -> tuple[bytes, bytes]:
    return b"allow", ", ".join((*handlers, "OPTIONS")).encode()

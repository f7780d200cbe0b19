"""One connection of the HTTP/1.1 server, which parses requests with httptools.

Each connection has one task, which passes the connection's requests to the application in order. A
request that arrives in one packet therefore needs no task or timer of its own, and a complete
response takes one write.

httptools limits neither the URL nor the headers, and would wait for them indefinitely, so
`HttpConnection` enforces the limits in `limits.py`. A connection that exceeds one gets a short
response and is closed.
"""

import asyncio
import logging
import re
import socket
from collections import deque
from collections.abc import Sequence
from http import HTTPStatus
from struct import pack
from typing import Final, NoReturn, cast

from httptools import (
    HttpParserError,
    HttpParserInvalidMethodError,
    HttpParserInvalidURLError,
    HttpParserUpgrade,
    HttpRequestParser,
    parse_url,
)

from labrpc.grpc.direct.tls_port import SILENT_SECONDS, has_certificate
from labrpc.grpc.keepalive import UNANSWERED_PINGS_MIN, enable_keepalive, socket_of, unacked_data
from shardkv.http.limits import (
    DEAD_CLIENT_SECONDS,
    HEADERS_BYTES_MAX,
    HEADERS_MAX,
    HEADERS_SECONDS,
    KEEP_ALIVE_SECONDS,
    PIPELINE_MAX,
    PROBE_PATHS,
    SEND_SECONDS,
    URL_BYTES_MAX,
)
from shardkv.http.lingering import LingeringTransport
from shardkv.http.message import CLOSE, Application, Header, Headers, Peer, Request
from shardkv.http.problems import MEDIA_TYPE, BadRequest, Problem, internal_error, retry_after
from shardkv.http.server_state import ServerState
from shardkv.node.auth.node_tls import peer_certificate_names

log = logging.getLogger("shardkv.http.wire")
app_log = logging.getLogger("uvicorn.error")
"""Logs exceptions that escape from the application, under the logger name that operators know."""

TCP_KEEPALIVE_SECONDS: Final = 5
"""Idle time after which the kernel sends TCP keepalive probes."""
_HOST: Final = re.compile(rb"(\[[0-9A-Za-z.:%~-]+\]|[0-9A-Za-z._~!$&'()*+,;=%-]*)(:[0-9]*)?")
"""The syntax of a `Host` header (RFC 9110, section 7.2)."""
_REQUEST_LINE: Final = re.compile(rb"(\r\n)*[A-Za-z-]{1,40} [!-~]+ HTTP/1\.[01]\r\n")
_ABSOLUTE: Final = re.compile(rb"(https?)://([^/?]*)(/?)(.*)", re.IGNORECASE | re.DOTALL)
"""An absolute-form request target, as clients send to proxies (RFC 9112, section 3.2.2)."""


def _too_many_connections(connections_max: int) -> Problem:
    detail = (
        f"this node has reached its limit of {connections_max} connections; use another node "
        "or retry later"
    )
    return Problem(503, "too-many-connections", detail, retry_after())


_RESET: Final = pack("ii", 1, 0)
"""`SO_LINGER` with a timeout of 0, which drops unsent data and resets the connection."""
_STATUS_LINES: Final = {
    status.value: f"HTTP/1.1 {status.value} {status.phrase}\r\n".encode() for status in HTTPStatus
}
_HASH: Final = ord("#")
_WITHOUT_BODY: Final = (204, 304)
_CONTROLS: Final = bytes([*range(0x09), *range(0x0A, 0x20), 0x7F])
"""The bytes that no header may contain."""


class _Refused(Exception):
    """Stops the parser after a request has been rejected."""


class HttpConnection(asyncio.Protocol):
    """One client connection, which implements `shardkv.http.message.Connection`.

    Args:
        waited: For how many seconds the first request has waited in the listener.

    Attributes:
        idle_since: The loop time since which the connection has been waiting for another request,
            or None if it is busy or has not completed a request yet.
    """

    peer: Peer

    def __init__(self, app: Application, state: ServerState, waited: float = 0.0) -> None:
        self._app = app
        self._state = state
        self._loop = asyncio.get_running_loop()
        self._parser = self._new_parser()
        self.idle_since: float | None = None
        self._opened_at = self._loop.time()
        self._waited = waited
        self._is_spare = False  # A spare connection exceeds the limit and may send only one probe.
        self._is_satisfied = False  # Whether the client waited for the latest response.

        # The request that is being parsed.
        self._in_message = self._in_headers = False
        self._method = self._url = b""
        self._lines: list[Header] = []
        self._header_bytes = 0
        self._unread_bytes = 0  # Received since the parser last completed anything.
        self._valid_host = b""  # Clients repeat their Host header, so it is validated once.
        self._headers_timer: asyncio.TimerHandle | None = None
        self._incoming: Request | None = None  # The request whose body is still arriving.
        self._declined_head = b""  # The head of a request to parse again without its `Upgrade`.

        # The requests whose responses are not complete, oldest first.
        self._requests: deque[Request] = deque()
        self._refusal: Problem | None = None  # To be sent after the responses to `_requests`.
        self._task: asyncio.Task[None] | None = None
        self._wakeup: asyncio.Future[None] | None = None  # The task waits for this when blocked.

        # The response to the oldest request.
        self._continued: Request | None = None  # The last request that got `100 Continue`.
        self._is_streaming = self._is_chunked = False
        self._bytes_due: int | None = None  # Bytes left in a stream with a Content-Length.

        self._is_read_paused = self._is_write_paused = False
        self._arrived = 0  # Changes whenever the client has received more output.
        # When `_arrived` last changed; None if no output is pending.
        self._progress_at: float | None = None

    def _new_parser(self) -> HttpRequestParser:
        parser = HttpRequestParser(self)
        # Ignore data after a request with `Connection: close`, so that the request is still served.
        parser.set_dangerous_leniencies(lenient_data_after_close=True)
        return parser

    # Serving requests

    async def _serve(self) -> None:
        """Pass the requests to the application one at a time, until the connection closes."""
        requests = self._requests
        try:
            while not self._transport.is_closing():
                if not requests or self._is_write_paused:
                    self._wakeup = self._loop.create_future()
                    await self._wakeup
                    continue
                request = requests[0]
                try:
                    await self._app(request)
                except Exception, asyncio.CancelledError:
                    if self._task is not None and self._task.cancelling():
                        raise  # The server is stopping.
                    app_log.exception("unexpected error while handling an HTTP request")
                    if not request.is_closed and not self._is_streaming:
                        self._send_problem(internal_error(), request.method == "HEAD")
                if not request.is_closed:
                    return  # Closing the connection tells the client that the body is incomplete.
                if requests:  # Yield, so that a long pipeline cannot starve Raft.
                    await asyncio.sleep(0)
        finally:
            self._transport.close()

    def _wake(self) -> None:
        wakeup, self._wakeup = self._wakeup, None
        if wakeup is not None and not wakeup.done():
            wakeup.set_result(None)

    def respond(
        self, request: Request, status: int, headers: Sequence[Header], body: bytes
    ) -> None:
        if request.is_closed:
            return
        if status in _WITHOUT_BODY:
            self._transport.write(self._encode_head(request, status, headers, b""))
        else:
            length = b"content-length: %d\r\n" % len(body)
            head = self._encode_head(request, status, headers, length)
            self._transport.write(head if request.method == "HEAD" else head + body)
        self._finish(request)

    def start_stream(self, request: Request, status: int, headers: Sequence[Header]) -> None:
        if request.is_closed:
            return
        length = dict(headers).get(b"content-length")
        has_body = request.method != "HEAD" and status not in _WITHOUT_BODY
        if has_body:
            self._bytes_due = None if length is None else int(length)
        else:
            self._bytes_due = 0
        # HTTP/1.0 has no chunked encoding, so the body ends with the connection (RFC 9112, section
        # 6.3).
        self._is_chunked = self._bytes_due is None and request.version != "1.0"
        framing = b"transfer-encoding: chunked\r\n" if self._is_chunked else b""
        self._transport.write(self._encode_head(request, status, headers, framing))
        self._is_streaming = True

    async def write_stream(self, request: Request, piece: bytes) -> None:
        while self._is_write_paused and not request.is_closed:
            self._wakeup = self._loop.create_future()
            await self._wakeup
        if request.is_closed or not piece or request.method == "HEAD":
            return
        if self._bytes_due is not None:
            if len(piece) > self._bytes_due:
                raise RuntimeError("the response body is longer than its Content-Length")
            self._bytes_due -= len(piece)
        self._transport.write(b"%x\r\n%b\r\n" % (len(piece), piece) if self._is_chunked else piece)

    def end_stream(self, request: Request) -> None:
        if request.is_closed:
            return
        if self._bytes_due:
            raise RuntimeError("the response body is shorter than its Content-Length")
        if self._is_chunked:
            self._transport.write(b"0\r\n\r\n")
        self._is_streaming = False
        self._finish(request)

    def want_input(self, request: Request) -> None:
        if request.is_closed:
            return
        if request.expects_continue and request is not self._continued and not self._is_streaming:
            self._continued = request
            self._transport.write(b"HTTP/1.1 100 Continue\r\n\r\n")
        self._resume_reading()

    def mark_authenticated(self) -> None:
        self._state.unauthenticated.pop(self, None)

    def _encode_head(
        self, request: Request, status: int, headers: Sequence[Header], framing: bytes
    ) -> bytes:
        """Encode the head of a response, and decide whether the connection outlives it."""
        lines = b"\r\n".join([*map(b": ".join, headers), b""])
        if len(lines.translate(None, _CONTROLS)) != len(lines) - 2 * len(headers):
            raise RuntimeError("a response header contains a control character")
        if request.expects_continue and not request.is_complete:
            # The client may or may not send the body now, so the next request could be mistaken for
            # it.
            request.keep_alive = False
        end = b"\r\n"
        if CLOSE[0] in headers:
            request.keep_alive = False
        elif not request.keep_alive:
            end = b"connection: close\r\n\r\n"
        return b"".join((_STATUS_LINES[status], self._state.date_line(), lines, framing, end))

    def _finish(self, request: Request) -> None:
        """Start the next request, now that the oldest one is complete."""
        request.close()
        self._requests.popleft()
        self._is_satisfied = not request.is_half_closed
        if not request.keep_alive:
            self._transport.close()
        elif self._requests:
            return
        elif self._refusal is not None:
            self._send_problem(self._refusal, self._method == b"HEAD")
        else:
            self.idle_since = None if self._in_headers else self._loop.time()
            if self._is_read_paused:
                self._resume_reading()

    # Transport callbacks

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        transport = cast(asyncio.Transport, transport)
        self._transport = LingeringTransport(transport, self._is_client_sending)
        self.peer = _peer_of(transport)
        enable_keepalive(socket_of(transport), TCP_KEEPALIVE_SECONDS)
        state = self._state
        state.connections[self] = None
        state.schedule_check()
        if len(state.connections) > state.connections_max:
            state.evict_connection()
        state.unauthenticated[self] = None
        self._is_spare = len(state.connections) > state.connections_max
        if state.is_out_of_spares:
            self._refuse(_too_many_connections(state.connections_max))
            return
        self._start_headers_timer()

    def connection_lost(self, exc: Exception | None) -> None:
        self._state.connections.pop(self, None)
        self._state.unauthenticated.pop(self, None)
        self._state.slow_readers.discard(self._transport)
        self._cancel_headers_timer()
        self._transport.on_connection_lost()
        if self._is_satisfied and not self._requests:
            self._state.vacated += 1
        while self._requests:
            self._requests.pop().close()
        self._wake()
        # Break the reference cycles, so that the buffers are freed immediately.
        self._incoming = self._continued = None
        del self._parser

    def data_received(self, data: bytes) -> None:
        if self._refusal is not None or self._transport.is_closing():
            return
        self._unread_bytes += len(data)
        while True:
            try:
                self._parser.feed_data(data)
                break
            except HttpParserError as error:
                self._refuse_malformed(error, data)
                return
            except HttpParserUpgrade as upgrade:  # See `_decline_upgrade`.
                data, self._declined_head = self._declined_head + data[upgrade.args[0] :], b""
                self._parser = self._new_parser()
        if self._unread_bytes > URL_BYTES_MAX + HEADERS_BYTES_MAX:
            # The parser buffers an unfinished header or trailer without reporting it.
            self._refuse(Problem(431, "headers-too-long", "the request's headers are too long"))
        elif self._in_headers:
            self._start_headers_timer()

    def eof_received(self) -> bool:
        """Keep the connection open until the complete requests are answered (RFC 9112, 9.6)."""
        # asyncio cannot keep a TLS connection half-open.
        if self._transport.is_closing() or self.peer.scheme == "https":
            return False
        self._cancel_headers_timer()
        self._in_message = self._in_headers = False
        if self._incoming is not None and not self._incoming.is_closed:
            self._requests.pop().close()  # Its body is incomplete, so it must not be executed.
        for request in self._requests:
            request.feed_eof()
        if self._requests and self._refusal is None:
            self._requests[-1].keep_alive = False
        return bool(self._requests)

    def pause_writing(self) -> None:
        self._is_write_paused = True
        self._state.slow_readers.add(self._transport)

    def resume_writing(self) -> None:
        self._is_write_paused = False
        self._state.slow_readers.discard(self._transport)
        self._wake()

    def _pause_reading(self) -> None:
        if not self._is_read_paused and not self._transport.is_closing():
            self._is_read_paused = True
            self._transport.pause_reading()

    def _resume_reading(self) -> None:
        if self._is_read_paused and not self._transport.is_closing():
            self._is_read_paused = False
            self._transport.resume_reading()

    # Parser callbacks. An exception in one reaches `data_received` as a parser error.

    def on_message_begin(self) -> None:
        self._in_message = self._in_headers = True
        self._method = self._url = b""
        self._lines = []
        self._header_bytes = 0
        self.idle_since = None

    def on_url(self, url: bytes) -> None:
        self._url += url
        self._method = self._parser.get_method()
        if len(self._url) > URL_BYTES_MAX:
            self._stop(
                Problem(414, "url-too-long", f"the URL exceeds the limit of {URL_BYTES_MAX} bytes")
            )

    def on_header(self, name: bytes, value: bytes) -> None:
        # The parser keeps trailing whitespace, which is not part of the value (RFC 9110, 5.5).
        name, value = name.lower(), value.rstrip(b" \t")
        self._lines.append((name, value))
        self._header_bytes += len(name) + len(value) + 4
        if self._header_bytes > HEADERS_BYTES_MAX or len(self._lines) > HEADERS_MAX:
            detail = (
                f"a request is limited to {HEADERS_MAX} headers and {HEADERS_BYTES_MAX} bytes "
                "of headers"
            )
            self._stop(Problem(431, "headers-too-long", detail))
        if name == b"transfer-encoding" and value.strip().lower() != b"chunked":
            # A proxy may have interpreted this header differently, and seen a different body.
            self._stop(
                Problem(
                    501,
                    "unknown-transfer-coding",
                    "the only supported Transfer-Encoding is chunked",
                )
            )

    def on_headers_complete(self) -> None:
        self._unread_bytes = 0
        self._in_headers = False
        if self._headers_timer is not None:
            self._cancel_headers_timer()
        version = self._parser.get_http_version()
        if self._parser.should_upgrade():
            self._decline_upgrade(version)
            return
        headers = self._checked_headers(version)
        self._lines = []  # Trailers must not become request headers.
        url = parse_url(self._url)
        if self._is_spare and url.path not in PROBE_PATHS:
            self._state.on_full(self.peer.address)
            self._stop(_too_many_connections(self._state.connections_max))
        keep_alive = version == "1.1" and self._parser.should_keep_alive() and not self._is_spare
        request = self._incoming = Request(
            self, self._method.decode(), url.path, url.query or b"", headers, version, keep_alive
        )
        request.waited, self._waited = self._waited, 0.0
        if b"expect" in headers.by_name and version == "1.1":  # RFC 9110, section 10.1.1
            request.expects_continue = b"100-continue" in map(
                bytes.lower, headers.values(b"expect")
            )
        self._requests.append(request)
        if len(self._requests) > 1:
            self._pause_reading()
            if len(self._requests) - 1 > PIPELINE_MAX:
                detail = f"a connection is limited to {PIPELINE_MAX} pipelined requests"
                self._stop(Problem(503, "too-many-requests", detail, retry_after()))
        elif self._task is not None:
            self._wake()
        else:
            self._task = self._state.start_task(self._serve())

    def on_body(self, body: bytes) -> None:
        self._unread_bytes = 0
        request = self._incoming
        assert request is not None, "the body must follow the headers"
        if request.is_closed:  # The response was sent early, so the body is discarded.
            self.idle_since = self._loop.time()
        elif not request.feed(body):
            self._pause_reading()

    def on_message_complete(self) -> None:
        if self._declined_head:
            return
        self._unread_bytes = 0
        self._in_message = False
        request, self._incoming = self._incoming, None
        assert request is not None, "the request must end after its headers"
        request.feed_end()

    def _decline_upgrade(self, version: str) -> None:
        """Ignore an offer to switch protocols, as RFC 9110, section 7.8, allows.

        The parser stops after the head of such a request, and takes the body for data of the other
        protocol. Resuming it would read the body as further requests. A new parser therefore reads
        the request again, without the offer.
        """
        if self._method == b"CONNECT":  # The parser treats it as an upgrade whatever its headers.
            self._stop(BadRequest("CONNECT is not supported; this server is not a proxy"))
        start = b"%b %b HTTP/%b" % (self._method, self._url, version.encode())
        lines = [b":".join(line) for line in self._lines if line[0].strip() != b"upgrade"]
        self._declined_head = b"\r\n".join([start, *lines, b"\r\n"])

    def _checked_headers(self, version: str) -> Headers:
        """Validate the request's version, target and headers, and return the headers.

        A target with a scheme and a host is reduced to its path, and its host replaces `Host`.
        """
        if version not in ("1.1", "1.0"):
            self._stop(Problem(505, "http-version", "only HTTP/1.1 and HTTP/1.0 are supported"))
        headers = Headers(self._lines)
        hosts = headers.values(b"host")
        if len(hosts) != 1 and (hosts or version == "1.1"):
            self._stop(BadRequest("the request must have exactly one Host header"))
        is_path = self._url.startswith(b"/")
        if not is_path and (absolute := _ABSOLUTE.fullmatch(self._url)):
            scheme, host, _, rest = absolute.groups()
            if scheme.lower() == b"https" and self.peer.scheme == "http":
                self._stop(Problem(421, "wrong-scheme", "this port serves HTTP, not HTTPS"))
            hosts = [host]
            is_path = True
            self._url = b"/" + rest
            headers = Headers([*(line for line in headers if line[0] != b"host"), (b"host", host)])
        elif self._url == b"*" and self._method == b"OPTIONS":
            is_path, self._url = True, b"/"
        if hosts and hosts[0] != self._valid_host:
            if not _HOST.fullmatch(hosts[0]):
                self._stop(BadRequest("the Host header must be a host with an optional port"))
            self._valid_host = hosts[0]
        if not is_path:
            self._stop(BadRequest("the request target must be a path"))
        if _HASH in self._url:  # Dropping the fragment would address a different key.
            self._stop(
                BadRequest("the request target must not contain '#'; encode it as %23 in a key")
            )
        if version == "1.0" and b"transfer-encoding" in headers.by_name:
            self._stop(
                BadRequest("HTTP/1.0 does not support Transfer-Encoding; send a Content-Length")
            )
        return headers

    # Rejecting requests

    def _stop(self, problem: Problem) -> NoReturn:
        """Reject the request from within a parser callback."""
        self._refuse(problem)
        raise _Refused

    def _refuse_malformed(self, error: HttpParserError, data: bytes) -> None:
        if self._refusal is not None or self._transport.is_closing():
            return  # `_stop` has already rejected the request.
        is_first = self._unread_bytes == len(data)  # Nothing in `data` was complete.
        if isinstance(error, HttpParserInvalidURLError):
            detail = (
                "the URL must be ASCII; percent-encode other bytes (`curl -G --data-urlencode`)"
            )
            self._refuse(BadRequest(detail))
        elif (
            isinstance(error, HttpParserInvalidMethodError)
            and is_first
            and _REQUEST_LINE.match(data)
        ):
            self._refuse(Problem(501, "unknown-method", "unknown HTTP method"))
        else:
            self._refuse(BadRequest("malformed HTTP/1.1 request"))

    def _refuse(self, problem: Problem) -> None:
        """Send a problem and close, after serving the requests that have arrived completely."""
        self._cancel_headers_timer()
        if self._transport.is_closing():
            return
        log.debug("rejecting an HTTP connection: %s", problem.name)
        self._state.count_refusal(problem.name)
        if self._incoming is not None and not self._incoming.is_closed:
            # The rest of the body will not arrive. The handler sees a disconnect, so it does not
            # execute the request.
            self._requests.pop().close()
            if self._is_streaming and not self._requests:
                self.close()
                return
        if self._requests:
            self._refusal = problem
            self._pause_reading()
        else:
            self._send_problem(problem, self._method == b"HEAD")

    def _send_problem(self, problem: Problem, is_head: bool) -> None:
        self._transport.write(encode_problem(problem, self._state.date_line(), is_head=is_head))
        self.close()

    # Timeouts and closing

    def _start_headers_timer(self) -> None:
        if self._headers_timer is None:
            self._headers_timer = self._loop.call_later(HEADERS_SECONDS, self._on_headers_timeout)

    def _cancel_headers_timer(self) -> None:
        if self._headers_timer is not None:
            self._headers_timer.cancel()
            self._headers_timer = None

    def _on_headers_timeout(self) -> None:
        self._headers_timer = None
        # If reading is paused, the server is busy with earlier requests; the client is not slow.
        if self._is_read_paused:
            self._start_headers_timer()
            return
        self._refuse(
            Problem(
                408,
                "headers-too-slow",
                f"no complete request headers arrived within {HEADERS_SECONDS:g} s",
            )
        )

    def _is_client_sending(self) -> bool:
        """Return whether to wait for the client to finish sending before closing the socket."""
        return self._in_message and not self._is_spare

    def is_silent(self, now: float) -> bool:
        """Return whether the client has begun no request, although it has had time to."""
        has_begun = self._in_message or bool(self._method)
        return not has_begun and now - self._opened_at >= SILENT_SECONDS

    def check_timeouts(self, now: float) -> None:
        """Close the connection if it has been idle for too long, or its client is not reading.

        Output that has left asyncio's buffer waits in the kernel's buffer, which holds megabytes,
        so a slow client may read for a minute without any visible change. Progress is therefore
        measured by the bytes that the client has acknowledged, where the OS reports them.
        """
        if self.idle_since is not None and now - self.idle_since >= KEEP_ALIVE_SECONDS:
            self.close()
        waiting = self._transport.get_write_buffer_size()
        if not waiting and not self._requests:
            self._progress_at = None
            return
        connection = socket_of(cast(asyncio.Transport, self._transport))
        sent = unacked_data(connection)
        if not waiting and sent is None:
            self._progress_at = None
            return
        arrived = -waiting if sent is None else sent.acked_bytes
        if self._progress_at is None or arrived != self._arrived:
            self._arrived, self._progress_at = arrived, now
            return
        is_silent = sent is not None and sent.pings >= UNANSWERED_PINGS_MIN
        if now - self._progress_at >= (DEAD_CLIENT_SECONDS if is_silent else SEND_SECONDS):
            # Reset the connection, or the kernel would keep buffering data that the client never
            # reads.
            if connection is not None:
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
            self._transport.abort()

    def shutdown(self) -> None:
        """Close the connection after serving the requests that it has received."""
        if self._requests:
            self._requests[-1].keep_alive = False
        else:
            self.close()

    def close(self) -> None:
        """Close the connection after sending the buffered output."""
        self._transport.close()
        self._wake()

    def abort(self) -> None:
        """Close the connection immediately."""
        self._transport.abort()


def encode_problem(problem: Problem, date_line: bytes, *, is_head: bool) -> bytes:
    """Encode the response with which a connection is rejected and closed."""
    body = problem.body()
    return b"".join(
        (
            _STATUS_LINES[problem.status],
            date_line,
            b"content-type: %b\r\n" % MEDIA_TYPE.encode(),
            b"content-length: %d\r\n" % len(body),
            *(b"%b: %b\r\n" % header for header in problem.headers),
            b"connection: close\r\n\r\n",
            b"" if is_head else body,
        )
    )


def _peer_of(transport: asyncio.Transport) -> Peer:
    client = transport.get_extra_info("peername")
    server = transport.get_extra_info("sockname")
    return Peer(
        client[:2] if client else None,
        server[:2] if server else None,
        "https" if transport.get_extra_info("sslcontext") else "http",
        has_certificate(transport),
        peer_certificate_names(transport),
        client[0] if client else "",
    )

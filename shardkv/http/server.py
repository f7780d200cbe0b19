"""Runs uvicorn's HTTP protocol in the node's own loop, with bounds that it lacks.

Only uvicorn's protocol is used: its server would take the process's signals, and wake up ten times
a second. Its parser, httptools, bounds neither the URL nor the headers, and waits for them for
ever. So `GuardedProtocol` counts and watches. A connection that exceeds a bound gets one short
answer and is closed.

It is closed so that the client can still read that answer. If a socket is closed while the other
side is still sending, the kernel resets the connection, and the client may lose what it has not
read yet, for example why its body was refused. So the node first ends only its own side, and drops
what the client still sends, until that closes as well (RFC 9112, section 9.6).
"""

import asyncio
import logging
import re
import socket
import ssl
import sys
from collections.abc import Callable
from email.utils import formatdate
from struct import pack
from typing import Any, Final, cast

from httptools import HttpParserInvalidMethodError, HttpParserInvalidURLError
from uvicorn.config import Config
from uvicorn.protocols.http.httptools_impl import (
    STATUS_LINE,
    HttpToolsProtocol,
    RequestResponseCycle,
)
from uvicorn.server import ServerState

from labrpc.grpc.silence import ASKED_MIN, keep_alive, socket_of, under_way
from labrpc.grpc.tls_port import TlsPort
from shardkv.http.app import PROBES
from shardkv.http.limits import (
    CONNECTIONS_MAX,
    GIVES_WAY_SECONDS,
    GONE_SECONDS,
    HEADERS_BYTES_MAX,
    HEADERS_MAX,
    HEADERS_SECONDS,
    KEEP_ALIVE_SECONDS,
    PARTING_SECONDS,
    PIPELINE_MAX,
    SEND_SECONDS,
    STOP_SECONDS,
    URL_BYTES_MAX,
)
from shardkv.http.problems import MEDIA_TYPE, Problem, retry_after
from shardkv.node.node_tls import has_certificate, names_shown
from shardkv.node.open_files import allowed, shares


class LingeringTransport:
    """A transport that closes so that the client can still read its answer.

    In all else it is the one that it was made from.

    Args:
        sends: Tells whether the client is in the middle of a request. If it is not, `close` closes
            the connection at once.
    """

    def __init__(self, transport: asyncio.Transport, sends: Callable[[], bool]) -> None:
        self._transport, self._sends = transport, sends
        self._end: asyncio.TimerHandle | None = None
        self.abort = transport.abort
        self.pause_reading, self.resume_reading = transport.pause_reading, transport.resume_reading
        self.get_extra_info = transport.get_extra_info
        self.get_write_buffer_size = transport.get_write_buffer_size

    def write(self, data: bytes) -> None:
        """Send data, unless this side has ended."""
        if self._end is None:
            self._transport.write(data)

    def is_closing(self) -> bool:
        """Whether this side has ended: it sends no more, and ignores what comes."""
        return self._end is not None or self._transport.is_closing()

    def close(self) -> None:
        if self.is_closing():
            return
        if not self._sends():
            self._transport.close()
            return
        if self._transport.can_write_eof():  # TLS cannot; the client knows the answer's length
            self._transport.write_eof()
        self._transport.resume_reading()
        loop = asyncio.get_running_loop()
        self._end = loop.call_later(PARTING_SECONDS, self._transport.close)

    def closed(self) -> None:
        """Stop waiting for the client to close, since the connection is lost."""
        if self._end is not None:
            self._end.cancel()


log = logging.getLogger("shardkv.http.wire")
logging.getLogger("uvicorn.error").setLevel(logging.ERROR)
"""uvicorn would log a line for each bad request. We count them instead."""

BACKLOG: Final = 4096
"""How many connections the kernel holds until they are accepted; its own bound may be lower. If one
does not fit, its client may take it for open, and nobody serves it."""


LOOK_SECONDS: Final = 1.0
"""How often the node looks whether its answers arrive, while anybody is connected."""
ASK_SECONDS: Final = 5
"""How long a connection is silent before the kernel asks whether its client is still there."""
SPARE_CONNECTIONS: Final = 32
"""Past `CONNECTIONS_MAX` this many more connections may ask whether the node lives. If a probe got
no answer, the node would be killed, and all its clients would go to the next one."""
STRANGERS_PART: Final = 8
"""Where users are asked for, connections on which none has shown itself are sure of one place in so
many. They may have more, until the port is full: at first every connection is a stranger's."""
_NO_UPGRADE: Final = Problem(
    501,
    "no-upgrade",
    "a request with a body, or with others behind it, asks for no other protocol: let the client "
    "speak HTTP/1.1",
)
_HOST: Final = re.compile(rb"(\[[0-9A-Za-z.:%~-]+\]|[0-9A-Za-z._~!$&'()*+,;=%-]*)(:[0-9]*)?")
"""What a `Host` header may be (RFC 9110, section 7.2)."""
_REQUEST_LINE: Final = re.compile(rb"(\r\n)*[A-Za-z-]{1,40} [!-~]+ HTTP/1\.[01]\r\n")
_ABSOLUTE: Final = re.compile(rb"(https?)://([^/?]*)(/?)(.*)", re.IGNORECASE | re.DOTALL)
"""A target with scheme and host, as clients send it to proxies (RFC 9112, section 3.2.2)."""


def _bad(detail: str) -> Problem:
    return Problem(400, "bad-request", detail)


def _too_many(connections_max: int) -> Problem:
    words = f"this node has {connections_max} connections, its limit: ask another, or again"
    return Problem(503, "too-many-connections", words, retry_after())


_RESET: Final = pack("ii", 1, 0)
"""Linger for 0 s: what is not sent is dropped, and the client told so."""


class _Refused(Exception):
    """Stops the parser, after the connection was answered and closed."""


class GuardedProtocol(HttpToolsProtocol):
    """One connection, with bounds on what its client may send and on how long it may take."""

    server_state: "_State"

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self._is_spare = False  # whether it is past the limit, and so only for one probe
        self._kept = False  # whether to keep the connection if the body comes after `100-continue`
        self._given = b""  # what the parser has been given, while it reads
        self._unread_bytes = 0  # how many came since the parser last completed anything
        self._in_headers = False
        self._watch: asyncio.TimerHandle | None = None
        self._arrived = 0  # a figure that changes when the client has taken anything
        self._taken_at: float | None = None  # since when it has not; None: nothing waits for it
        self._refusal: Problem | None = None  # to be sent once earlier requests are answered
        self._in_message = False  # whether the newest request has not come completely
        self._begun: RequestResponseCycle | None = None  # the oldest request not answered yet
        self._is_head = False  # whether the newest request is a HEAD, whose answer has no body

    def connection_made(self, transport: asyncio.Transport) -> None:  # type: ignore[override]
        self._parting = LingeringTransport(transport, self._is_sending)
        super().connection_made(cast(asyncio.Transport, self._parting))
        self._certified, self._names = has_certificate(transport), names_shown(transport)
        keep_alive(socket_of(transport), ASK_SECONDS)
        self.server_state.look_later()
        connections_max = self.server_state.connections_max
        if len(self.connections) > connections_max:
            self._make_room()
        self.server_state.strangers[self] = None
        self._is_spare = len(self.connections) > connections_max
        if len(self.connections) > connections_max + SPARE_CONNECTIONS:
            self._refuse(_too_many(connections_max))
            return
        self._await_headers()

    def _make_room(self) -> None:
        """Close the oldest connection of a stranger, if those have more than their part. Else close
        the one that has been idle for the longest, if that is long enough."""
        state = self.server_state
        if len(state.strangers) > state.connections_max // STRANGERS_PART and state.is_protected():
            stranger = next(iter(state.strangers))
            del state.strangers[stranger]
            self.connections.discard(stranger)
            stranger.transport.abort()
            state.refused["stranger"] = state.refused.get("stranger", 0) + 1
            return
        waiting = [
            (one.timeout_keep_alive_task.when(), one)
            for one in self.connections
            if isinstance(one, GuardedProtocol) and one.timeout_keep_alive_task is not None
        ]
        if waiting:
            ends, oldest = min(waiting, key=lambda each: each[0])
            if self.loop.time() - (ends - oldest.timeout_keep_alive) >= GIVES_WAY_SECONDS:
                self.connections.discard(oldest)
                oldest.transport.close()

    def _no_stranger(self) -> None:
        self.server_state.strangers.pop(self, None)

    def connection_lost(self, exc: Exception | None) -> None:
        self._no_stranger()
        self._headers_came()
        self._unset_keepalive_if_required()
        self._parting.closed()
        super().connection_lost(exc)  # tells only the newest request
        if self._begun is not None:
            self._begun.disconnected = True
            self._begun.message_event.set()

    def data_received(self, data: bytes) -> None:
        if self.transport.is_closing() or self._refusal is not None:
            return
        if not self._in_headers and self._is_idle() and not (self.cycle and self.cycle.more_body):
            self._await_headers()
        self._unread_bytes += len(data)
        self._given = data
        super().data_received(data)
        self._given = b""
        # The parser has no bound for headers, nor for what may follow the last chunk of a body.
        if self._unread_bytes > URL_BYTES_MAX + HEADERS_BYTES_MAX:
            self._refuse(Problem(431, "headers-too-long", "the request's headers are too long"))
        elif self._is_idle() and not self._in_headers:
            self._await_next()

    def _await_next(self) -> None:
        """Close the connection if no request follows. What came belongs to a body whose request is
        answered already, and nothing else watches the time now."""
        self._unset_keepalive_if_required()
        self.timeout_keep_alive_task = self.loop.call_later(
            self.timeout_keep_alive, self.timeout_keep_alive_handler
        )

    def _is_sending(self) -> bool:
        """Whether the client is still sending a request. Spare connections are not waited for."""
        return self._in_message and not self._is_spare

    def _is_idle(self) -> bool:
        return self.cycle is None or self.cycle.response_complete

    def _await_headers(self) -> None:
        self._in_headers = True
        self._watch = self.loop.call_later(HEADERS_SECONDS, self._headers_late)

    def _headers_came(self) -> None:
        self._in_headers = False
        if self._watch is not None:
            self._watch.cancel()
            self._watch = None

    def _headers_late(self) -> None:
        self._watch = None
        self._refuse(Problem(408, "headers-too-slow", f"no request within {HEADERS_SECONDS:g} s"))

    # What the parser calls. An exception here reaches `data_received` as a parser error.

    def on_url(self, url: bytes) -> None:
        super().on_url(url)
        self._is_head = self.parser.get_method() == b"HEAD"
        if len(self.url) > URL_BYTES_MAX:
            self._refuse(Problem(414, "url-too-long", f"a URL is at most {URL_BYTES_MAX} bytes"))
            raise _Refused

    def on_header(self, name: bytes, value: bytes) -> None:
        super().on_header(name, value)
        size = sum(len(n) + len(v) for n, v in self.headers[-1:]) + 4
        self._counted += size
        if len(self.headers) > HEADERS_MAX or self._counted > HEADERS_BYTES_MAX:
            self._refuse(
                Problem(
                    431,
                    "headers-too-long",
                    f"a request has at most {HEADERS_MAX} headers of {HEADERS_BYTES_MAX} bytes",
                )
            )
            raise _Refused
        if self.headers[-1][0] == b"transfer-encoding" and value.strip().lower() != b"chunked":
            # A proxy on the way may have read it in another way, and so have seen another body.
            self._refuse(Problem(501, "unknown-transfer-coding", "a body comes whole or chunked"))
            raise _Refused

    def on_message_begin(self) -> None:
        self._counted = 0
        self._in_message, self._is_head = True, False
        if not self._in_headers:  # `data_received` did not wait, as an earlier request is open
            self._await_headers()
        super().on_message_begin()
        self.scope["shardkv.certified"] = self._certified  # type: ignore[typeddict-unknown-key]
        self.scope["shardkv.known"] = self._no_stranger  # type: ignore[typeddict-unknown-key]
        self.scope["shardkv.names"] = self._names  # type: ignore[typeddict-unknown-key]

    def on_body(self, body: bytes) -> None:
        self._unread_bytes = 0
        super().on_body(body)

    def on_message_complete(self) -> None:
        self._unread_bytes = 0
        self._in_message = False
        super().on_message_complete()
        if self._kept and not self.cycle.response_started:
            self.cycle.keep_alive = True
        self._kept = False

    def on_headers_complete(self) -> None:
        self._unread_bytes = 0
        self._headers_came()
        version = self.parser.get_http_version()
        problem = self._wrong(version)
        if problem is not None:
            self._refuse(problem)
            raise _Refused
        if self.parser.should_upgrade() and self._has_body():
            # The parser takes what follows the headers for the other protocol. So the value would
            # be empty, and its bytes would be taken for the next requests.
            self._refuse(_NO_UPGRADE)
            raise _Refused
        if self._is_spare and self.url.partition(b"?")[0] not in PROBES:
            self._refuse(_too_many(self.server_state.connections_max))
            raise _Refused
        if version == "1.0":
            self.expect_100_continue = False  # it knows no such answer (RFC 9110, section 10.1.1)
        super().on_headers_complete()
        if version == "1.0":
            _end_by_closing(self.cycle)
        if not self.pipeline:
            self._begun = self.cycle
        if self._is_spare:
            self.cycle.keep_alive = False
        if self.expect_100_continue:
            # If the answer comes before the body is read, the client may send the body or not, and
            # the next request could be taken for it. So the connection is closed after the answer,
            # unless the body has come first.
            self._kept, self.cycle.keep_alive = self.cycle.keep_alive, False
        self.headers = []  # what may follow a body's last chunk must not become request headers
        if len(self.pipeline) > PIPELINE_MAX:
            words = f"at most {PIPELINE_MAX} requests of a connection wait for their answers"
            self._refuse(Problem(503, "too-many-requests", words, retry_after()))
            raise _Refused

    def _wrong(self, version: str) -> Problem | None:
        """What is wrong with a request by its target and its headers; None: nothing.

        A target that names scheme and host is made a path, and its host takes the place of `Host`.
        """
        if version not in ("1.1", "1.0"):
            return Problem(505, "http-version", "this node speaks HTTP/1.1 and HTTP/1.0")
        hosts = [value for name, value in self.headers if name == b"host"]
        if len(hosts) > 1 or (version == "1.1" and not hosts):
            return _bad("a request has one Host header")
        absolute = _ABSOLUTE.fullmatch(self.url)
        if absolute is not None:
            scheme, host, _, rest = absolute.groups()
            if scheme.lower() == b"https" and self.scheme == "http":
                return Problem(421, "wrong-scheme", "this port speaks HTTP, not HTTPS")
            hosts = [host]
            self.headers[:] = [each for each in self.headers if each[0] != b"host"]
            self.headers.append((b"host", host))
            self.url = b"/" + rest
        elif self.url == b"*" and self.parser.get_method() == b"OPTIONS":
            self.url = b"/"  # what may be asked of the node at all
        if hosts and not _HOST.fullmatch(hosts[0]):
            return _bad("the Host header is a host, and a port if you like")
        if not self.url.startswith(b"/"):  # CONNECT
            return _bad("the request's target must be a path")
        if b"#" in self.url:  # the rest would be dropped, which makes it another key
            return _bad("a target has no '#'; in a key it is %23")
        if version == "1.0" and any(name == b"transfer-encoding" for name, _ in self.headers):
            return _bad("HTTP/1.0 has no Transfer-Encoding: send a Content-Length")
        return None

    def _has_body(self) -> bool:
        return any(
            name == b"transfer-encoding" or (name == b"content-length" and value.strip(b" \t0"))
            for name, value in self.headers
        )

    def on_response_complete(self) -> None:
        last = not self.pipeline  # whether no further request waits
        self._begun = None if last else self.pipeline[-1][0]
        super().on_response_complete()
        if self._refusal is not None and last and not self.transport.is_closing():
            self._say(self._refusal)

    def send_400_response(self, msg: str) -> None:
        if self.transport.is_closing() or self._refusal is not None:
            return
        error = sys.exception()
        is_first = self._unread_bytes == len(self._given)  # nothing in this data was complete
        if (
            isinstance(error, HttpParserInvalidMethodError)
            and is_first
            and _REQUEST_LINE.match(self._given)
        ):
            self._refuse(Problem(501, "unknown-method", "this node knows no such method"))
            return
        words = "this is no HTTP/1.1 request"
        if isinstance(error, HttpParserInvalidURLError):
            words = "a URL is plain ASCII: percent-encode the rest (`curl -G --data-urlencode`)"
        self._refuse(_bad(words))

    def _unsupported_upgrade_warning(self) -> None:
        """uvicorn calls this for a request to change the protocol, which is ignored.

        A request without a body is simply answered. But the parser stops behind its headers. If
        more came in the same data, that is lost, and what comes next cannot be read as requests. So
        then the connection is refused.
        """
        stopped = sys.exception()
        if stopped is None or stopped.args[0] < len(self._given):
            self._refuse(_NO_UPGRADE)

    # A client that does not read

    def look(self, now: float) -> None:
        """Cut the client off if it is gone, or has taken nothing for too long of what waits for it.

        What has left asyncio's buffer lies in the kernel's, which has room for megabytes. A slow
        client reads these for a minute, and nothing moves here. So what it has acknowledged counts,
        where the system tells that.
        """
        waiting = self.transport.get_write_buffer_size()
        if not waiting and self._is_idle():
            self._taken_at = None
            return
        connection = socket_of(self.transport)
        sent = under_way(connection)
        if not waiting and sent is None:
            self._taken_at = None
            return
        arrived = -waiting if sent is None else sent.arrived
        if self._taken_at is None or arrived != self._arrived:
            self._arrived, self._taken_at = arrived, now
            return
        is_silent = sent is not None and sent.asked >= ASKED_MIN
        if now - self._taken_at >= (GONE_SECONDS if is_silent else SEND_SECONDS):
            # Else the kernel would keep what it has for a client that does not take it.
            if connection is not None:
                connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, _RESET)
            self.transport.abort()

    def _refuse(self, problem: Problem) -> None:
        """Answer with a problem and close, once all requests that came completely are answered."""
        self._headers_came()
        if self.transport.is_closing():
            return
        refused = self.server_state.refused
        refused[problem.name] = refused.get(problem.name, 0) + 1
        if not self._is_idle():
            self._drop_unfinished()
        if self._is_idle():
            self._say(problem)
        else:
            self._refusal = problem
            self.flow.pause_reading()

    def _drop_unfinished(self) -> None:
        """If the newest request lacks a part of its body, that will not come any more. Its handler
        is told that the client has left, so the request is not carried out."""
        cycle = self.cycle
        if not cycle.more_body:
            return
        cycle.disconnected = True
        cycle.message_event.set()
        if self.pipeline and self.pipeline[0][0] is cycle:
            self.pipeline.popleft()  # its handler was not begun: an earlier request is still open
        elif not cycle.response_started:
            cycle.response_complete = True  # `_say` answers it
        else:
            self.transport.close()

    def _say(self, problem: Problem) -> None:
        body = problem.body()
        self.transport.write(
            b"".join(
                (
                    STATUS_LINE[problem.status],
                    *(b"%b: %b\r\n" % header for header in self.server_state.default_headers),
                    b"content-type: %b\r\n" % MEDIA_TYPE.encode(),
                    b"content-length: %d\r\n" % len(body),
                    *(b"%b: %b\r\n" % header for header in problem.headers),
                    b"connection: close\r\n\r\n",
                    b"" if self._is_head else body,
                )
            )
        )
        self.transport.close()


def _end_by_closing(cycle: RequestResponseCycle) -> None:
    """Answer a client of HTTP/1.0, which knows no chunks. An answer whose length is not known ends
    with the connection (RFC 9112, section 6.3)."""
    send = cycle.send
    is_open = False

    async def sending(message: Any) -> None:
        nonlocal is_open
        if message["type"] == "http.response.start":
            is_open = all(name.lower() != b"content-length" for name, _ in message["headers"])
            if is_open:
                cycle.chunked_encoding = False
        elif is_open:
            cycle.expected_content_length = len(message.get("body", b""))
        await send(message)

    cycle.send = sending  # type: ignore[method-assign]


class _State(ServerState):
    """uvicorn's shared state. Its `Date` header is made when needed, once a second at most."""

    def __init__(self, loop: asyncio.AbstractEventLoop, wall_clock: Callable[[], float]) -> None:
        self._loop, self._wall_clock = loop, wall_clock
        self._date_at = float("-inf")
        self._date: list[tuple[bytes, bytes]] = []
        self.refused: dict[str, int] = {}
        self.connections_max = min(CONNECTIONS_MAX, shares(allowed(), tls=False).http)
        self.strangers: dict[GuardedProtocol, None] = {}
        """Connections on which no user has shown itself, the oldest first."""
        self.is_protected: Callable[[], bool] = lambda: False
        self._looks = False
        super().__init__()

    def look_later(self) -> None:
        """From here on look at all connections now and then, until there are none."""
        if not self._looks:
            self._looks = True
            self._loop.call_later(LOOK_SECONDS, self._look)

    def _look(self) -> None:
        self._looks = False
        now = self._loop.time()
        for connection in self.connections:
            assert isinstance(connection, GuardedProtocol), "no other protocol is served here"
            connection.look(now)
        if self.connections:
            self.look_later()

    @property
    def default_headers(self) -> list[tuple[bytes, bytes]]:
        now = self._loop.time()
        if now - self._date_at >= 1.0:
            self._date_at = now
            self._date = [(b"date", formatdate(self._wall_clock(), usegmt=True).encode())]
        return self._date

    @default_headers.setter
    def default_headers(self, headers: list[tuple[bytes, bytes]]) -> None:
        """Ignored: uvicorn's state sets them, and ours are made above."""


class HttpServer:
    """Listens for HTTP until it is closed. It handles no signals, and does not wake up by itself.

    Args:
        app: An ASGI application.
        wall_clock: Seconds since the epoch, for `Date`.
        is_protected: Whether who shows nothing may do nothing, at the moment.
    """

    def __init__(
        self,
        app: Any,
        wall_clock: Callable[[], float],
        is_protected: Callable[[], bool] = lambda: False,
    ) -> None:
        self._config = Config(
            app,
            http=GuardedProtocol,
            ws="none",
            lifespan="off",
            log_config=None,
            access_log=False,
            proxy_headers=False,
            server_header=False,
            timeout_keep_alive=KEEP_ALIVE_SECONDS,
            interface="asgi3",
        )
        self._config.load()
        self._loop = asyncio.get_running_loop()
        self._state = _State(self._loop, wall_clock)
        self._state.is_protected = is_protected
        self._server: asyncio.AbstractServer | TlsPort | None = None

    @property
    def connections(self) -> int:
        return len(self._state.connections)

    @property
    def refused(self) -> dict[str, int]:
        """How many connections were closed because of what came, by the name of the problem."""
        return self._state.refused

    async def start(self, host: str, port: int, tls: ssl.SSLContext | None = None) -> None:
        """Open the port, for HTTPS if `tls` is given.

        Raises:
            OSError: the port cannot be opened.
        """
        if tls is None:
            self._server = await self._loop.create_server(
                self._protocol, host=host, port=port, backlog=BACKLOG
            )
        else:
            listening = TlsPort(self._protocol, tls, strangers_max=self._state.connections_max)
            await listening.open(host, port, backlog=BACKLOG)
            self._server = listening

    def _protocol(self) -> GuardedProtocol:
        return GuardedProtocol(self._config, self._state, {}, self._loop)

    async def close(self) -> None:
        """Accept no more connections, give requests a moment to end, and cut off the rest."""
        if self._server is None:
            return
        self._server.close()
        for connection in list(self._state.connections):
            connection.shutdown()
        tasks = list(self._state.tasks)
        if tasks:
            await asyncio.wait(tasks, timeout=STOP_SECONDS)
        for task in list(self._state.tasks):
            task.cancel()
        for connection in list(self._state.connections):
            if connection.transport is not None:
                connection.transport.abort()
        await asyncio.gather(*tasks, return_exceptions=True)
        await asyncio.sleep(0)  # in this turn of the loop the connections are told that they ended
        self._server = None

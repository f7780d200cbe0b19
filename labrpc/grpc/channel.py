"""The sending side of a channel: one-way, ordered frames that are dropped if the queue is full."""

import asyncio
import logging
from collections import deque
from collections.abc import Callable
from typing import Final

from google.protobuf.message import DecodeError

from labrpc.errors import Unreachable
from labrpc.grpc import wire_pb2 as wire
from labrpc.grpc.companion_task import run_then_cancel
from labrpc.grpc.dialer import Stream, StreamKind, StreamLost, StreamOpener
from labrpc.grpc.direct import LARGE_BYTES
from labrpc.grpc.large_fields import FRAMES, large_field
from labrpc.limits import (
    BODY_BYTES_MAX,
    CHANNEL_QUEUED_BYTES_MAX,
    DIAL_SECONDS,
    PACK_BYTES_MAX,
    PACK_ITEMS_MAX,
    RECONNECT_INITIAL_MILLISECONDS,
    RECONNECT_MAX_MILLISECONDS,
)

FEED: Final = StreamKind(
    "/labrpc.v1.Channels/Feed",
    lambda hello: wire.Frames(hello=hello).SerializeToString(),
    wire.Hello.FromString,
)

log = logging.getLogger(__name__)


class PeerChannel:
    """A channel that sends frames to one address and reconnects whenever its stream is lost.

    It is `connected` once the peer's handshake has arrived. During the first connection attempt,
    frames are queued for at most `DIAL_SECONDS`. After a disconnect, they are dropped until the
    next handshake, because Raft messages quickly become stale and are always resent.

    Args:
        on_lost: Called with the peer's name when an established stream closes.
    """

    def __init__(
        self,
        opener: StreamOpener,
        *,
        queued_bytes_max: int = CHANNEL_QUEUED_BYTES_MAX,
        closed: bool = False,
        on_lost: Callable[[str], None] | None = None,
    ) -> None:
        self._on_lost = on_lost
        self._opener = opener
        self._address = opener.address
        self._queued_bytes_max = queued_bytes_max
        self._frames: deque[bytes] = deque()
        self._queued_bytes = 0  # the size of `_frames`, and of the frames being written
        self._gathered = asyncio.Event()
        self._drained: list[asyncio.Future[None]] = []
        self._holding: asyncio.Task[None] | None = None
        self._dialling: asyncio.Task[Stream] | None = None
        self._stream: Stream | None = None  # set while the stream accepts frames
        self._may_queue = not closed
        self.connected = False
        self.frames_sent = 0
        self.frames_dropped = 0
        """Frames that `send` rejected, or that were queued when the connection was lost."""

    def send(self, frame: bytes) -> bool:
        """Queue a frame. Return False if it was dropped."""
        if self._holding is None and self._may_queue:
            self._holding = asyncio.get_running_loop().create_task(self._hold())
        fits = self._queued_bytes + len(frame) <= self._queued_bytes_max
        if not self._may_queue or not fits or len(frame) > BODY_BYTES_MAX:
            self.frames_dropped += 1
            return False
        if self._stream is not None and not self._frames and self._stream.has_room:
            if len(frame) < LARGE_BYTES:
                self._stream.send(wire.Frames(frames=[frame]).SerializeToString())
            else:
                self._stream.send(*packed([frame]))
            self.frames_sent += 1
            return True
        self._frames.append(frame)
        self._queued_bytes += len(frame)
        self._gathered.set()
        return True

    @property
    def queued_bytes(self) -> int:
        """Bytes accepted and not yet handed to the connection."""
        return self._queued_bytes

    async def drained(self) -> None:
        """Wait until `queued_bytes` is below half of its limit, or the connection is lost."""
        if self._queued_bytes < self._queued_bytes_max / 2:
            return
        waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._drained.append(waiter)
        await waiter

    def redial(self) -> None:
        """Restart a connection attempt in progress, because its gRPC connection was replaced."""
        if self._dialling is not None:
            self._dialling.cancel()

    def try_direct(self) -> None:
        """Close a stream that fell back to gRPC if it is time to retry a direct connection.

        `_hold` then opens a new stream.
        """
        if self._stream is not None and self._opener.may_be_direct:
            self._stream.finish()

    def check_peer(self) -> None:
        """Close the stream if its peer has turned out to be the wrong node. `_hold` reconnects."""
        stream = self._stream
        if stream is not None and self._opener.rejects(stream):
            self._stream = None
            stream.cancel()

    async def close(self) -> None:
        """Close the connection, and drop all queued and future frames."""
        self._may_queue = False
        if self._holding is not None:
            self._holding.cancel()
            await asyncio.gather(self._holding, return_exceptions=True)

    async def _hold(self) -> None:
        """Connect and send frames, reconnecting with backoff until the channel is closed."""
        loop = asyncio.get_running_loop()
        pause_ms = RECONNECT_INITIAL_MILLISECONDS
        while True:
            timer = loop.call_later(DIAL_SECONDS, self._lose)
            try:
                # gRPC keeps trying to connect, with its own backoff.
                stream = await self._dial()
                timer.cancel()
                pause_ms = RECONNECT_INITIAL_MILLISECONDS
                self.connected = self._may_queue = True
                await self._feed(stream)
            except (StreamLost, DecodeError) as lost:
                level = logging.INFO if self.connected else logging.DEBUG
                log.log(level, "lost the channel to %s: %s", self._address, lost)
            except asyncio.CancelledError:
                # gRPC also raises this when the stream or its connection is closed locally.
                if (task := asyncio.current_task()) is None or task.cancelling():
                    raise
            except Exception:
                # This is a bug. Nothing awaits this task, so if it exited, the peer would stay
                # disconnected.
                log.exception("the channel to %s failed unexpectedly; reconnecting", self._address)
            finally:
                timer.cancel()
                self._lose()
            await asyncio.sleep(pause_ms / 1000)
            pause_ms = min(2 * pause_ms, RECONNECT_MAX_MILLISECONDS)

    async def _dial(self) -> Stream:
        """Open a stream in a separate task, so that `redial` can cancel it.

        If the gRPC stream itself were canceled while waiting for its connection, the task awaiting
        it would never wake up.
        """
        dialling = self._dialling = asyncio.create_task(self._opener.open(wait_for_ready=True))
        try:
            return await dialling
        except asyncio.CancelledError:
            if (task := asyncio.current_task()) is None or task.cancelling():
                raise
            raise StreamLost(Unreachable(f"reconnecting to {self._address}")) from None
        finally:
            self._dialling = None

    async def _feed(self, stream: Stream) -> None:
        self._stream = stream
        # The peer sends nothing after its handshake, so this read returns only when the stream
        # closes. It detects a disconnect even when there is no frame to send.
        ended = asyncio.create_task(stream.read())
        ended.add_done_callback(lambda _: self._gathered.set())
        try:
            await run_then_cancel(ended, self._send_until(ended, stream))
        finally:
            stream.cancel()
            if self._on_lost is not None:
                self._on_lost(stream.peer.name)

    async def _send_until(self, ended: "asyncio.Task[bytes]", stream: Stream) -> None:
        try:
            while not ended.done():
                await self._gathered.wait()
                self._gathered.clear()
                while self._frames and not ended.done():
                    frames = self._take()
                    size = sum(map(len, frames))
                    try:
                        await stream.write(*packed(frames))
                    except StreamLost:
                        self.frames_dropped += len(frames)
                        raise
                    self.frames_sent += len(frames)
                    self._queued_bytes -= size
                    if self._queued_bytes < self._queued_bytes_max / 2:
                        self._release()
            await ended
        finally:
            self._stream = None

    def _take(self) -> list[bytes]:
        taken = [self._frames.popleft()]
        size = len(taken[0])
        while self._frames and len(taken) < PACK_ITEMS_MAX:
            size += len(self._frames[0])
            if size > PACK_BYTES_MAX:
                break
            taken.append(self._frames.popleft())
        return taken

    def _lose(self) -> None:
        """Drop the queued frames, and reject new ones until there is a connection again."""
        self.connected = self._may_queue = False
        self.frames_dropped += len(self._frames)
        self._frames.clear()
        self._queued_bytes = 0
        self._release()

    def _release(self) -> None:
        for waiter in self._drained:
            if not waiter.done():
                waiter.set_result(None)
        self._drained.clear()


def packed(frames: list[bytes]) -> tuple[bytes, bytes]:
    """Encode frames as one message. Return its tail, and its head if that is sent separately."""
    if len(frames) == 1 and len(frames[0]) >= LARGE_BYTES:
        return frames[0], large_field(FRAMES, len(frames[0]))
    return wire.Frames(frames=frames).SerializeToString(), b""

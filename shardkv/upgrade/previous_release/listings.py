"""Translates between `list.page` and the listing RPCs of 0.9.0, in both directions.

==============  ==========================================================================
request         [format, gid, config number, stale, age_ms_max, prefix, values, rows_max,
                bytes_max, [[shard, after or nil, epoch, index], ...], the bounds' fields]
response        [format, status, config number, applied, [part, ...], [row, ...]]
`list`          The request has no bounds.
`list.export`   The request has no bounds, and the response adds the rows with a TTL.
`count.user`    The only row is the cursor, and the response adds the count and its rows.
`list.compact`  This is `list.page` without optional fields, and with only the first three of
                the bounds. A response that would need more is sent in the form above.
==============  ==========================================================================
"""

from collections.abc import Awaitable, Callable, Mapping
from functools import partial
from typing import Any, Final, cast

from labrpc.calls import AnnotatedMethod, annotate
from labrpc.errors import Refused
from labrpc.transport import Address, Transport
from shardkv.client.internals import ClientInternals
from shardkv.common.limits import FRAME_OPERATIONS_MAX
from shardkv.group.server.authorization import LIST_DECODERS
from shardkv.group.server.read_service import ReadService
from shardkv.group.server.service import decode_or_refuse
from shardkv.protocol.causal_tokens import NO_POSITION
from shardkv.protocol.fields import array, as_tuple, list_of
from shardkv.protocol.indexes import ENTRY
from shardkv.protocol.kv import FORMAT, message, pack, unpack
from shardkv.protocol.list_pages import (
    LIST,
    REQUEST_BYTES_MAX,
    Extra,
    ListReply,
    ListRequest,
    covers_every_shard,
    decode_list,
    encode_list_reply,
    encode_parts,
    entries_of,
)

_METHODS: Final = {
    Extra.NOTHING: "list.level",
    Extra.TTLS: "list.export",
    Extra.COUNT: "count.user",
}


def _unchecked(field: Any) -> Any:
    """Pass on a field that `decode_list` validates after the translation."""
    return field


_STARTS: Final = list_of("shards", array(as_tuple, *[_unchecked] * 4), 1, FRAME_OPERATIONS_MAX)


def _decoder(extra: Extra, *, has_bounds: bool) -> Callable[[bytes], ListRequest]:
    fields = *[_unchecked] * 8, _STARTS, *[_unchecked] * (5 if has_bounds else 0)
    split = message(as_tuple, *fields, bytes_max=REQUEST_BYTES_MAX)

    def decode(body: bytes) -> ListRequest:
        gid, number, stale, age, prefix, values, rows_max, bytes_max, starts, *bounds = split(body)
        shards, *columns = zip(*starts, strict=True)
        options = pack((FORMAT, gid, number, stale, age, values, rows_max, bytes_max, shards))
        return decode_list(pack((FORMAT, options, prefix, None, bounds or None, extra, *columns)))

    return decode


_split_compact: Final = message(as_tuple, *[_unchecked] * 4, bytes_max=REQUEST_BYTES_MAX)


def _decode_compact(body: bytes) -> ListRequest:
    *fields, bounds = _split_compact(body)
    return decode_list(
        pack((FORMAT, *fields, [*bounds, b"", 0] if type(bounds) is list else bounds))
    )


_DECODERS: Final = {
    "list": _decoder(Extra.NOTHING, has_bounds=False),
    "list.range": _decoder(Extra.NOTHING, has_bounds=True),
    "list.level": _decoder(Extra.NOTHING, has_bounds=True),
    "list.export": _decoder(Extra.TTLS, has_bounds=False),
    "count.user": _decoder(Extra.COUNT, has_bounds=True),
    "list.compact": _decode_compact,
}
ALIASES: Final[Mapping[str, str]] = dict.fromkeys(_DECODERS, LIST)


def serve(transport: Transport, reads: ReadService) -> None:
    """Serve the listings of 0.9.0's clients, and have them authorized by their prefixes."""

    async def handle(decode: Callable[[bytes], ListRequest], body: bytes) -> bytes:
        request = decode_or_refuse(decode, body)
        return await reads.list_page(request, partial(_encode_reply, request.extra))

    LIST_DECODERS.update(_DECODERS)
    for method, decode in _DECODERS.items():
        transport.serve(method, partial(handle, decode))


def _encode_reply(extra: Extra, reply: ListReply) -> bytes:
    if covers_every_shard(reply):  # Only `list.compact` has no positions, and so may get no parts.
        return encode_list_reply(reply)
    head = FORMAT, reply.status, 0, reply.applied, encode_parts(reply.parts)
    if extra is Extra.COUNT:
        cursor = [] if reply.cursor is None else [(reply.cursor, 0, None)]
        return pack((*head, cursor, reply.counted, entries_of(reply)))
    return pack((*head, entries_of(reply), *([reply.with_ttl] if extra else [])))


def adapt_client(client: ClientInternals) -> None:
    """Let a node's own client list from nodes of 0.9.0. Call this before it is first used."""
    engine = client.engine
    translating = cast(Transport, _TranslatingTransport(engine.network.transport))
    engine.network = engine.network._replace(transport=translating)


class _TranslatingTransport:
    """Repeats a `list.page` request in the form of 0.9.0 if the node does not have that method."""

    def __init__(self, transport: Transport) -> None:
        self._transport = transport

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)

    def call(self, to: Address, method: str, body: bytes, *, timeout: float) -> Awaitable[bytes]:
        if method == LIST and isinstance(method, AnnotatedMethod):
            return self._list(to, method, body, timeout)
        return self._transport.call(to, method, body, timeout=timeout)

    async def _list(
        self, to: Address, method: AnnotatedMethod, body: bytes, timeout: float
    ) -> bytes:
        try:
            return await self._transport.call(to, method, body, timeout=timeout)
        except Refused as error:
            if error.code != "UNIMPLEMENTED":
                raise
        request = decode_list(body)
        if request.extra is Extra.COUNT and request.prefix.startswith(ENTRY):
            raise Refused("UNAVAILABLE", "a node of 0.9.0 cannot count the entries of an index")
        older = annotate(_METHODS[request.extra], method.priority, method.deadline)
        reply = await self._transport.call(to, older, _encode_request(request), timeout=timeout)
        return _translate_reply(request.extra, reply)


def _encode_request(request: ListRequest) -> bytes:
    options, prefix, after, bounds, extra, cursors, positions = request
    starts = [
        (shard, cursors[at] if cursors else after, *(positions[at] if positions else NO_POSITION))
        for at, shard in enumerate(options.shards)
    ]
    narrowed = () if extra is Extra.TTLS else bounds  # Clients ask for TTLs only without bounds.
    return pack((FORMAT, *options[:4], prefix, *options[4:7], starts, *narrowed))


def _translate_reply(extra: Extra, body: bytes) -> bytes:
    status, _, applied, parts, rows, *rest = unpack(body, 5, count_max=7)
    with_ttl, counted, cursor = rest[0] if extra is Extra.TTLS else [], 0, None
    if extra is Extra.COUNT:
        cursor = rows[0][0] if rows else None
        counted, rows = rest
    columns = zip(*rows, strict=True) if rows else ((), (), ())
    # The parts say whether more rows follow.
    return pack((FORMAT, False, False, *columns, status, applied, parts, with_ttl, counted, cursor))

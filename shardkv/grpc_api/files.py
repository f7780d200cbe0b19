"""Streaming file upload and download over typed gRPC: `PutFile` and `GetFile` in `kv.proto`."""

from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Final

from labrpc.grpc import kv_pb2 as kv
from labrpc.grpc.server.unknown_fields import check_known_fields
from shardkv.common.limits import KIB, MIB
from shardkv.errors import InvalidArgument
from shardkv.frontend.authorized_store import Store
from shardkv.frontend.limits import CHUNKS_PER_UPLOAD, StreamLimits

PIECE_BYTES: Final = 512 * KIB


async def put_file(
    limits: StreamLimits,
    store: Store,
    requests: AsyncIterator[kv.PutFileRequest],
    reauthorize: Callable[[], Awaitable[None]],
) -> kv.PutFileReply:
    """Write a file, which becomes visible only if the stream reaches its last message.

    Args:
        reauthorize: Raises if the caller has lost the permission to write the file.
    """
    first = await anext(requests, None)
    if first is None:
        raise InvalidArgument("the stream is empty: its first message must give the file's key")
    if_version = first.if_version if first.HasField("if_version") else None
    opening = store.files.open(first.key, "wb", if_version=if_version)
    async with limits.uploads.acquire(opening) as out:
        out.expect = reauthorize
        request: kv.PutFileRequest | None = first
        while request is not None:
            check_known_fields(request)
            if request is not first and (request.key or request.HasField("if_version")):
                raise InvalidArgument("only the first message may set key or if_version")
            if len(request.data) > MIB:
                raise InvalidArgument(f"a message may carry at most {MIB} bytes of file data")
            await reauthorize()
            await out.write(request.data)
            if request.last:
                version = await out.close()
                return kv.PutFileReply(version=version, size=out.size, etag=out.etag)
            request = await anext(requests, None)
        raise InvalidArgument(
            "the stream ended without a message that sets last; nothing was written"
        )


async def get_file(
    limits: StreamLimits, store: Store, request: kv.GetFileRequest
) -> AsyncIterator[kv.GetFileReply]:
    """Yield a file's metadata and then its contents."""
    with limits.downloads:
        async with store.files.open(request.key) as source:
            source.ahead_max = CHUNKS_PER_UPLOAD
            source.seek(request.offset)
            info = source.info
            file = kv.FileInfo(
                size=info.size, etag=info.etag, version=info.version, modified=info.modified
            )
            yield kv.GetFileReply(file=file)
            left = request.length if request.HasField("length") else source.size
            while left and (piece := await source.read(min(left, PIECE_BYTES))):
                left -= len(piece)
                yield kv.GetFileReply(data=piece)

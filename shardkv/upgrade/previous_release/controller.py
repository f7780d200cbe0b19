"""RPCs of 0.9.0's backups, verification and user commands, whose absence it would misread."""

from collections.abc import Awaitable, Callable, Mapping
from typing import Final, NamedTuple

from labrpc.errors import Refused
from labrpc.transport import CallHandler, Transport
from shardkv.protocol import access, backup, verify, views
from shardkv.protocol.admin import Empty, rpc_handler

ALIASES: Final[Mapping[str, str]] = {
    # Without it, a recovery would take this node to be down, and omit its configurations.
    "view.page": views.VIEW,
    # Without it, a backup would assume that the cluster has no transactions.
    "backup.still": backup.HOLD,
    # Without it, the alerts would report that a continuous backup has stopped.
    "backup.point_done": backup.DONE,
    # Without these, nothing could compare an upgraded replica with one that is not upgraded.
    "verify.begin": verify.DIGEST,
    "verify.ask": verify.DIGEST,
    # Without it, `user add --expires` would say that this node is too old.
    "access.usage": access.CALLERS,
}


class _ProgressQuery(NamedTuple):
    ticket: int


def serve(transport: Transport, view: CallHandler) -> None:
    """Register the handlers of views and backups. `view` is the node's handler of `views.VIEW`."""
    transport.serve("view.page", view)
    transport.serve("backup.still", _refuse_staggered_backup)


def serve_operations(
    transport: Transport,
    record_backup: Callable[[backup.BackupDone], Awaitable[Empty]],
    digest: Callable[[verify.DigestQuery], Awaitable[verify.VerifyProgress]],
    last_used: Mapping[bytes, int],
) -> None:
    """Register the other handlers, which translate to the current ones."""

    async def point_done(_: Empty) -> Empty:
        return await record_backup(backup.BackupDone(is_point=1))

    async def begin(query: verify.DigestQuery) -> tuple[int, int]:
        return (await digest(query)).ticket, 0  # 0.9.0 ignores the replica ID.

    async def ask(query: _ProgressQuery) -> verify.VerifyProgress:
        return await digest(verify.DigestQuery(0, b"", (), 0, query.ticket))

    async def usage(_: Empty) -> tuple[object]:
        return (tuple(last_used.items()),)

    transport.serve("backup.point_done", rpc_handler(Empty, point_done))
    transport.serve("verify.begin", rpc_handler(verify.DigestQuery, begin))
    transport.serve("verify.ask", rpc_handler(_ProgressQuery, ask))
    transport.serve("access.usage", rpc_handler(Empty, usage))


async def _refuse_staggered_backup(_: bytes) -> bytes:
    raise Refused(
        "FAILED_PRECONDITION",
        "the backup would not be from one instant; upgrade shardkv on the machine that takes it",
    )

"""RPCs of the 0.9.0 command line whose absence it would misread."""

from collections.abc import Mapping
from typing import Final

from labrpc.errors import Refused
from labrpc.transport import CallHandler, Transport
from shardkv.protocol import backup, views

_PAGE: Final = "view.page"
"""Without it, a recovery would take this node to be down, and omit its configurations."""
_PAUSE_TRANSACTIONS: Final = "backup.still"
"""Without it, a backup would assume that the cluster has no transactions."""

ALIASES: Final[Mapping[str, str]] = {_PAGE: views.VIEW, _PAUSE_TRANSACTIONS: backup.HOLD}


def serve(transport: Transport, view: CallHandler) -> None:
    """Register the handlers. `view` is the node's handler of `views.VIEW`."""
    transport.serve(_PAGE, view)
    transport.serve(_PAUSE_TRANSACTIONS, _refuse_staggered_backup)


async def _refuse_staggered_backup(_: bytes) -> bytes:
    raise Refused(
        "FAILED_PRECONDITION",
        "the backup would not be from one instant; upgrade shardkv on the machine that takes it",
    )

"""The RPCs that record the time of a successful backup or point in the controller.

A user with only the backup permission may not change the controller's state, so a node makes the
change on its behalf. The node uses its own clock, so the caller cannot choose the time.
"""

from collections.abc import Callable, Iterable
from functools import partial
from typing import Final

from labrpc.errors import Refused, RpcError, with_address
from labrpc.transport import Transport
from shardctrler.client import ControllerClient
from shardctrler.errors import ShardCtrlerError
from shardctrler.last_backup import record_backup_command
from shardkv.diagnosis.ask_nodes import call_node
from shardkv.protocol.admin import BadAdmin, Empty, rpc_handler
from shardkv.protocol.backup import DONE, POINT_DONE

RECORD_SECONDS: Final = 5.0
"""How long a node waits for the controller. This outlasts an election."""


def serve_completions(
    transport: Transport, controller: ControllerClient, wall_clock: Callable[[], float]
) -> None:
    """Register the handlers of `backup.done` and `backup.point_done`."""

    async def done(is_point: bool, _: Empty) -> Empty:
        command = partial(record_backup_command, seconds=int(wall_clock()), is_point=is_point)
        try:
            await controller.update_metadata(command, RECORD_SECONDS)
        except ShardCtrlerError as error:
            raise Refused("UNAVAILABLE", str(error)) from None
        return Empty()

    transport.serve(DONE, rpc_handler(Empty, partial(done, False)))
    transport.serve(POINT_DONE, rpc_handler(Empty, partial(done, True)))


async def report_completion(transport: Transport, nodes: Iterable[str], method: str = DONE) -> str:
    """Try the nodes in turn until one records a backup. Return why none did, or ""."""
    why = ""
    for address in nodes:
        try:
            await call_node(transport, address, method, Empty, seconds=RECORD_SECONDS + 1)
        except (RpcError, BadAdmin) as error:
            if not (isinstance(error, Refused) and error.code == "UNIMPLEMENTED"):
                why = with_address(address, error)
        else:
            return ""
    return why or "the nodes run an older version"

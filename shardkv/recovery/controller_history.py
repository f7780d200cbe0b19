"""The controller goes on from a survivor: what that one lacks is learned from those who know it.

Every node has heard of configurations, and every group holds the last one that it applied. What any
of them knows was committed by the majority that is lost. If the new controller gave the number of
such a configuration to another one, the groups that have the first would never take the second, and
the rest would never take the first. So all configurations that anybody knows of are written into
the history again before anything new is decided (`shardctrler.machine.ControllerMachine`, at
`_adopt`).

The table of users is put back in the same way. Nodes keep the newest that they have heard, and take
none with a lower version. So who was removed stays out, before the recovery and after it.

Nodes that do not answer may know of more. Nothing can be done about that; the operator was told to
start every machine first.
"""

import asyncio
from collections.abc import Iterable
from typing import NamedTuple

from labrpc.errors import RpcError
from labrpc.transport import Address, Transport
from shardctrler.codec import BadConfig, decode_access
from shardctrler.types import NO_ACCESS, Access, ConfigNumber, Directory, ShardConfig, View
from shardkv.diagnosis.ask_nodes import CALL_SECONDS, pages_of, views_of
from shardkv.errors import ShardKVError
from shardkv.protocol.access import TABLE


class HistoryParted(ShardKVError):
    """The controller cannot go on from what the nodes know of the history."""


class MissingHistory(NamedTuple):
    """What the controller's survivor has not heard of."""

    configs: tuple[ShardConfig, ...]  # the next one first
    directory: Directory | None  # None: nobody knows a newer one

    def __bool__(self) -> bool:
        return bool(self.configs) or self.directory is not None


class MissedChanges(NamedTuple):
    """What a survivor has missed that the controller may go on from; for before anybody decides."""

    stands_at: int  # its newest configuration, if its whole log were committed
    newest: int  # that any node knows of
    nowhere: tuple[int, ...]
    """Configurations between the two that no node that answers has."""


async def find_missed_changes(
    transport: Transport, nodes: Iterable[Address], stands_at: int
) -> MissedChanges:
    """Ask the nodes. Once it is decided, `find_missing_history` asks them once more."""
    asked = tuple(dict.fromkeys(nodes))
    pages = await pages_of(transport, asked, ConfigNumber(stands_at))
    newest = max((page.newest for page in pages), default=0)
    nowhere = []
    for number in range(stands_at + 1, newest + 1):
        found = await pages_of(transport, asked, ConfigNumber(number))
        if all(page.config is None for page in found):
            nowhere.append(number)
    return MissedChanges(stands_at, newest, tuple(nowhere))


def describe_missed_changes(what: MissedChanges) -> list[str]:
    """In words, a line each."""
    stands_at, newest, nowhere = what
    if newest <= stands_at:
        return [
            "configurations: the survivor has every one that the responding nodes know, up to "
            f"{stands_at}"
        ]
    lines = [
        f"configurations {stands_at + 1} to {newest}: missing from the survivor; they will be "
        "copied from other nodes"
    ]
    lines += [
        f"MISSING: no responding node has configuration {number}; start the nodes that are "
        "down first"
        for number in nowhere
    ]
    return lines


async def newest_users(transport: Transport, nodes: Iterable[Address]) -> Access:
    """The newest table of users that holds at any node that answers."""

    async def ask(node: Address) -> Access:
        try:
            return decode_access(await transport.call(node, TABLE, b"", timeout=CALL_SECONDS))
        except (RpcError, BadConfig):
            return NO_ACCESS  # it is silent, or of a version that knows no users

    found = await asyncio.gather(*(ask(node) for node in dict.fromkeys(nodes)))
    return max(found, key=lambda access: access.version, default=NO_ACCESS)


async def find_missing_history(
    transport: Transport, nodes: Iterable[Address], survivor: View
) -> MissingHistory:
    """Ask the nodes what the controller lacks.

    Args:
        nodes: Where every node takes clients' calls; silent ones are passed over.
        survivor: The newest view that the controller knows.

    Raises:
        HistoryParted: no node that answers has a configuration that is missing, or one has another
            configuration under the controller's newest number.
    """
    asked = tuple(dict.fromkeys(nodes))
    newest = survivor.config
    pages = await pages_of(transport, asked, newest.number)
    if any(page.config is not None and page.config != newest for page in pages):
        raise HistoryParted(
            f"configuration {newest.number} differs between the controller and the groups that "
            "applied it: the same number was issued twice"
        )
    last = max((page.newest for page in pages), default=0)
    configs = []
    for number in range(newest.number + 1, last + 1):
        found = [page.config for page in await pages_of(transport, asked, ConfigNumber(number))]
        config = next((config for config in found if config is not None), None)
        if config is None:
            raise HistoryParted(
                f"configuration {number} was committed, but no responding node has it; start "
                "the nodes that are down and run the command again"
            )
        configs.append(config)
    directories = [view.directory for view in await views_of(transport, asked)]
    later = max(directories, key=lambda directory: directory.version, default=None)
    if later is not None and later.version <= survivor.directory.version:
        later = None
    return MissingHistory(tuple(configs), later)

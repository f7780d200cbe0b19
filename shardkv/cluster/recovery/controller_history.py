"""Controller recovery: collect the history that the surviving replica is missing.

Every node caches configurations, and every group stores the last one that it applied. Any
configuration that they know was committed by the lost quorum. If the new controller reused such a
number for a different configuration, the groups that applied the first would never accept the
second, and the others would never accept the first. All configurations that any node knows are
therefore written back to the history before any new one is issued (see `_adopt` in
`shardctrler.machine.ControllerMachine`).

The user table is restored in the same way. Nodes keep the newest table that they have received and
reject lower versions, so a removed user stays removed before and after the recovery.

Unresponsive nodes may know later configurations. That cannot be detected, which is why the operator
is told to start every machine first.
"""

import asyncio
from collections.abc import Iterable
from typing import NamedTuple

from labrpc.errors import RpcError
from labrpc.transport import Address, Transport
from shardctrler.codec import BadConfig, decode_access
from shardctrler.types import NO_ACCESS, Access, Directory, ShardConfig, View
from shardkv.cluster.recovery.assessment import RecoveryRefused
from shardkv.diagnosis.ask_nodes import CALL_SECONDS, views_of
from shardkv.errors import ShardKVError
from shardkv.protocol.access import TABLE
from shardkv.protocol.kv import BadFrame
from shardkv.protocol.views import VIEW, Page, decode_page, encode_page_request


class HistoryDiverged(ShardKVError):
    """The history known to the nodes has a gap or conflicts with the controller's."""


class MissingHistory(NamedTuple):
    """The history that the controller's survivor is missing."""

    configs: tuple[ShardConfig, ...]  # oldest first
    directory: Directory | None  # None if no node has a newer one

    def __bool__(self) -> bool:
        return bool(self.configs) or self.directory is not None


class MissedChanges(NamedTuple):
    """A preview of the configurations that a candidate survivor has missed."""

    at_config: int  # its newest configuration if its whole log were committed
    newest: int  # the newest configuration known to any node
    unavailable: tuple[int, ...]
    """The configurations between the two that no responding node has."""


async def find_missed_changes(
    transport: Transport, nodes: Iterable[Address], at_config: int
) -> MissedChanges:
    """Query the nodes for the preview. The recovery repeats this in `find_missing_history`."""
    queried = tuple(dict.fromkeys(nodes))
    pages = await _pages_of(transport, queried, at_config)
    newest = max((page.newest for page in pages), default=0)
    unavailable = []
    for number in range(at_config + 1, newest + 1):
        found = await _pages_of(transport, queried, number)
        if all(page.config is None for page in found):
            unavailable.append(number)
    return MissedChanges(at_config, newest, tuple(unavailable))


def describe_missed_changes(missed: MissedChanges) -> list[str]:
    """Return the missed configurations as lines of text."""
    at_config, newest, unavailable = missed
    if newest <= at_config:
        return [
            "configurations: the survivor has every one that the responding nodes know, up to "
            f"{at_config}"
        ]
    lines = [
        f"configurations {at_config + 1} to {newest}: missing from the survivor; they will be "
        "copied from other nodes"
    ]
    lines += [
        f"MISSING: no responding node has configuration {number}; start the nodes that are "
        "down first"
        for number in unavailable
    ]
    return lines


async def newest_users(transport: Transport, nodes: Iterable[Address]) -> Access:
    """Return the newest user table in effect on any responding node."""

    async def ask(node: Address) -> Access:
        try:
            return decode_access(await transport.call(node, TABLE, b"", timeout=CALL_SECONDS))
        except RpcError, BadConfig:
            return NO_ACCESS

    found = await asyncio.gather(*(ask(node) for node in dict.fromkeys(nodes)))
    return max(found, key=lambda access: access.version, default=NO_ACCESS)


async def find_missing_history(
    transport: Transport, nodes: Iterable[Address], survivor: View
) -> MissingHistory:
    """Fetch the history that the controller is missing from the nodes.

    Args:
        nodes: The client address of every node. Unresponsive nodes are skipped.
        survivor: The controller's newest view.

    Raises:
        HistoryDiverged: No responding node has one of the missing configurations, or a node has a
            different configuration with the controller's newest number.
    """
    queried = tuple(dict.fromkeys(nodes))
    newest = survivor.config
    pages = await _pages_of(transport, queried, newest.number)
    if any(page.config is not None and page.config != newest for page in pages):
        raise HistoryDiverged(
            f"configuration {newest.number} differs between the controller and the groups that "
            "applied it: the same number was issued twice"
        )
    last = max((page.newest for page in pages), default=0)
    configs = []
    for number in range(newest.number + 1, last + 1):
        found = [page.config for page in await _pages_of(transport, queried, number)]
        config = next((config for config in found if config is not None), None)
        if config is None:
            raise HistoryDiverged(
                f"configuration {number} was committed, but no responding node has it; start "
                "the nodes that are down and run the command again"
            )
        configs.append(config)
    directories = [view.directory for view in await views_of(transport, queried)]
    later = max(directories, key=lambda directory: directory.version, default=None)
    if later is not None and later.version <= survivor.directory.version:
        later = None
    return MissingHistory(tuple(configs), later)


async def _pages_of(transport: Transport, nodes: Iterable[Address], number: int) -> list[Page]:
    """Return what each responding node knows about one configuration.

    Raises:
        RecoveryRefused: A node's reply is unreadable. It may know history that must not be lost.
    """

    async def ask(node: Address) -> Page | None:
        request = encode_page_request(number)
        try:
            return decode_page(await transport.call(node, VIEW, request, timeout=CALL_SECONDS))
        except RpcError:
            return None
        except BadFrame:
            raise RecoveryRefused(
                f"the node at {node} runs another version, so its configurations cannot be read; "
                "upgrade every surviving node, and run the command again"
            ) from None

    return [page for page in await asyncio.gather(*map(ask, nodes)) if page is not None]

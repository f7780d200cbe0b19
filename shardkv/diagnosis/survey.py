"""Survey all nodes of a cluster once to find out what is missing.

A survey costs a few RPCs per node, so it runs only after a failure or at an operator's request. The
caller may know just one address. The others are discovered from the responding nodes, from the
newest configuration that any of them has, and from the file that `shardkv up` wrote.
"""

import asyncio
from collections.abc import Iterable, Mapping, Sequence
from types import MappingProxyType
from typing import Any, Final, NamedTuple

from labrpc.errors import Refused, RpcError, Unknown, Unreachable
from labrpc.transport import Address, Transport
from raft.types import NodeId
from shardctrler.types import CONTROLLER, ShardConfig, View
from shardkv.diagnosis.ask_nodes import call_node, fetch_newest_view
from shardkv.diagnosis.quorum_loss import Outage, describe_outages, find_outages
from shardkv.protocol import admin
from shardkv.protocol.admin import NO_USER_TABLE, BadAdmin, NodeLocation, NodeStatus, Statuses
from shardkv.protocol.monitoring import DETAILS, NodeDetails

STATUS_SECONDS: Final = 1.0
"""The timeout after which a node that has not returned its status counts as unresponsive."""


class Survey(NamedTuple):
    """The state of the cluster at one moment."""

    seen: Statuses
    """The status of each node, or None if it did not respond."""
    silent: Mapping[str, RpcError]
    """The error for each unresponsive node, keyed by name, or by address if the name is unknown."""
    view: View | None
    """The newest configuration that any node knows."""
    locations: tuple[NodeLocation, ...]
    clients: Mapping[str, str] = MappingProxyType({})
    """The known client address of each node."""

    @property
    def config(self) -> ShardConfig | None:
        return self.view.config if self.view is not None else None

    @property
    def outages(self) -> tuple[Outage, ...]:
        """The groups that have no leader, or whose leader does not respond to this client."""
        return find_outages(self.seen, members_of(self.view), self.silent)

    @property
    def commands(self) -> dict[str, str]:
        """The command that starts each node whose directory is known."""
        return {one.node: one.command for one in self.locations if one.directory}

    def outage_reason(self, gid: int | None = None) -> str:
        """Return one sentence on why the cluster is unavailable and what to do, or "" if it is not.

        Args:
            gid: If given, consider only this group.
        """
        found, commands = self.outages, self.commands
        if gid is not None:
            return describe_outages(
                [outage for outage in found if outage.gid == gid], commands, (gid,)
            )
        return describe_outages(found, commands, {CONTROLLER, *members_of(self.view)})


def members_of(view: View | None) -> Mapping[int, Sequence[str]]:
    """Return the nodes of each group in the view's configuration."""
    if view is None:
        return {}
    return {int(gid): [str(one.node) for one in view.members(gid)] for gid in view.config.groups}


async def survey(
    transport: Transport, addresses: Iterable[str], locations: Iterable[NodeLocation] = ()
) -> Survey:
    """Query these addresses, then every node that the responding nodes know.

    This takes at most three times `STATUS_SECONDS`.

    Args:
        locations: The nodes that the caller already knows.
    """
    known = {location.client: location for location in locations}
    answers = await call_all(
        transport, list(dict.fromkeys((*addresses, *known))), admin.STATUS, NodeStatus
    )
    up = [status.client for status in answers.values() if isinstance(status, NodeStatus)]
    replies, view = await asyncio.gather(
        call_all(transport, up, DETAILS, NodeDetails),
        fetch_newest_view(transport, [Address(at) for at in up]),
    )
    for found in replies.values():
        for location in found.locations if isinstance(found, NodeDetails) else ():
            if location.client not in known or not known[location.client].directory:
                known[location.client] = location  # Otherwise keep the more complete entry.
    if view is not None and (registered := view.directory.nodes):
        # A node's directory or `cluster.yaml` may still list a node that the cluster has forgotten.
        known = {
            at: location for at, location in known.items() if NodeId(location.node) in registered
        }
    listed = view.directory.client_addresses() if view is not None else {}
    names = {client: node for node, client in listed.items()}
    names |= {client: location.node for client, location in known.items()} | {
        client: name
        for status in answers.values()
        if isinstance(status, NodeStatus)
        for name, client in status.known
    }
    others = sorted(names.keys() - answers.keys())
    answers |= await call_all(transport, others, admin.STATUS, NodeStatus)
    return build_survey(answers, names, view, tuple(known.values()))


def build_survey(
    answers: Mapping[str, NodeStatus | RpcError],
    names: Mapping[str, str],
    view: View | None,
    locations: tuple[NodeLocation, ...],
) -> Survey:
    up = {status.node: status for status in answers.values() if isinstance(status, NodeStatus)}
    down = {at: error for at, error in answers.items() if isinstance(error, RpcError)}
    nameless = [address for address in down if address not in names]
    names = {**_infer_names_by_host(nameless, up), **names}
    silent: dict[str, RpcError] = {}
    for address, error in down.items():
        # If the nodes are known, an address that matches none of them is simply wrong. A node may
        # also have been queried at two addresses, such as `localhost` and 127.0.0.1.
        name = names.get(address, "" if names else address)
        if name and name not in up:
            # The transport reports this rejection like a failure to connect, but the node runs.
            has_no_users = NO_USER_TABLE in str(error)
            silent[name] = Refused("UNAVAILABLE", NO_USER_TABLE) if has_no_users else error
    clients = {name: at for at, name in names.items()}
    for node, addresses in view.directory.nodes.items() if view is not None else ():
        # A dead node stays registered until it is forgotten, even if a new node has its address.
        answer = answers.get(addresses.client)
        if node not in up and answer is not None:
            clients.setdefault(node, addresses.client)
            if isinstance(answer, NodeStatus):
                answer = Unreachable(f"node {answer.node} now has its address, {addresses.client}")
            silent.setdefault(node, answer)
    missing = {name: None for name in clients if name in silent}
    seen: dict[str, NodeStatus | None] = {**missing, **up}
    ordered = dict(sorted(seen.items(), key=lambda pair: (len(pair[0]), pair[0])))
    return Survey(ordered, silent, view, locations, clients)


def _infer_names_by_host(silent: Sequence[str], up: Mapping[str, NodeStatus]) -> dict[str, str]:
    """Infer the node names of unresponsive addresses from their hosts.

    An address is matched if it is the only unresponsive one on its host and exactly one missing
    voter is on that host. This lets a node that was started alone, without a configuration, still
    report which nodes are missing.
    """
    voters = {
        member.node: member.address.rpartition(":")[0]
        for status in up.values()
        for replica in status.replicas
        for member in (*replica.voters, *replica.outgoing)
        if member.node not in up
    }
    hosts = [address.rpartition(":")[0] for address in silent]
    found = {}
    for address, host in zip(silent, hosts, strict=True):
        there = [node for node, at in voters.items() if at == host]
        if len(there) == 1 and hosts.count(host) == 1:
            found[address] = there[0]
    return found


async def call_all[T: tuple[Any, ...]](
    transport: Transport,
    addresses: Sequence[str],
    method: str,
    kind: type[T],
    seconds: float = STATUS_SECONDS,
    request: tuple[Any, ...] = (),
) -> dict[str, T | RpcError]:
    """Send the same request to all addresses concurrently, waiting at most `seconds`."""

    async def ask(address: str) -> T | RpcError:
        try:
            return await call_node(transport, address, method, kind, request, seconds=seconds)
        except RpcError as error:
            return error
        except BadAdmin as error:
            return Unknown(str(error))

    found = await asyncio.gather(*(ask(address) for address in addresses))
    return dict(zip(addresses, found, strict=True))


async def call_nodes[T: tuple[Any, ...]](
    transport: Transport,
    nodes: Mapping[str, str],
    method: str,
    kind: type[T],
    seconds: float = STATUS_SECONDS,
    request: tuple[Any, ...] = (),
) -> dict[str, T]:
    """Call the nodes, given with their addresses, and return the successful replies by node."""
    replies = await call_all(transport, list(nodes.values()), method, kind, seconds, request)
    return {node: reply for node, at in nodes.items() if isinstance(reply := replies[at], kind)}


def addresses_of(seen: Statuses) -> dict[str, str]:
    """Return the client address of each node that has responded."""
    return {node: status.client for node, status in seen.items() if status is not None}

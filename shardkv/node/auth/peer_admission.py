"""Peer admission: which certificates may act as a node, and why legitimate nodes are admitted.

Clients and nodes have certificates from the same CA. A certificate alone therefore does not make
its holder a node, and the name that a peer claims is not trusted. These checks are in
addition to the node secret, which `rpc_authorizer.py` requires in a cluster that has users.

**Rule.** A peer may act as node `n` if `n` is known here and the certificate names `n`'s ID or one
of its known hosts. The peer may then act only as `n`, in every frame and message (`Host.receive`).
The known nodes are:

1. the nodes registered with the controller, as last reported to this node, even before a restart
   (`KnownNodes.update_registered`);
2. the members of the groups that have a replica here;
3. the nodes that respond at this node's configured `seeds` (`rediscovery.py`) with a certificate
   for that host;
4. this node itself.

The rule is enforced on the peer port. It is also enforced on the client port for the RPCs that only
nodes call: transferring a shard, reporting a group's members, and registering (`NodeGuard`).

**Registration.** A node becomes known by registering through the client port. Its certificate must
name its ID or the host of an address that it registers. Any caller with full access to that port
may register. However, the registration is recorded in the controller's log and shown by `shardkv
status`, and no peer can send Raft messages without it.
Legitimate nodes are admitted in each of these cases:

- *A cluster is bootstrapped or restored.* The controller group starts with one voter, which needs
  no peers to become the leader. All nodes therefore register before the groups grow.
- *A node joins* (`init --join`, or `auto` with seeds). It registers as soon as it finds the
  controller, and gets replicas only after that. The peers of those replicas are group members and
  already registered, and the new node learns about them from the same call.
- *A node changes its address.* Either its certificate names its ID, or it registers the new address
  first. If the certificate names neither the ID nor the old address, the registration is rejected
  as long as a node responds at the old address, because the caller is then trying to take over that
  node's name.
- *Most nodes change their addresses at once*, so that the controller cannot elect a leader until
  they connect. They find each other through `seeds`, which the operator had to update.
- *All nodes share one certificate*, such as a wildcard for all pods. It covers every host.

**While the controller is unavailable**, no node can register, yet a group may need this node's vote
for a member that joined while this node was down. An unknown name is then also admitted if the
certificate covers the host of a known node. Its holder could act as that node anyway, and an
unknown name impersonates no other node. If each node has its own certificate, the operator must add
such a member to `seeds`, as the error message explains.
"""

import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final

from labrpc.errors import Refused
from labrpc.grpc.tls import MEMBERS_UNKNOWN
from labrpc.transport import CallHandler
from raft.errors import StopReplica
from shardctrler import protocol as ctrl
from shardctrler.codec import BadConfig
from shardctrler.commands import RegisterNode, Request, UpdateMembers, decode_command
from shardkv.access.rpc_table import NODES_ONLY
from shardkv.datadir.atomic_file import replace_file
from shardkv.datadir.node_directory import read_nodes_file
from shardkv.settings.tls_contexts import covers
from shardkv.settings.values import host_of
from shardkv.util.text import shown

log = logging.getLogger("shardkv.admission")

NAMES_SHOWN_MAX: Final = 8
STARTUP_GRACE_SECONDS: Final = 20.0
REGISTERING_SECONDS: Final = 3.0


class KnownNodes:
    """The nodes that this node knows, and their addresses.

    Args:
        node: This node's name.
        addresses: This node's addresses.
        file: Caches the controller's last list of nodes. Losing it is harmless.
        members: Returns a node's addresses in the memberships of the local groups.
        clock: Returns monotonic time in seconds.
    """

    def __init__(
        self,
        node: str,
        addresses: Iterable[str],
        file: Path,
        members: Callable[[str], Iterable[str]],
        clock: Callable[[], float],
    ) -> None:
        self._own = {node: tuple(addresses)}
        self._file = file
        self._members = members
        self._registered: Mapping[str, tuple[str, ...]] = read_nodes_file(file)
        self._seed_addresses: dict[str, tuple[str, ...]] = {}
        self.is_controller_reachable: Callable[[], bool] = lambda: False
        self.is_responding: Callable[[str], bool] = lambda _: False
        """Returns whether a node was last seen responding at its registered address."""
        self._clock = clock
        self._started_at = clock()
        self._first_update_at: float | None = None  # time of the controller's first response

    def update_registered(self, registered: Iterable[tuple[str, Iterable[str]]]) -> None:
        """Adopt the controller's list of nodes, and persist it across restarts."""
        if self._first_update_at is None:
            self._first_update_at = self._clock()
        found = {node: tuple(filter(None, addresses)) for node, addresses in registered}
        if found == self._registered:
            return
        self._registered = found
        lines = (" ".join((node, *addresses)) + "\n" for node, addresses in found.items())
        try:
            replace_file(self._file, "".join(lines))
        except OSError as error:
            log.warning("failed to write %s: %s", self._file, error)

    def is_starting(self) -> bool:
        """Return whether this node started so recently that it may not know its peers yet.

        Its groups may not be loaded, or nodes may still be registering during a bootstrap.
        """
        if self._first_update_at is None:
            return self._clock() - self._started_at < STARTUP_GRACE_SECONDS
        return self._clock() - self._first_update_at < REGISTERING_SECONDS

    def record_seed(self, node: str, seed: str) -> None:
        """Record that a node responded at one of the configured seeds."""
        self._seed_addresses[node] = (seed,)

    def hosts(self, node: str) -> list[str]:
        """Return the known hosts of a node, or [] if the node is unknown."""
        sources = (self._own, self._registered, self._seed_addresses)
        addresses = [address for source in sources for address in source.get(node, ())]
        return _hosts((*addresses, *self._members(node)))

    def peers(self) -> dict[str, str]:
        """Return the client address of every other registered node."""
        registered = self._registered.items()
        return {node: found[0] for node, found in registered if found and node not in self._own}

    def all_hosts(self) -> list[str]:
        """Return the hosts of all known nodes."""
        sources = (self._own, self._registered, self._seed_addresses)
        return _hosts(address for source in sources for all in source.values() for address in all)


def _hosts(addresses: Iterable[str]) -> list[str]:
    return list(dict.fromkeys(host_of(address) for address in addresses if address))


def rejection_reason(sender: str, names: Sequence[str], known: KnownNodes) -> str | None:
    """Return why a certificate for `names` may not act as node `sender`, or None if it may."""
    hosts = known.hosts(sender)
    if not hosts and not known.is_controller_reachable() and _covers_known_host(names, known):
        return None
    if not hosts and known.is_starting():
        return MEMBERS_UNKNOWN
    return name_mismatch(sender, names, hosts)


def name_mismatch(sender: str, names: Sequence[str], hosts: Sequence[str]) -> str | None:
    """Return why a certificate does not belong to node `sender`, or None if it does.

    Args:
        names: The certificate's subject alternative names. A leading `*.` matches one label.
        hosts: The node's known hosts. If empty, the sender is not a node, whatever its name.
    """
    if not hosts:
        return (
            f"unknown node {shown(sender)}: a node must register through the client port "
            "before it contacts its peers. If it belongs to this cluster and the controller "
            "has no quorum without it, add its address to this node's seeds"
        )
    if any(name == sender or any(covers(name, host) for host in hosts) for name in names):
        return None
    listed = ", ".join(names[:NAMES_SHOWN_MAX]) or "nothing"
    wanted = " nor ".join(dict.fromkeys((sender, *hosts)))
    return f"the certificate is valid for {shown(listed)}, but for neither node {shown(wanted)}"


def is_node(sender: str, names: Sequence[str], known: KnownNodes) -> bool:
    """Return whether a certificate belongs to a node.

    It does if it names the sender and the sender is a node, or if it covers any node's host, as a
    certificate shared by all nodes does.
    """
    return _covers_known_host(names, known) or rejection_reason(sender, names, known) is None


def _covers_known_host(names: Sequence[str], known: KnownNodes) -> bool:
    hosts = known.all_hosts()
    return any(covers(name, host) for name in names for host in hosts)


class NodeGuard:
    """Restricts node-only RPCs on the client port to nodes. Each connection has one instance."""

    def __init__(self, sender: str, names: Sequence[str], known: KnownNodes) -> None:
        self._sender = sender
        self._names = names
        self._known = known

    def authorize_call(self, method: str, body: bytes, default: CallHandler) -> CallHandler:
        """See `labrpc.grpc.server.authorization.CallPolicy`."""
        if reason := self(method, body):
            raise Refused("PERMISSION_DENIED", reason)
        return default

    def reauthorize_response(self, method: str, body: bytes, response: bytes) -> bytes:
        """See `labrpc.grpc.server.authorization.CallPolicy`."""
        return response

    def __call__(self, method: str, body: bytes) -> str | None:
        """Return why the caller may not make this call, or None if it may."""
        if method in NODES_ONLY:
            return rejection_reason(self._sender, self._names, self._known)
        return self._check_change(body) if method == ctrl.CHANGE else None

    def _check_change(self, body: bytes) -> str | None:
        try:
            command = decode_command(body)
        except BadConfig, StopReplica:
            return None  # the controller reports the error
        match command:
            case Request(change=RegisterNode(node, addresses)):
                if node != self._sender:
                    return (
                        f"{shown(self._sender)} cannot register {shown(node)}: a node can "
                        "register only itself"
                    )
                return self._check_registration(node, _hosts(addresses))
            case Request(change=UpdateMembers()):
                return rejection_reason(self._sender, self._names, self._known)
        return None

    def _check_registration(self, node: str, hosts: Sequence[str]) -> str | None:
        """Return why the node may not register these hosts, or None if it may."""
        if reason := name_mismatch(node, self._names, hosts):
            return reason
        before = self._known.hosts(node)
        if before and name_mismatch(node, self._names, before) and self._known.is_responding(node):
            return (
                f"node {shown(node)} is still responding at its registered address "
                f"({', '.join(before)}), and the certificate covers neither that address nor "
                "the node's name: a running node cannot be replaced"
            )
        return None

"""Who may speak as a node: the rule, and why no node that belongs here is kept out by it.

Clients and nodes have certificates of the same CA. So a certificate alone does not make its holder
a node, and what a partner says about itself decides nothing.

*The rule.* Somebody speaks as node `n` if `n` is known here, and the certificate names `n`: its id,
or a host where it is known to be. It then speaks for `n` alone, in each frame and message
(`Host.receive`). Known are

1. the nodes that are registered with the controller, as this node heard last, in this life or an
   earlier one (`KnownNodes.remember`);
2. the members of the groups that have a replica here;
3. who answers at the addresses that an operator wrote into this node's `seeds` (`rediscovery.py`),
   with a certificate for that very host;
4. this node itself.

This is asked at the peers' port, and at the clients' port of what only nodes do there: to copy a
shard, to say who the members of a group are, and to register (`NodeGuard`).

*How a node becomes known.* It registers itself through the clients' port. Its certificate must name
its id, or a host of the addresses that it registers. Whoever has a certificate may do that, as such
a one may do everything at that port. But it is a change that the controller's log keeps and that
`shardkv status` shows. Without it nobody speaks Raft.

- *A cluster is founded, or restored*: the controller's group has one voter at first. It needs
  nobody else to lead, so all nodes register with it before the groups grow.
- *A node joins* (`init --join`, `auto` with seeds): it registers as soon as it has found the
  controller, and gets replicas only after that. Those who speak to these replicas are members of
  their groups, and registered. The newcomer hears of them by the same call.
- *A node has a new address*: its certificate names its id, or it registers the new address first.
  Where the certificate names neither the id nor the old address, that is refused as long as the
  node answers at the old one: somebody else wants its name.
- *Most nodes have new addresses at once*, so that the controller cannot lead until they speak: they
  are found by the `seeds`, which the operator had to write anew.
- *Nodes of an older version* register in the same way. They let in more than this one does.
- *One certificate for all nodes*, such as one with a wildcard for all pods: it covers each host.

*While the controller is silent* nobody can register, and a group may need the vote of this node for
a member that came while this one was away. So then a name that nobody here knows is let in too, if
the certificate covers the host of a node that is known: its holder could speak as that node anyway,
and an unknown name is that of no other node. Where each node has a certificate of its own, the
operator adds such a member to the `seeds`; the refusal says so.
"""

import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Final

from labrpc.errors import Refused
from labrpc.grpc.tls import NOT_YET
from labrpc.transport import CallHandler
from raft.errors import StopReplica
from shardctrler import protocol as ctrl
from shardctrler.codec import BadConfig
from shardctrler.commands import RegisterNode, Request, UpdateMembers, decode_command
from shardkv.access.rpc_table import NODES_ONLY
from shardkv.datadir.cluster_file import replace_file
from shardkv.node.peer_directories import NODES_FILE as NODES_FILE
from shardkv.settings.tls_contexts import covers
from shardkv.settings.values import host_of
from shardkv.util.text import shown

log = logging.getLogger("shardkv.admission")

NAMES_SHOWN_MAX: Final = 8
NEW_SECONDS: Final = 20.0
REGISTERING_SECONDS: Final = 3.0


class KnownNodes:
    """Which nodes there are, as far as this one knows, and their addresses.

    Args:
        node: This node.
        addresses: Its own.
        file: Where to keep what the controller said last; it may be lost.
        members: Gives the addresses under which this node's groups have a node as a member.
        clock: Seconds that only go forward.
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
        self._file, self._members = file, members
        self._registered: Mapping[str, tuple[str, ...]] = _read(file)
        self._met: dict[str, tuple[str, ...]] = {}
        self.controller_answers: Callable[[], bool] = lambda: False
        self.answers: Callable[[str], bool] = lambda _: False
        """Whether a node answers where it is registered, as far as this one has looked."""
        self._clock, self._began = clock, clock()
        self._heard_first: float | None = None  # when the controller's first answer came

    def remember(self, registered: Iterable[tuple[str, Iterable[str]]]) -> None:
        """Take what the controller says, and keep it for the next life."""
        if self._heard_first is None:
            self._heard_first = self._clock()
        found = {node: tuple(filter(None, addresses)) for node, addresses in registered}
        if found == self._registered:
            return
        self._registered = found
        lines = (" ".join((node, *addresses)) + "\n" for node, addresses in found.items())
        try:
            replace_file(self._file, "".join(lines))
        except OSError as error:
            log.warning("failed to write %s: %s", self._file, error)

    def is_new(self) -> bool:
        """Whether this node has just started, and may know nobody yet: its groups are not loaded,
        or the cluster is being founded, and nodes register one after the other."""
        if self._heard_first is None:
            return self._clock() - self._began < NEW_SECONDS
        return self._clock() - self._heard_first < REGISTERING_SECONDS

    def meet(self, node: str, seed: str) -> None:
        """A node has answered at an address that this node's settings name."""
        self._met[node] = (seed,)

    def hosts(self, node: str) -> list[str]:
        """Where a node is known to be; none: nobody here knows it."""
        sources = (self._own, self._registered, self._met)
        addresses = [address for source in sources for address in source.get(node, ())]
        return _hosts((*addresses, *self._members(node)))

    def all_hosts(self) -> list[str]:
        """Where nodes are known to be."""
        sources = (self._own, self._registered, self._met)
        return _hosts(address for source in sources for all in source.values() for address in all)


def _hosts(addresses: Iterable[str]) -> list[str]:
    return list(dict.fromkeys(host_of(address) for address in addresses if address))


def _read(file: Path) -> dict[str, tuple[str, ...]]:
    try:
        lines = file.read_text(encoding="utf-8").splitlines()
    except FileNotFoundError:
        return {}
    except (OSError, UnicodeDecodeError) as error:
        log.warning("failed to read %s: %s", file, error)
        return {}
    return {words[0]: tuple(words[1:]) for line in lines if (words := line.split())}


def rejection_reason(sender: str, names: Sequence[str], known: KnownNodes) -> str | None:
    """Why a partner with a certificate for `names` may not speak as node `sender`; None: it may."""
    hosts = known.hosts(sender)
    if not hosts and not known.controller_answers():
        places = known.all_hosts()
        if any(covers(name, host) for name in names for host in places):
            return None
    if not hosts and known.is_new():
        return NOT_YET
    return name_mismatch(sender, names, hosts)


def name_mismatch(sender: str, names: Sequence[str], hosts: Sequence[str]) -> str | None:
    """Why a certificate is not that of node `sender`; None: it is. Pure.

    Args:
        names: The certificate's subject alternative names; one may begin with `*.`, for one label.
        hosts: The hosts under which the node is known; none: it is no node, whatever it is called.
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
    """Whether a certificate is that of a node, whoever shows it: it names the sender, and that is a
    node; or it covers the host of one, as a certificate for all nodes does."""
    places = known.all_hosts()
    if any(covers(name, host) for name in names for host in places):
        return True
    return rejection_reason(sender, names, known) is None


class NodeGuard:
    """Judges the calls of one partner at the clients' port: what only nodes do, only nodes may."""

    def __init__(self, sender: str, names: Sequence[str], known: KnownNodes) -> None:
        self._sender, self._names, self._known = sender, names, known

    def handler(self, method: str, body: bytes, usual: CallHandler) -> CallHandler:
        """See `labrpc.grpc.authorization.Caller`."""
        if reason := self(method, body):
            raise Refused("PERMISSION_DENIED", reason)
        return usual

    def still(self, method: str, body: bytes, answer: bytes) -> bytes:
        """See `labrpc.grpc.authorization.Caller`."""
        return answer

    def __call__(self, method: str, body: bytes) -> str | None:
        """Why the partner may not ask for this; None: it may."""
        if method in NODES_ONLY:
            return rejection_reason(self._sender, self._names, self._known)
        return self._change(body) if method == ctrl.CHANGE else None

    def _change(self, body: bytes) -> str | None:
        try:
            command = decode_command(body)
        except (BadConfig, StopReplica):
            return None  # the controller says what is wrong with it
        match command:
            case Request(change=RegisterNode(node, addresses)):
                if node != self._sender:
                    return (
                        f"{shown(self._sender)} cannot register {shown(node)}: a node can "
                        "register only itself"
                    )
                return self._registration(node, _hosts(addresses))
            case Request(change=UpdateMembers()):
                return rejection_reason(self._sender, self._names, self._known)
        return None

    def _registration(self, node: str, hosts: Sequence[str]) -> str | None:
        """Why the node may not register for these hosts; None: it may."""
        if reason := name_mismatch(node, self._names, hosts):
            return reason
        before = self._known.hosts(node)
        if before and name_mismatch(node, self._names, before) and self._known.answers(node):
            return (
                f"node {shown(node)} is still responding at its registered address "
                f"({', '.join(before)}), and the certificate covers neither that address nor "
                "the node's name: a running node cannot be replaced"
            )
        return None

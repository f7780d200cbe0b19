"""Auditing of the native RPC protocol: logins, rejections, changes and backups.

`AuditedCalls` wraps a port's authorizer and makes no decisions itself. A change is logged by the
node that executes it, so a cluster's audit trail is the union of its nodes' logs.
"""

from collections.abc import Iterator, Mapping
from functools import partial
from typing import Any, Final
from urllib.parse import unquote

from labrpc.errors import Refused
from labrpc.grpc.server.authorization import CallPolicy, ConnectedPeers, PeerInfo
from labrpc.transport import CallHandler
from raft.errors import StopReplica
from shardctrler import commands
from shardctrler import protocol as ctrl
from shardctrler.codec import BadConfig
from shardctrler.errors import error_of
from shardctrler.growth import auto_grow_enabled
from shardctrler.node_states import record_of, state_of
from shardctrler.reserved_gids import Reserved
from shardctrler.types import View
from shardkv.access.rpc_table import AUDITED, RPCS
from shardkv.access.table import ANYBODY, OPEN, User, UserTable, decode_table
from shardkv.access.tokens import TOKEN_SCHEME, parse_token
from shardkv.errors import InvalidArgument, PermissionDenied
from shardkv.node.auth.audit import OK, AuditEndpoint, AuditEvent
from shardkv.node.auth.authenticator import Authenticator
from shardkv.node.auth.rpc_authorizer import RpcAuthorizer
from shardkv.protocol import admin
from shardkv.protocol import backup as backups
from shardkv.util.text import quoted, shown

NODE_PREFIX: Final = "node "
"""Prefix of the name of a caller that authenticated as a node. User names contain no spaces."""
_OMITTED_FIELDS: Final = ("boot", "uuid", "groups", "misses")
_BACKUP_METHODS: Final = (backups.PIN, backups.OPEN, backups.DONE, backups.POINT_DONE)
_RECORD_TEXTS: Final = {
    Reserved.DEFAULT_FACTOR: "set the default replication factor to {number}",
    Reserved.GROUP_FACTOR: "set the replication factor of group {index} to {number}",
    Reserved.RECOVERY_MARKER: "record controller recovery {number} as complete",
    Reserved.AUTO_GROW: "turn auto-grow {grow}",
    Reserved.FEATURE_LEVEL: "set the feature level to {number}",
}


class AuditedCalls:
    """A `labrpc.grpc.server.authorization.Authorizer` that audits the decisions of `authorizer`."""

    def __init__(
        self, authorizer: RpcAuthorizer, authenticator: Authenticator, endpoint: AuditEndpoint
    ) -> None:
        self._authorizer = authorizer
        self._authenticator = authenticator
        self._endpoint = endpoint
        self.subscribe = authorizer.subscribe
        authorizer.on_denied = self._on_denied

    def peer_handlers(self, peer: PeerInfo, connected: ConnectedPeers) -> Mapping[str, CallHandler]:
        return self._authorizer.peer_handlers(peer, connected)

    async def authenticate(self, peer: PeerInfo) -> None:
        try:
            await self._authorizer.authenticate(peer)
            self._authorizer.policy_for(peer)
        except Refused as refused:
            _audit_refusal(self._authenticator, self._audit_event(peer, "login"), refused)
            raise
        audit_event = self._audit_event(peer, "login")
        if audit_event.user not in ("", ANYBODY) and not audit_event.user.startswith(NODE_PREFIX):
            self._authenticator.audit.record_login(audit_event)

    def policy_for(self, peer: PeerInfo) -> CallPolicy | None:
        audit_event = self._audit_event(peer, "stay connected")
        try:
            return _AuditedPeer(self._authorizer.policy_for(peer), self._authenticator, audit_event)
        except Refused as refused:
            _audit_refusal(self._authenticator, audit_event, refused)
            raise

    def _on_denied(self, peer: PeerInfo, error: PermissionDenied) -> None:
        self._authenticator.audit.record_rejection(self._audit_event(peer, "kv"), str(error))

    def _audit_event(self, peer: PeerInfo, what: str) -> AuditEvent:
        # gRPC formats the address as `ipv4:10.0.0.7:51234` or `ipv6:%5B::1%5D:51234`.
        host = unquote(peer.address).partition(":")[2].rpartition(":")[0].strip("[]")
        return AuditEvent(self._claimed_name(peer), host, self._endpoint, what)

    def _claimed_name(self, peer: PeerInfo) -> str:
        """Return the name that the caller claims, provided that such a user exists."""
        if self._authorizer.is_node(peer):
            return NODE_PREFIX + shown(peer.sender)
        if not self._authenticator.has_table:
            return ANYBODY
        users = self._authenticator.users
        if not peer.credential.startswith(TOKEN_SCHEME):
            return (users.by_certificate(peer.names) or users.table.anybody).name
        token = parse_token(peer.credential[1:].decode(errors="replace"))
        if users.is_open:  # a wrong secret is admitted, but not under the name that it claims
            return ((token and users.by_credential(token)) or users.table.anybody).name
        return self._authenticator.known_name(token.name) if token is not None else ""


def _audit_refusal(authenticator: Authenticator, audit_event: AuditEvent, refused: Refused) -> None:
    if refused.code in ("PERMISSION_DENIED", "UNAUTHENTICATED"):  # other codes are transient
        authenticator.audit.record_rejection(audit_event, refused.message)


class _AuditedPeer:
    """Audits the calls of one connection. A key operation costs one set lookup, whatever its size.

    Args:
        caller: Authorizes the calls. If None, all calls are allowed.
    """

    def __init__(
        self, caller: CallPolicy | None, authenticator: Authenticator, audit_event: AuditEvent
    ) -> None:
        self._caller = caller
        self._authenticator = authenticator
        self._audit_event = audit_event

    def authorize_call(self, method: str, body: bytes, default: CallHandler) -> CallHandler:
        if self._caller is not None:
            try:
                default = self._caller.authorize_call(method, body, default)
            except Refused as refused:
                _audit_refusal(
                    self._authenticator, self._audit_event._replace(what=method), refused
                )
                raise
        return partial(self._call_audited, method, default) if method in AUDITED else default

    def reauthorize_response(self, method: str, body: bytes, response: bytes) -> bytes:
        if self._caller is None:
            return response
        try:
            return self._caller.reauthorize_response(method, body, response)
        except Refused as refused:
            _audit_refusal(self._authenticator, self._audit_event._replace(what=method), refused)
            raise

    async def _call_audited(self, method: str, handler: CallHandler, body: bytes) -> bytes:
        before = self._authenticator.users.table if self._authenticator.has_table else OPEN
        view = self._authenticator.controller_view()
        outcome: str | None = "unknown"  # in case the node stops during the call
        try:
            response = await handler(body)
            outcome = _command_outcome(response) if method == ctrl.CHANGE else OK
        except Refused as refused:
            outcome = None if refused.code == "UNAVAILABLE" else refused.message
            raise
        finally:
            if outcome is not None and (what := describe_call(method, body, before, view)):
                audit_event = self._audit_event._replace(what=what)
                self._authenticator.audit.done(
                    "backup" if method in _BACKUP_METHODS else "change",
                    audit_event,
                    outcome,
                )
        return response


def _command_outcome(response: bytes) -> str | None:
    """Return a controller command's outcome, or None if it must be retried on another node."""
    reply = ctrl.decode_reply(response)
    if reply.status is ctrl.Status.OK:
        return str(error_of(commands.decode_result(reply.payload)) or OK)
    return "unknown" if reply.status is ctrl.Status.UNKNOWN else None


def describe_call(method: str, body: bytes, before: UserTable, view: View | None) -> str:
    """Describe a call in `AUDITED`. Return "" for routine node traffic and undecodable requests.

    Args:
        before: The user table before the call.
        view: The controller's state before the call, if known.
    """
    try:
        if (request := RPCS[method].request) is not None:
            return f"{method} {_describe_fields(admin.decode(request, body))}".rstrip()
        command = commands.decode_command(body)
        if isinstance(command, commands.Request):
            return _describe_change(command, before, view)
        return ""
    except (admin.BadAdmin, BadConfig, StopReplica):
        return ""  # the call was rejected as malformed


def _describe_change(request: commands.Request, before: UserTable, view: View | None) -> str:
    match request.change:
        case commands.RegisterNode(node, addresses):
            return f"register node {node} at {addresses.client}"
        case commands.UpdateMembers():
            return ""  # a consequence of a membership change
        case commands.SetAccess(_, table):
            try:
                after = decode_table(table)
            except InvalidArgument:  # the controller does not validate the table
                return "users: unreadable table"
            return "users: " + ("; ".join(_describe_table_diff(before, after)) or "no change")
        case commands.Join(groups):
            each = (f"{one.gid}={','.join(m.node for m in one.members)}" for one in groups)
            return f"join {' '.join(each)}"
        case commands.RestoreConfig(after):  # Only a recovery sends no `expect`.
            return _describe_restore(view, after, "adopt" if request.expect is None else "publish")
        case commands.Recover(gid, _, _, member):
            return f"recover group {gid} on {member.node}"
        case commands.Abandon(gid):
            return f"abandon group {gid}"
        case commands.ForgetNode(node):
            return f"forget node {node}"
        case commands.Leave(gids):
            return f"leave {' '.join(map(str, gids))}"
        case commands.Move(shard, gid):
            return f"move shard {shard} to group {gid}"


def _describe_restore(before: View | None, after: View, verb: str) -> str:
    """Describe a `RestoreConfig` by comparison, because most of them repeat the whole directory."""
    new, number = after.directory, after.config.number
    if min(new.groups, default=0) >= Reserved.STATES_MIGRATED.gid():
        nodes = [node for node in new.nodes if record_of(new, node) is not None]
        each = (f"{node} {state_of(new, node).name.lower()}" for node in nodes)
        return f"node states: {', '.join(each) or 'no registered node is affected'}"
    if list(new.groups) == [Reserved.LAST_BACKUP.gid(), Reserved.LAST_POINT.gid()]:
        return ""  # routine for a continuous backup
    if list(new.groups) == [Reserved.LAST_BACKUP.gid()]:
        return f"record backup time {Reserved.LAST_BACKUP.read(new)}"
    if before is None:
        return f"publish or adopt configuration {number}, or change its settings"
    old = before.directory
    grow = "on" if auto_grow_enabled(new) else "off"
    changes = [] if number == before.config.number else [f"{verb} configuration {number}"]
    for kind, text in _RECORD_TEXTS.items():
        for index, value in kind.read_all(new).items():
            stored = kind.read(old, index)
            # A command based on an older directory only adds records (`replication_factor.py`).
            if value != (stored or 0) and (stored is None or new.version >= old.version):
                changes.append(text.format(index=index, number=value or "unset", grow=grow))
    return "; ".join(changes) or f"keep configuration {number} and its settings"


def _describe_fields(request: Any) -> str:
    named = ((name, v) for name, v in request._asdict().items() if name not in _OMITTED_FIELDS)
    return " ".join(f"{name}={v.hex() if isinstance(v, bytes) else v}" for name, v in named)


def _describe_table_diff(before: UserTable, after: UserTable) -> Iterator[str]:
    """Describe the differences between two user tables, without including any digest."""
    former = {user.name: user for user in before.users}
    for user in after.users:
        old = former.pop(user.name, None)
        if old is None:
            yield f"add {user.name} ({_describe_permissions(user)})"
            continue
        if _describe_permissions(old) != _describe_permissions(user):
            yield f"set {user.name} ({_describe_permissions(user)})"
        if old.secrets != user.secrets:
            yield f"change credentials of {user.name}"
    yield from (f"remove {name}" for name in former)


def _describe_permissions(user: User) -> str:
    def keys(permission: str, prefixes: tuple[bytes, ...]) -> list[str]:
        return [f"{permission} {quoted(prefix) if prefix else 'all'}" for prefix in prefixes]

    permissions = (
        ["operate"] if user.is_operator else keys("write", user.writes) + keys("read", user.reads)
    )
    permissions += keys("write key", user.write_keys) + keys("read key", user.read_keys)
    permissions += ["backup"] if user.can_back_up else []
    names = [f"certificate {name}" for name in user.certificates]
    return ", ".join((permissions or ["no permissions"]) + names)

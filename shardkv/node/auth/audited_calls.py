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
from shardctrler.old_settings import from_records
from shardctrler.setting_types import ClusterSettings
from shardkv.access.rpc_table import AUDITED, RPCS
from shardkv.access.rules import parse_denial
from shardkv.access.table import ANYBODY, OPEN, User, UserTable, decode_table
from shardkv.access.tokens import TOKEN_SCHEME, parse_token
from shardkv.errors import InvalidArgument, PermissionDenied
from shardkv.node.auth.audit import OK, AuditEndpoint, AuditEvent
from shardkv.node.auth.authenticator import Authenticator
from shardkv.node.auth.rpc_authorizer import RpcAuthorizer
from shardkv.protocol import admin
from shardkv.protocol import backup as backups
from shardkv.upgrade.previous_release.aliases import ALIASES, with_aliases
from shardkv.util.text import quoted, shown

NODE_PREFIX: Final = "node "
"""Prefix of the name of a caller that authenticated as a node. User names contain no spaces."""
_OMITTED_FIELDS: Final = ("boot", "uuid", "groups", "misses", "pins")
_AUDITED: Final = frozenset(with_aliases(AUDITED))
_BACKUP_METHODS: Final = (backups.POINT, backups.OPEN, backups.DONE)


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
        authenticator.audit.record_rejection(audit_event, str(parse_denial(refused.message)))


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
        return partial(self._call_audited, method, default) if method in _AUDITED else default

    def reauthorize_response(self, method: str, body: bytes, response: bytes) -> bytes:
        if self._caller is None:
            return response
        try:
            return self._caller.reauthorize_response(method, body, response)
        except Refused as refused:
            _audit_refusal(self._authenticator, self._audit_event._replace(what=method), refused)
            raise

    async def _call_audited(self, method: str, handler: CallHandler, body: bytes) -> bytes:
        method = ALIASES.get(method, method)
        before = self._authenticator.users.table if self._authenticator.has_table else OPEN
        outcome: str | None = "unknown"  # in case the node stops during the call
        try:
            response = await handler(body)
            outcome = _command_outcome(response) if method == ctrl.CHANGE else OK
        except Refused as refused:
            outcome = None if refused.code == "UNAVAILABLE" else refused.message
            raise
        finally:
            if outcome is not None and (what := describe_call(method, body, before)):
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


def describe_call(method: str, body: bytes, before: UserTable) -> str:
    """Describe a call in `AUDITED`. Return "" for routine node traffic and undecodable requests.

    Args:
        before: The user table before the call.
    """
    try:
        if method != ctrl.CHANGE and (kind := RPCS[method].audit) is not None:
            request = admin.decode(kind, body)
            is_routine = isinstance(request, backups.MakePoint) and not request.pins
            return "" if is_routine else f"{method} {_describe_fields(request)}".rstrip()
        command = commands.decode_command(body)
        if isinstance(command, commands.Request):
            return _describe_change(command, before)
        return ""
    except admin.BadAdmin, BadConfig, StopReplica:
        return ""  # the call was rejected as malformed


def _describe_change(request: commands.Request, before: UserTable) -> str:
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
        case commands.UpdateSettings(_, changes):
            return "; ".join(_describe_settings(changes))
        case commands.RestoreConfig(view):
            directory = from_records(view.directory)
            parts = list(_describe_settings(directory.settings))
            # Without groups, it is a change of settings in the old encoding.
            if directory.groups or not parts:
                verb = "adopt" if request.expect is None else "publish"
                parts.insert(0, f"{verb} configuration {view.config.number}")
            return "; ".join(parts)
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


def _describe_settings(changes: ClusterSettings) -> Iterator[str]:
    if changes.feature_level is not None:
        yield f"set the feature level to {changes.feature_level}"
    if changes.default_factor is not None:
        yield f"set the default replication factor to {changes.default_factor or 'unset'}"
    for gid, factor in changes.group_factors.items():
        yield f"set the replication factor of group {gid} to {factor or 'unset'}"
    if changes.auto_grow is not None:
        yield f"turn auto-grow {'on' if changes.auto_grow else 'off'}"
    if changes.node_states:
        each = (f"{node} {one.state.name.lower()}" for node, one in changes.node_states.items())
        yield f"node states: {', '.join(each)}"
    if changes.last_backup is not None and changes.last_point is None:  # Points are routine.
        yield f"record backup time {changes.last_backup}"
    if changes.recoveries is not None:
        yield f"record controller recovery {changes.recoveries} as complete"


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

"""The table of internal RPCs: who may call each one, and how a node treats it.

To add an RPC, define its name and messages in `shardkv/protocol/` and add a row here. An RPC
without a row is restricted to operators.
"""

from collections.abc import Mapping
from enum import Enum, auto
from typing import Any, Final, NamedTuple

from shardctrler import protocol as ctrl
from shardkv.access.rules import Rule
from shardkv.protocol import (
    access,
    admin,
    alarms,
    backup,
    change_feed,
    data_directories,
    events,
    feature_levels,
    hinted_handoff,
    kv,
    lists,
    load_history,
    locks,
    migration,
    reads,
    recovery,
    session_owners,
    verify,
    views,
)


class Startup(Enum):
    """How a node responds to an RPC after its ports open and before its replicas run."""

    ANSWERED = auto()
    """The node serves the RPC as usual."""
    DEFERRED = auto()
    """The node responds with UNAVAILABLE, so the caller retries."""
    UNREGISTERED = auto()
    """The node responds with UNIMPLEMENTED, like a version that lacks the RPC. Do not use this if
    callers infer the node's version from that code."""


class Rpc(NamedTuple):
    """The policy for one internal RPC."""

    permission: Rule
    startup: Startup
    nodes_only: bool = False
    """Whether a port that checks certificates also requires the certificate of a node.
    `shardkv/node/auth/peer_admission.py` enforces this, and checks `ctrl.change` per command."""
    audited: bool = False
    """Whether the audit log records the call. Set it if the call changes the cluster or exports
    all of its data."""
    request: type[tuple[Any, ...]] | None = None
    """The request class of an audited RPC, whose fields the audit log shows. `ctrl.change` has none
    because it uses the controller's encoding."""


RPCS: Final[Mapping[str, Rpc]] = {
    # Keys
    kv.KV: Rpc(Rule.KEYS, Startup.DEFERRED),
    kv.KV_2: Rpc(Rule.KEYS, Startup.DEFERRED),
    kv.KV_3: Rpc(Rule.KEYS, Startup.DEFERRED),
    kv.KV_4: Rpc(Rule.KEYS, Startup.DEFERRED),
    reads.READ: Rpc(Rule.KEYS, Startup.DEFERRED),
    lists.LIST: Rpc(Rule.KEYS, Startup.DEFERRED),
    change_feed.CHANGE_FEED: Rpc(Rule.KEYS, Startup.DEFERRED),
    locks.QUEUE: Rpc(Rule.KEYS, Startup.DEFERRED),
    hinted_handoff.KEEP: Rpc(Rule.KEYS, Startup.DEFERRED),
    hinted_handoff.KEEP_2: Rpc(Rule.KEYS, Startup.DEFERRED),
    hinted_handoff.ABOUT: Rpc(Rule.USER, Startup.DEFERRED),
    # The shard map and the controller
    views.VIEW: Rpc(Rule.USER, Startup.DEFERRED),
    views.PAGE: Rpc(Rule.USER, Startup.DEFERRED),
    ctrl.QUERY: Rpc(Rule.USER, Startup.DEFERRED),
    ctrl.WATCH: Rpc(Rule.USER, Startup.DEFERRED),
    ctrl.NEWS: Rpc(Rule.USER, Startup.DEFERRED),
    ctrl.CHANGE: Rpc(Rule.OPERATE, Startup.DEFERRED, audited=True),
    ctrl.ACCESS: Rpc(Rule.OPERATE, Startup.DEFERRED),
    # Users
    access.WHO: Rpc(Rule.OPEN, Startup.ANSWERED),
    access.VERSION: Rpc(Rule.USER, Startup.ANSWERED),
    access.CALLERS: Rpc(Rule.OPERATE, Startup.ANSWERED),
    access.TABLE: Rpc(Rule.OPERATE, Startup.ANSWERED),
    # Monitoring
    admin.STATUS: Rpc(Rule.USER, Startup.ANSWERED),
    admin.LOAD: Rpc(Rule.USER, Startup.ANSWERED),
    admin.HEALTH: Rpc(Rule.USER, Startup.DEFERRED),
    feature_levels.SPEAKS: Rpc(Rule.USER, Startup.DEFERRED),
    events.EVENTS: Rpc(Rule.USER, Startup.UNREGISTERED),
    events.NEWS: Rpc(Rule.USER, Startup.UNREGISTERED),
    load_history.PAST: Rpc(Rule.USER, Startup.UNREGISTERED),
    admin.STORAGE: Rpc(Rule.USER, Startup.ANSWERED),
    # Monitoring that reveals keys or paths
    data_directories.HOMES: Rpc(Rule.OPERATE, Startup.ANSWERED),
    alarms.TROUBLES: Rpc(Rule.OPERATE, Startup.ANSWERED),
    locks.LOCKS: Rpc(Rule.OPERATE, Startup.ANSWERED),
    # Membership and healing
    admin.CREATE_GROUP: Rpc(
        Rule.OPERATE, Startup.DEFERRED, audited=True, request=admin.CreateGroup
    ),
    admin.CREATE_REPLICA: Rpc(
        Rule.OPERATE, Startup.DEFERRED, audited=True, request=admin.CreateReplica
    ),
    admin.CHANGE_MEMBERS: Rpc(
        Rule.OPERATE, Startup.DEFERRED, audited=True, request=admin.ChangeMembers
    ),
    admin.TRANSFER: Rpc(Rule.OPERATE, Startup.DEFERRED, audited=True, request=admin.Transfer),
    admin.STANDING: Rpc(Rule.OPERATE, Startup.DEFERRED),
    admin.BEAT: Rpc(Rule.OPERATE, Startup.DEFERRED),
    admin.BEAT_2: Rpc(Rule.OPERATE, Startup.DEFERRED),
    admin.SILENT: Rpc(Rule.OPERATE, Startup.DEFERRED),
    # Backup
    backup.STILL: Rpc(Rule.OPERATE, Startup.DEFERRED),
    backup.OPEN: Rpc(Rule.OPERATE, Startup.DEFERRED, audited=True, request=backup.OpenSnapshot),
    backup.NEXT: Rpc(Rule.OPERATE, Startup.DEFERRED),
    backup.CLOSE: Rpc(Rule.OPERATE, Startup.DEFERRED),
    backup.SETTINGS: Rpc(Rule.OPERATE, Startup.ANSWERED),
    # Replica verification
    verify.BEGIN: Rpc(Rule.OPERATE, Startup.DEFERRED),
    verify.MARK: Rpc(Rule.OPERATE, Startup.DEFERRED),
    verify.ASK: Rpc(Rule.OPERATE, Startup.DEFERRED),
    verify.CONDEMN: Rpc(Rule.OPERATE, Startup.DEFERRED, audited=True, request=verify.Condemn),
    # Recovery
    recovery.LEFT: Rpc(Rule.OPERATE, Startup.UNREGISTERED),
    recovery.STANDS: Rpc(Rule.OPERATE, Startup.UNREGISTERED),
    recovery.REBIRTH: Rpc(
        Rule.OPERATE, Startup.UNREGISTERED, audited=True, request=recovery.Rebirth
    ),
    recovery.RETIRE: Rpc(Rule.OPERATE, Startup.UNREGISTERED, audited=True, request=recovery.Retire),
    # Shard migration and sessions
    migration.PULL: Rpc(Rule.OPERATE, Startup.DEFERRED, nodes_only=True),
    migration.SETTLED: Rpc(Rule.OPERATE, Startup.DEFERRED, nodes_only=True),
    session_owners.OWNER: Rpc(Rule.OPERATE, Startup.DEFERRED),
}

METHODS: Final[Mapping[str, Rule]] = {name: rpc.permission for name, rpc in RPCS.items()}
"""The permission that each RPC requires."""
NODES_ONLY: Final = frozenset(name for name, rpc in RPCS.items() if rpc.nodes_only)
AUDITED: Final = frozenset(name for name, rpc in RPCS.items() if rpc.audited)
DEFERRED_AT_STARTUP: Final = tuple(
    name for name, rpc in RPCS.items() if rpc.startup is Startup.DEFERRED
)

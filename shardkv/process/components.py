"""The state and the running components of a node process.

`Node` creates and closes the components, and `StatusReporter` reads them.
"""

import secrets
import time
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Literal

from shardctrler.types import View
from shardkv.cluster.verify.scrubber import Scrubber
from shardkv.datadir import node_directory, shard_count
from shardkv.node.admin_service import AdminService
from shardkv.node.assembly import GroupServices
from shardkv.node.compaction import Compactor
from shardkv.node.duplicate_nodes import DuplicateNodeDetector
from shardkv.node.event_log import EventRecorder
from shardkv.node.maintenance import Maintenance
from shardkv.store.async_store import AsyncStore

if TYPE_CHECKING:
    from shardkv.http.setup import NodeHttp


@dataclass(slots=True)
class Components:
    """The components of a node, in the order in which startup creates them.

    A field is None until startup reaches it. The node reports its status while it starts, and it
    can be stopped at any point of startup, so readers must handle every stage. `http` remains None
    if HTTP is disabled.
    """

    http: "NodeHttp | None" = None
    databases: node_directory.NodeDatabases | None = None
    assembly: GroupServices | None = None
    admin: AdminService | None = None
    maintenance: Maintenance | None = None
    duplicate_detector: DuplicateNodeDetector | None = None
    scrubber: Scrubber | None = None
    compactor: Compactor | None = None
    kv: AsyncStore | None = None
    event_recorder: EventRecorder | None = None

    @property
    def view(self) -> View | None:
        """The latest configuration and node directory received from the controller, if any."""
        return None if self.assembly is None else self.assembly.feed.view


@dataclass(slots=True)
class ProcessState:
    """The identity and lifecycle of one run of a node.

    Attributes:
        shards: The number of shards, and whether stored data or the controller has confirmed it.
        boot_id: A random number that distinguishes this process from other runs of the node.
        started_at: The start time in seconds, on the monotonic clock.
    """

    shards: shard_count.KnownShardCount
    phase: Literal["starting", "running", "stopping"] = "starting"
    boot_id: int = field(default_factory=lambda: secrets.randbits(63))
    started_at: float = field(default_factory=time.monotonic)

    def uptime_ms(self) -> int:
        """Return the milliseconds since the node was created."""
        return int((time.monotonic() - self.started_at) * 1000)

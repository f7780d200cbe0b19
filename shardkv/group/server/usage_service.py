"""RPC handlers for size scans and traffic reports, for all groups on a node."""

from labrpc.admission.time_slice import Shed
from labrpc.calls import CALLER
from labrpc.errors import Refused
from labrpc.transport import Transport
from raft.types import GroupId
from shardkv.errors import InvalidArgument
from shardkv.group.server.reads import ReplicaReads
from shardkv.group.server.service import INVALID_ARGUMENT, StoreService
from shardkv.group.server.size_scan import scan_step
from shardkv.group.server.traffic_sampler import Traffic
from shardkv.protocol.admin import rpc_handler
from shardkv.protocol.usage import (
    HOT,
    RATE_SCALE,
    SCAN,
    STEP_SHARDS_MAX,
    HotReply,
    HotRequest,
    ScanReply,
    ScanRequest,
    check_options,
    check_selection,
)


class UsageService:
    """Serves the RPCs of `shardkv/protocol/usage.py`."""

    def __init__(self, transport: Transport, service: StoreService) -> None:
        self._service = service
        transport.serve(SCAN, rpc_handler(ScanRequest, self.scan))
        transport.serve(HOT, rpc_handler(HotRequest, self.hot))

    async def scan(self, request: ScanRequest) -> ScanReply:
        """Run one step of a scan after a read barrier, on the leader or a follower."""
        try:
            check_options(request.options)
        except InvalidArgument as error:
            raise Refused(INVALID_ARGUMENT, str(error)) from None
        if not 1 <= len(request.cursors) <= STEP_SHARDS_MAX:
            raise Refused(INVALID_ARGUMENT, f"a scan step must name 1 to {STEP_SHARDS_MAX} shards")
        service = self._service
        server = service.groups.get(GroupId(request.gid))
        if server is None:
            return ScanReply()
        last = server.machine.nshards - 1
        if any(shard > last for shard, _ in request.cursors):
            raise Refused(INVALID_ARGUMENT, f"shard out of range: the shards are 0 to {last}")
        server.refresh_config(request.config_number)
        reads = ReplicaReads(server)
        if await reads.wait_until_readable(stale=False, age_ms_max=0, positions=()) is not None:
            return ScanReply()

        def step() -> tuple[ScanReply, float]:
            if server.rsm.stop_reason is not None:
                return ScanReply(), 0.0
            started = service.metrics.clock()
            reply = scan_step(server, request.options, request.cursors)
            return reply, service.metrics.clock() - started

        caller = CALLER.get()
        try:
            reply, seconds = await service.metrics.admission.scanning.run(step, caller)
        except Shed:
            service.count_shed(caller, len(request.cursors))
            return ScanReply()
        # Scans share the budget of shard transfers, which protects the node's clients.
        await service.throttle.pause_scan(seconds)
        return reply

    async def hot(self, request: HotRequest) -> HotReply:
        """Report the traffic that this node has served, also for shards that have since left."""
        try:
            check_selection(*request)
        except InvalidArgument as error:
            raise Refused(INVALID_ARGUMENT, str(error)) from None
        sampler = self._service.sampler

        def keys(traffic: Traffic) -> tuple[tuple[bytes, int], ...]:
            rates = sampler.key_rates(traffic, request.limit, request.prefix)
            return tuple([(key, _scaled(rate)) for key, rate in rates])

        reads = sampler.shard_rates(sampler.reads)
        writes = sampler.shard_rates(sampler.writes)
        shards = [
            (shard, _scaled(reads.get(shard, 0)), _scaled(writes.get(shard, 0)))
            for shard in reads | writes
        ]
        return HotReply(tuple(shards), keys(sampler.reads), keys(sampler.writes))


def _scaled(rate: float) -> int:
    return round(rate * RATE_SCALE)

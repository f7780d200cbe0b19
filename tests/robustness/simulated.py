"""A simulated deployment: the production handlers of every interface, in virtual time."""

import asyncio
import re
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import AsyncExitStack, asynccontextmanager, contextmanager
from functools import partial
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any, Final
from urllib.parse import quote

import pytest

from labrpc.errors import RpcError
from labrpc.sim.chance import RngStreams
from labrpc.sim.loop import process_context
from labrpc.sim.network import HEALTHY
from labrpc.transport import Address
from raft.host.host import CompactionConfig
from shardctrler.client import ControllerClient
from shardkv.access.table import UserIndex, UserTable
from shardkv.access.tokens import Credential
from shardkv.client import range_delete
from shardkv.errors import Unauthenticated
from shardkv.group.migration import driver as migration_driver
from shardkv.group.migration.peers import Peers
from shardkv.group.server.key_expiry import KeyExpirer
from shardkv.grpc_api.service import TypedAuthenticator
from shardkv.http import files as http_files
from shardkv.node import file_gc
from shardkv.node.assembly import GroupServices
from shardkv.node.auth.authenticator import Authenticator
from shardkv.node.hinted_handoff.service import HintedHandoffService
from shardkv.node.local_reads import NodeStore
from shardkv.protocol.access import Identity
from shardkv.recipes import file_writer
from shardkv.redis import committer, segment_gc, segment_staging
from shardkv.redis.accounts import StoreSession
from shardkv.redis.gateway import Gateway
from shardkv.store.async_store import AsyncStore
from shardkv.transfer import import_export, row_export
from simulator.cluster import SimCluster, SimNode
from simulator.restores import restore_backup, restore_cut
from tests.robustness.frontends import backups, grpc_api, http_api, python_client, redis_api
from tests.robustness.frontends.replies import encode
from tests.robustness.gates import Gate, GatedTransport
from tests.robustness.model import Error
from tests.robustness.steps import BACKUP_OPS, KEYS, Call, Plan, StallPoint
from tests.support import redis_cluster
from tests.support.blocking_process import BlockingProcess
from tests.support.exports import export_directory
from tests.support.http import SimFront, silent
from tests.support.limited_users import AuthorizedCluster
from tests.support.redis_keys import use_tiny_segments
from tests.support.redis_large import rename_in_place
from tests.support.users import NOBODY, SALT, bearer, secret, user

NSHARDS: Final = 4
TIMEOUT_SECONDS: Final = 30.0
HOLD_SECONDS: Final = {"move_shard": 0.3, "sweep": 7.0, "collect_files": 7.0, "expire_keys": 2.0}
"""How long each background job can be stalled. Calls wait for a move that has frozen its shard."""


@contextmanager
def small_thresholds(plan: Plan) -> Iterator[pytest.MonkeyPatch]:
    """Shrink the product's sizes and periods, so that a short run crosses them."""

    async def on_the_loop(function: Callable[..., Any], *args: Any) -> Any:
        return function(*args)

    rng = Random(f"thresholds/{plan.seed}")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(asyncio, "to_thread", on_the_loop)  # The simulator has no threads.
        patch.setattr(asyncio, "create_subprocess_exec", BlockingProcess.create)  # For Lua.
        if "tiny_segments" in plan.features:
            use_tiny_segments(patch, inline_bytes=rng.choice([30, 200]))
            patch.setattr(segment_staging, "UNSTAGED_MAX", rng.choice([1, 2, 32]))
            patch.setattr(committer, "DROPPED_MAX", rng.choice([1, 64]))
            # A collection that keeps its segments in a rename needs permission for its old name.
            if "users" not in plan.features and rng.random() < 0.3:
                rename_in_place(patch)
        for module in (file_writer, http_files):
            patch.setattr(module, "CHUNK_BYTES", 16 * 1024)
        patch.setattr(file_writer, "INLINE_BYTES_MAX", 100)
        if rng.random() < 0.7:
            patch.setattr(migration_driver, "BATCH_ROWS", 2)
            patch.setattr(import_export, "BATCH_ROWS", rows := rng.choice([1, 3]))
            patch.setattr(row_export, "PAGE_ROWS", rows)
            patch.setattr(range_delete, "FIRST_STEP_KEYS", 1)
            patch.setattr(range_delete, "STEP_KEYS", 2)
        if rng.random() < 0.5:  # A move takes several requests before it freezes the shard.
            patch.setattr(migration_driver, "CHUNK_BYTES_MAX", 1000)
        if "sweep" in plan.features:
            patch.setattr(segment_gc, "SWEEP_SECONDS", 2.0)
            patch.setattr(segment_gc, "RECHECK_SECONDS", 1.0)
        if "collect_files" in plan.features:
            for name in ("SCAN_INTERVAL_SECONDS", "GRACE_SECONDS", "CHUNK_RETENTION_SECONDS"):
                patch.setattr(file_gc, name, 1.0)
        yield patch


class SimulatedDeployment:
    """Three nodes with two groups, HTTP and gRPC on the first node, and two gateways."""

    def __init__(self, plan: Plan, directory: Path) -> None:
        self._plan, self._directory = plan, directory
        self._loop: Any = asyncio.get_running_loop()
        self.clients = python_client.ClientState(directory, self._export_native)
        self._gateways: dict[str, _Gateway] = {}
        self._clerks: dict[tuple[str, str], AsyncStore] = {}
        self._clusters = self._processes = 0
        self._points: dict[int, backups.Extracted] = {}
        self.gates: dict[str, Gate] = defaultdict(Gate)
        self._jobs: dict[str, asyncio.Task[None]] = {}
        self.users = {
            name: user(
                name,
                is_operator=name == "admin",
                reads=map(str.encode, reads),
                writes=map(str.encode, writes),
            )
            for name, (reads, writes) in plan.users.items()
        }
        self._table = UserTable(SALT, (NOBODY, *self.users.values()))

    def gate_background_jobs(self, patch: pytest.MonkeyPatch) -> None:
        """Make the nodes' migrations, file collectors and expiry pass through `gates`."""
        call_peer, propose_expire = Peers._call, KeyExpirer._propose_expire
        get_clerk = GroupServices._get_store

        async def call_peer_later(*args: Any, **options: Any) -> Any:
            await self.gates["move_shard"].enter()
            reply = await call_peer(*args, **options)
            await self.gates["move_shard"].enter()  # The source may have frozen the shard by now.
            return reply

        async def propose_later(expirer: KeyExpirer, shards: Any, limit: int) -> bool:
            if limit:  # Otherwise, a client or a migration is waiting for this entry.
                await self.gates["expire_keys"].enter()
                if not (expirer._can_advance_time and {*shards} <= {*expirer._clocks.shards}):
                    return False  # The product checks this without awaiting in between.
            return await propose_expire(expirer, shards, limit)

        def get_gated_clerk(node: GroupServices) -> AsyncStore:
            transport = node.transport
            node.transport = GatedTransport(transport, self.gates["collect_files"])
            try:
                return get_clerk(node)
            finally:
                node.transport = transport

        patch.setattr(Peers, "_call", call_peer_later)
        patch.setattr(KeyExpirer, "_propose_expire", propose_later)
        patch.setattr(GroupServices, "_get_store", get_gated_clerk)

    def _new_cluster(self) -> SimCluster:
        self._clusters += 1
        return SimCluster(
            RngStreams(f"robustness/{self._plan.seed}/{self._clusters}"),
            nodes=3,
            groups=2,
            nshards=NSHARDS,
            compaction=CompactionConfig(log_entries_max=40, keep_entries=5),
            keeps=("app/",) * ("siblings" in self._plan.features),
        )

    async def start(self) -> None:
        cluster = self._new_cluster()
        for client in await cluster.bootstrap():
            await client.close()
        await self._connect(cluster)

    async def _connect(self, cluster: SimCluster) -> None:
        """Start the clients and front ends of a running cluster."""
        self.cluster = cluster
        self._users = AuthorizedCluster(
            cluster, Authenticator(UserIndex(1, self._table), silent), self._clusters
        )
        self._clerks = {}
        history = self._directory / f"history-{self._clusters}"
        self._backup = backups.ContinuousBackup(cluster, history)
        self.admin = self._clerk("admin", "python")
        await self._settle()
        self._front = self._new_front()
        self._gateways = {via: await _Gateway.started(self, via) for via in ("redis0", "redis1")}

    async def close(self) -> None:
        for job in list(self._jobs):
            await self.resume(job)
        await self.clients.close()
        await self._backup.close()
        for gateway in self._gateways.values():
            await gateway.close()
        await self._front.close()
        await self._users.closing.aclose()

    def _clerk(self, name: str, process: str) -> AsyncStore:
        if (name, process) not in self._clerks:
            self._clerks[name, process] = self.new_clerk(name, process)
        return self._clerks[name, process]

    def new_clerk(self, name: str, process: str) -> AsyncStore:
        """Return a new client for a user, whose RPCs pass through the gate of a process."""
        self._processes += 1
        address = Address(f"clerk{self._processes}")
        rng = self.cluster.chance.rng(address)
        transport: Any = (
            self.cluster.network.transport(address)
            if name == "admin"
            else self._users.connections(self.users[name])
        )
        controller = ControllerClient(transport, self.cluster.controllers, rng)
        gated = GatedTransport(transport, self.gates[process])
        clerk = AsyncStore(gated, controller, rng=rng, nodes=lambda: controller.endpoints)
        self._users.closing.push_async_callback(controller.close)
        self._users.closing.push_async_callback(clerk.close)
        return clerk

    def _new_front(self) -> SimFront:
        node = self.cluster.nodes["n1"]
        assert node.assembly is not None
        front = SimFront(node, self._directory, self._table)
        front.clerk = NodeStore(
            GatedTransport(node.transport, self.gates["node"]),
            node.assembly.client,
            rng=self.cluster.chance.rng(f"front/{node.starts}"),
            local=node.assembly.local_reads(),
        )
        if node.hint_queue is not None and front.clerk is not None:
            front.clerk._internals.hints.use_node(HintedHandoffService(node.hint_queue).execute)
        self._typed = TypedAuthenticator(lambda: front.clerk, front.details, front.logins)
        return front

    async def _settle(self) -> None:
        """Wait until no shard is migrating."""
        number = (await self._users.controller.newest()).config.number
        while not self.cluster.is_stable_at(number):  # noqa: ASYNC110 - nothing announces it
            await asyncio.sleep(0.02)

    # Calls

    def frontend(self, call: Call) -> Any:
        if call.op == "hinted_put":
            return self
        if call.op in BACKUP_OPS:
            kv = self._clerk(call.user, call.process)
            return backups.Backups(kv, self.clients, self._backup, self._points, self._restore)
        match call.via:
            case "python" | "python2":
                return python_client.Python(self._clerk(call.user, call.process), self.clients)
            case "view":
                return python_client.View(self._clerk(call.user, call.process))
            case "http":
                return http_api.Http(partial(self._http, call.user), self.clients.pending)
            case "grpc":
                return grpc_api.Grpc(partial(self._grpc, call.user))
        is_watcher = call.op in ("watch", "exec_watched")
        return redis_api.Redis(partial(self._gateways[call.via].ask, call.user, is_watcher))

    async def _http(self, name: str, method: str, target: str, body: bytes, headers: Any) -> Any:
        return await self._front.http.ask(method, target, body, headers | bearer(self.users[name]))

    async def _grpc(self, name: str, method: str, request: Any) -> Any:
        token = bearer(self.users[name])["authorization"].encode()
        caller: Any = SimpleNamespace(authorization=(token,), address="127.0.0.1", names=())
        try:
            service = await self._typed.authorize(method, caller)
            handler = getattr(service, re.sub(r"(?<=.)([A-Z])", r"_\1", method).lower())
            if method in ("DeleteRange", "GetFile"):
                return [reply async for reply in handler(request)]
            return await (
                handler(request) if method == "PutFile" else handler(request, TIMEOUT_SECONDS)
            )
        except RpcError as error:
            raise Error(error.error_type or str(error)) from error

    async def _export_native(self, kv: Any, prefix: str, directory: Path, keep_ttl: bool) -> None:
        await export_directory(kv, encode(prefix), directory, keep_ttl=keep_ttl)

    async def hinted_put(self, key: str, value: str | None, rival: str | None) -> None:
        node, network = self.cluster.nodes["n1"], self.cluster.network
        others = [each.address for each in self.cluster.nodes.values() if each is not node]
        clients = [Address(f"clerk{number + 1}") for number in range(self._processes)]
        clients += self.cluster.client_addresses
        await asyncio.sleep(0.5)  # The node's replica applies the latest write.
        network.isolate(node.address, [*others, *clients])
        await asyncio.sleep(2.5)
        if rival is not None:
            await self.admin.put(encode(key), rival, timeout=TIMEOUT_SECONDS)
        method = "DELETE" if value is None else "PUT"
        request = method, f"/kv/{quote(encode(key))}?consistency=one", (value or "").encode()
        headers = dict.fromkeys(("content-type", "accept"), "application/octet-stream")
        response = await self._http("admin", *request, headers)
        assert response.status == 202, response
        network.heal()
        assert node.hint_queue is not None
        while node.hint_queue.status().keys:  # noqa: ASYNC110 - nothing announces it
            await asyncio.sleep(0.1)

    # Events

    sleep = staticmethod(asyncio.sleep)

    async def sweep(self) -> None:
        await self.resume("sweep")
        await self._sweep()

    async def _sweep(self) -> None:
        await segment_gc.sweep(self._clerk("admin", "sweep"), b"{")

    async def stall(self, job: str, point: StallPoint, key: str) -> None:
        """Start a background job, and return when it is held or has finished."""
        await self.resume(job)
        if job == "expire_keys":  # It has nothing to propose until a key is due.
            self.gates[job].close_after(point.passed, HOLD_SECONDS[job])
            return
        start = {"move_shard": partial(self._move_shard, key), "sweep": self._sweep}
        self._jobs[job] = asyncio.create_task(start.get(job, self.collect_files)())
        await self.gates[job].hold(self._jobs[job], point, HOLD_SECONDS[job])

    async def advance(self, job: str, rpcs: int) -> None:
        """Let a stalled job or call send some more requests."""
        await self.gates[job].advance(rpcs)

    async def resume(self, job: str) -> None:
        """Let a stalled job finish."""
        self.gates[job].open()
        if job in self._jobs:
            await self._jobs.pop(job)

    async def collect_files(self) -> None:
        await asyncio.sleep(5)  # The collectors of the leaders go through all their stages.

    async def compact(self) -> None:
        await asyncio.gather(*[node.flush() for node in self.cluster.nodes.values()])

    async def _place_of(self, key: str) -> tuple[Any, Any]:
        (shard,) = await self.admin.shards_of([encode(key)])
        return shard, (await self._users.controller.newest()).config.shards[shard]

    async def _leader_of(self, key: str) -> SimNode:
        _, gid = await self._place_of(key)
        while (leader := self.cluster.leader(gid)) is None:  # noqa: ASYNC110
            await asyncio.sleep(0.05)
        return leader

    async def move_shard(self, key: str) -> None:
        await self.resume("move_shard")
        await self._move_shard(key)

    async def _move_shard(self, key: str) -> None:
        shard, gid = await self._place_of(key)
        await self._users.controller.move(shard, next(g for g in self.cluster.gids if g != gid))
        await self._settle()

    async def failover(self, key: str, how: str) -> None:
        await self._restart([await self._leader_of(key)], how)

    async def restart_cluster(self, how: str) -> None:
        await self._restart(list(self.cluster.nodes.values()), how)
        await self.admin.count(timeout=TIMEOUT_SECONDS)  # Every group has a leader again.

    async def _restart(self, nodes: list[SimNode], how: str) -> None:
        has_front = self.cluster.nodes["n1"] in nodes
        for node in nodes:
            getattr(node, how)()
        if has_front:
            await self._front.close()
        await asyncio.sleep(1.5)
        for node in nodes:
            await node.start()
        if has_front:
            self._front = self._new_front()
        await asyncio.sleep(0.5)
        await self._settle()

    async def install_snapshot(self, key: str) -> None:
        """Make a follower fall behind the log, catch up from a snapshot, and become the leader."""
        (_, gid), leader = await self._place_of(key), await self._leader_of(key)
        follower = self.cluster.nodes["n3" if leader.name == "n2" else "n2"]
        follower.kill()
        await asyncio.sleep(1.5)
        for _ in range(45):
            await self.admin.delete(encode("{" + key + "}" if "{" not in key else key + "/absent"))
        await asyncio.gather(
            *[node.flush() for node in self.cluster.nodes.values() if node.running]
        )
        await follower.start()
        target = next(each.id for each in self.cluster.voters(gid) if each.node == follower.name)
        while (leader := await self._leader_of(key)) is not follower:
            await asyncio.sleep(0.5)
            next(
                r for n, r in self.cluster.replicas() if n is leader and r.record.gid == gid
            ).transfer_leadership(target)
            await asyncio.sleep(0.2)
        await self._settle()

    async def lose_messages(self) -> None:
        faults = HEALTHY.with_(loss=0.2, duplication=0.2, reordering=0.2)
        self.cluster.network.set_faults(faults)
        await asyncio.sleep(0.15)
        self.cluster.network.set_faults(HEALTHY)

    async def jump_clock(self, where: str, seconds: float) -> None:
        """Set the clock of a gateway, or that of a key's leader."""
        if where in self._gateways:
            self._gateways[where].clock_offset += seconds
        else:
            (await self._leader_of(where)).jump_clock(seconds)

    async def pause_gateway(self, via: str, seconds: float) -> None:
        self._loop.pause(via)
        await asyncio.sleep(seconds)
        self._loop.resume(via)

    async def restart_gateway(self, via: str) -> None:
        await self._gateways[via].close()
        self._gateways[via] = await _Gateway.started(self, via)

    async def backup_and_restore(self) -> None:
        """Back the cluster up, and continue on a new one that is restored from the backup."""
        await self.close()
        restored = self._new_cluster()
        await restore_backup(self.cluster, restored, self._write_after_backup)
        await self._connect(restored)

    async def _restore(self, point: backups.Extracted) -> None:
        """Continue on a new cluster that is restored from a point of the current one."""
        await self.close()
        await self._write_after_backup()
        restored = self._new_cluster()
        await restore_cut(self.cluster, restored, point.cut, point.chunks())
        await self._connect(restored)

    async def _write_after_backup(self) -> None:
        """Use up versions. The restore loses these writes, but must not reuse their versions."""
        kv = self.new_clerk("admin", "python")
        for key in [encode(key + self._plan.key_suffix) for key in KEYS] * 2:
            await kv.put(key, "lost", if_version=(await kv._internals.read_row(key)).version)
        await self._users.closing.aclose()


class _Gateway:
    """A gateway in a process of its own, which the loop can pause. It is also its `Store`."""

    def __init__(self, deployment: SimulatedDeployment, name: str) -> None:
        self._deployment, self._name, self._context = deployment, name, process_context(name)
        self._loop = asyncio.get_running_loop()
        self.clock_offset = 1_700_000_000.0
        rng = deployment.cluster.chance.rng(f"{name}/{self._loop.time()}")
        self._gateway = Gateway(self, lambda: self.clock_offset + self._loop.time(), rng)
        self._gateway.timer = self._loop.time
        self._idle: dict[tuple[str, bool], list[redis_cluster.Client]] = {}

    @classmethod
    async def started(cls, deployment: SimulatedDeployment, name: str) -> "_Gateway":
        gateway = cls(deployment, name)
        await gateway._inside(gateway._gateway.accounts.check_cluster())
        return gateway

    def _inside(self, work: Any) -> "asyncio.Task[Any]":
        return self._loop.create_task(work, context=self._context)

    async def ask(self, name: str, is_watcher: bool, *commands: list[str]) -> Any:
        return await self._inside(self._ask(name, is_watcher, commands))

    async def _ask(self, name: str, is_watcher: bool, commands: Any) -> Any:
        idle = self._idle.setdefault((name, is_watcher), [])
        if not idle:
            client = redis_cluster.Client(self._gateway)
            assert await client.ask(["AUTH", secret(name).token]) == "OK"
        else:
            client = idle.pop()
        try:
            reply = await client.ask(*commands)
        except ConnectionError:  # This is how the gateway reports some unknown outcomes.
            return Error("OUTCOMEUNKNOWN")
        idle.append(client)
        return _with_errors(reply)

    async def close(self) -> None:
        for connection in list(self._gateway.connections.values()):
            connection.abort()
        await asyncio.sleep(0)
        await self._gateway.accounts.close()

    @asynccontextmanager
    async def open_session(
        self, credential: Credential
    ) -> AsyncIterator[tuple[StoreSession, Identity]]:
        if (one := self._deployment.users.get(credential.name)) is None:
            raise Unauthenticated

        async def who(is_used: bool) -> Identity:
            return Identity(one.name, one.is_operator, one.reads, one.writes)

        async with AsyncExitStack() as stack:
            clerk = self._deployment.new_clerk(one.name, self._name)
            stack.push_async_callback(clerk.close)
            yield StoreSession(clerk, who), await who(False)

    async def salt(self) -> bytes:
        return b""


def _with_errors(reply: Any) -> Any:
    if isinstance(reply, list):
        return [_with_errors(each) for each in reply]
    return Error(str(reply)) if isinstance(reply, redis_cluster.Error) else reply

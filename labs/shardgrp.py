"""Shard groups of the 2025 lab: FreezeShard, InstallShard and DeleteShard on the production store.

In the lab, the controller drives the migrations that production groups perform by themselves.
Nothing else differs. A group is the production state machine, and the lab's three RPCs map to its
commands (`statemachine`):

========================  =========================================================================
RPC for configuration n   Commands
========================  =========================================================================
FreezeShard(s, n)         `Configure(n)`, then `Freeze`. Shard s is LEAVING from that entry on. The
                          reply holds its data, as the chunks that `pull` returns.
InstallShard(s, n, copy)  `Configure(n)`, which makes s ARRIVING, then each `Chunk`, then `Install`
DeleteShard(s, n)         `Drop(s, n)`
========================  =========================================================================

Fencing therefore works as in production. A step with a lower configuration number than the shard's
changes nothing, and a deposed controller receives OLD. A repeated freeze returns the same data for
as long as the group keeps it (S3), and a repeated install or delete succeeds. Other shards that
leave the group in configuration n are served until their own freeze.

A group applies configurations one at a time, so a group that earlier ones did not involve must
catch up. It replies BEHIND, and the controller sends the assignment from just before n under each
missing number. For that group, this is equivalent to the real configurations. A configuration is
published only after its moves finish, so every group involved has already applied it, and none of
this group's shards is still migrating. This also holds for a new group that reuses a gid, because
it owns and stores nothing before n.

Unlike in production, the group does not query the new owner before it drops a shard. The new owner
has already confirmed the install to the controller, which gives the same guarantee (S8).
"""

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from enum import IntEnum
from random import Random
from typing import Final, NamedTuple, NoReturn

import msgpack

from labrpc.errors import RpcError
from labrpc.sim.disk import SimDrive
from labrpc.sim.labnet import LabEnd, LabServer
from labrpc.transport import Address
from labs.server.compaction import NEVER, CompactingMachine, Measured, compaction
from labs.server.node import LabNode, Watcher
from labs.server.transport import LabTransport
from labs.shardcfg import FIRST_NUMBER, GID1, NSHARDS, key2shard
from labs.shardctrler import uuid_of
from raft.core.config import RaftConfig
from raft.errors import RaftError
from raft.types import GroupId, NodeId
from shardctrler.codec import decode_config, encode_config
from shardctrler.types import (
    ConfigNumber,
    GroupInfo,
    GroupMember,
    ShardConfig,
    ShardId,
    View,
)
from shardkv.common.types import Answer, Code, TransferId
from shardkv.group.server.config_feed import ConfigFeed
from shardkv.group.server.group import GroupServer
from shardkv.group.server.group_machine import GroupStateMachine
from shardkv.group.server.service import StoreService
from shardkv.group.statemachine.phases import SETTLED_PHASES, Phase
from shardkv.group.statemachine.store_machine import StoreMachine
from shardkv.protocol.command_codec import decode, encode
from shardkv.protocol.commands import Chunk, Configure, Drop, Freeze, Install, cursor_counter
from shardkv.protocol.migration import PullRequest

FREEZE: Final = "ShardGrp.FreezeShard"
INSTALL: Final = "ShardGrp.InstallShard"
DELETE: Final = "ShardGrp.DeleteShard"

GROUP_CONFIG: Final = RaftConfig(
    heartbeat_seconds=0.1, election_seconds_min=0.4, election_seconds_max=0.7
)
"""Raft settings that let a restarted group serve within the required 2 s."""
CALL_SECONDS: Final = 1.0
PAUSE_SECONDS: Final = 0.05
"""The backoff after every server has been tried without success."""

NewMachine = Callable[[GroupId, int], StoreMachine]


class Status(IntEnum):
    """The status of a reply to one of the three RPCs."""

    OK = 0  # applied, now or earlier
    GONE = 1  # FreezeShard: already deleted under this configuration, so another group has it
    OLD = 2  # superseded by a later configuration, so the caller was deposed
    BEHIND = 3  # the group first needs the configurations after `number`
    ELSEWHERE = 4  # not the leader, or the outcome is unknown, so retry


class Request(NamedTuple):
    """A request for one of the three RPCs.

    `configs` holds consecutive configurations and ends with the one that the request belongs to.
    """

    shard: ShardId
    configs: tuple[bytes, ...]
    chunks: tuple[bytes, ...] = ()


class Reply(NamedTuple):
    status: Status
    number: int = 0  # the group's current configuration number
    chunks: tuple[bytes, ...] = ()


def first_config(names: Sequence[str]) -> ShardConfig:
    """Return the lab's first configuration, which its only group derives by itself."""
    members = tuple(GroupMember(NodeId(name), name) for name in names)
    groups = {GID1: GroupInfo(uuid_of(GID1), members)}
    return ShardConfig(ConfigNumber(FIRST_NUMBER), (GID1,) * NSHARDS, groups)


class ShardGrp(Measured):
    """One server of a shard group. Create it with `start`."""

    def __init__(self, node: LabNode, transport: LabTransport, group: GroupServer) -> None:
        self.node, self.group = node, group
        self._transport = transport
        transport.serve(FREEZE, self._served(self._freeze))
        transport.serve(INSTALL, self._served(self._install))
        transport.serve(DELETE, self._served(self._delete))

    @classmethod
    async def start(
        cls,
        ends: Mapping[Address, LabEnd],
        names: Sequence[Address],
        me: int,
        gid: GroupId,
        drive: SimDrive,
        rng: Random,
        *,
        maxraftstate: int = NEVER,
        watcher: Watcher | None = None,
        new_machine: NewMachine = StoreMachine,
    ) -> "ShardGrp":
        """Start server `me`, an index into `names`, from the contents of its drive.

        A new group owns no shards, except that group 1 owns all of them: its first leader proposes
        the first configuration.

        Args:
            ends: The endpoints for the group's servers, by name.
            names: The names of the group's servers, in order.
            maxraftstate: The log size in bytes that triggers compaction, or `NEVER` (-1) to disable
                it.
        """
        node = await LabNode.open(
            [ends[name] for name in names],
            me,
            drive,
            rng,
            config=GROUP_CONFIG,
            names=names,
            gid=gid,
            uuid=uuid_of(gid),
            compaction=compaction(maxraftstate),
            watcher=watcher,
        )
        transport = LabTransport(ends)
        machine = new_machine(gid, NSHARDS)
        rsm = GroupStateMachine(machine)
        rsm.attach(replica := await node.start(CompactingMachine(rsm, node, maxraftstate)))
        group = GroupServer(replica, rsm, machine, _PushedConfigFeed(rng), key2shard)
        StoreService(transport).groups[gid] = group
        if gid == GID1:
            rsm.listen(lambda: _begin(group, first_config(names)))
        return cls(node, transport, group)

    @property
    def server(self) -> LabServer:
        """The RPC server for peers, clerks and controllers."""
        return LabServer({**self.node.handlers, **self._transport.handlers})

    def leads(self) -> bool:
        """Return whether this server believes it is the leader of its group."""
        return self.group.rsm.is_leader and not self.node.dead

    def kill(self) -> None:
        """Stop sending, storing and responding."""
        self.node.kill()

    # The three RPCs

    def _served(
        self, handler: Callable[[Request, ConfigNumber], Awaitable[Reply]]
    ) -> Callable[[bytes], Awaitable[bytes]]:
        async def serve(body: bytes) -> bytes:
            request = _decode_request(body)
            try:
                number = decode_config(request.configs[-1]).number
                reply = await self._take(request.configs, number)
                if reply is None:
                    reply = await handler(request, number)
            except RaftError:  # not the leader, or a command's outcome is unknown
                reply = Reply(Status.ELSEWHERE)
            return _encode_reply(reply)

        return serve

    async def _take(self, configs: Sequence[bytes], number: ConfigNumber) -> Reply | None:
        """Advance the group to configuration `number`. Return None, or the reply for a failure."""
        if not self.group.rsm.is_leader:
            return Reply(Status.ELSEWHERE)
        machine = self.group.machine
        first = number - len(configs) + 1
        if machine.config_number + 1 < first:
            return Reply(Status.BEHIND, machine.config_number)
        for config in configs[max(0, machine.config_number + 1 - first) :]:
            await self._submit(encode(Configure(config)))
        if machine.config_number == number:
            return None
        return Reply(
            Status.OLD if machine.config_number > number else Status.ELSEWHERE,
            machine.config_number,
        )

    async def _freeze(self, request: Request, number: ConfigNumber) -> Reply:
        """Freeze the shard and return its data, which is then identical on every replica."""
        machine, shard = self.group.machine, request.shard
        record = machine.record(shard)
        if record.phase is Phase.MOVING and record.number == number:
            await self._submit(encode(Freeze(shard, number, record.transfer_id)))
        chunks: list[bytes] = []
        cursor = b""
        while True:
            asked = PullRequest(machine.gid, shard, number, cursor=cursor)
            pulled = machine.pull(self.group.replica.store.reader, asked)
            if isinstance(pulled, Answer):
                return self._why_not(shard, number, pulled)
            if pulled.end is None:
                return Reply(Status.ELSEWHERE)
            if pulled.chunk is None:
                return Reply(Status.OK, number, tuple(chunks))
            chunks.append(encode(pulled.chunk))
            cursor = pulled.chunk.next_cursor

    def _why_not(self, shard: ShardId, number: ConfigNumber, refusal: Answer) -> Reply:
        record = self.group.machine.record(shard)
        if record.number == number and record.phase in SETTLED_PHASES:
            # The shard either migrated and was deleted, or stays here (served or parked) and has no
            # data to transfer.
            absent = record.phase is Phase.ABSENT
            return Reply(Status.GONE if absent else Status.OK, number)
        return Reply(
            Status.OLD if refusal.code is Code.STALE_CONFIG else Status.ELSEWHERE, record.number
        )

    async def _install(self, request: Request, number: ConfigNumber) -> Reply:
        shard, transfer_id, end = request.shard, TransferId(0), 0
        commands: list[bytes] = []
        for data in request.chunks:
            chunk = decode(data)
            assert isinstance(chunk, Chunk) and (chunk.shard, chunk.number) == (shard, number)
            transfer_id, end = chunk.transfer_id, cursor_counter(chunk.next_cursor) or 0
            commands.append(data)
        commands.append(encode(Install(shard, number, transfer_id, end)))
        answers = [await self._submit(command) for command in commands]
        if self.group.machine.has_taken_over(shard, number):
            return Reply(Status.OK, number)
        return _said(answers[-1], number)

    async def _delete(self, request: Request, number: ConfigNumber) -> Reply:
        return _said(await self._submit(encode(Drop(request.shard, number))), number)

    async def _submit(self, command: bytes) -> Answer:
        answer = await self.group.rsm.submit(command)
        assert isinstance(answer, Answer), answer
        return answer


def _begin(group: GroupServer, config: ShardConfig) -> None:
    """Propose the first configuration if the group has none. Duplicates have no effect."""
    if group.rsm.is_leader and group.machine.config_number == 0:
        proposed = group.rsm.submit(encode(Configure(encode_config(config))))
        # If leadership is lost first, the next leader proposes it again.
        proposed.add_done_callback(lambda done: done.cancelled() or done.exception())


def _said(answer: Answer, number: ConfigNumber) -> Reply:
    status = {Code.OK: Status.OK, Code.STALE_CONFIG: Status.OLD}.get(answer.code, Status.ELSEWHERE)
    return Reply(status, number)


class _PushedConfigFeed(ConfigFeed):
    """A feed for a group that has configurations pushed to it and never polls for them."""

    def __init__(self, rng: Random) -> None:
        super().__init__(_NullController(), rng)

    def refresh(self) -> None:
        """Do nothing, because the controller pushes configurations."""


class _NullController:
    async def newest(self) -> View:
        _never_asked()

    async def config(self, number: ConfigNumber) -> ShardConfig:
        _never_asked()

    async def watch(self, seen: View, *, seconds: float) -> View:
        _never_asked()


def _never_asked() -> NoReturn:
    raise AssertionError("a shard group never requests configurations")


class Deposed(Exception):
    """A later configuration has superseded this one, so another controller has taken over."""


class Change(NamedTuple):
    """A posted configuration and the current configuration that it follows."""

    before: ShardConfig
    config: ShardConfig

    def caught_up(self, number: int) -> ShardConfig:
        """Return the stand-in for an earlier configuration `number` that a group has missed."""
        before, config = self
        return ShardConfig(
            ConfigNumber(number), before.shards, before.groups, config.previous, before.departed
        )


class GroupClerk:
    """A controller's client for one group, which retries until the group replies.

    Args:
        ends: The endpoint for any server, by name.
        names: The names of the group's servers.
    """

    def __init__(self, ends: Mapping[Address, LabEnd], names: Sequence[str]) -> None:
        self._transport = LabTransport(ends)
        self._servers = [Address(name) for name in names]
        self._turn = 0  # index of the server to try next

    async def freeze(self, shard: ShardId, change: Change) -> tuple[bytes, ...] | None:
        """Freeze a shard and return its data, or None if it has already migrated and been deleted.

        Raises:
            Deposed: A later configuration has superseded `change`.
        """
        reply = await self._ask(FREEZE, shard, change)
        return None if reply.status is Status.GONE else reply.chunks

    async def install(self, shard: ShardId, change: Change, copy: tuple[bytes, ...]) -> None:
        """Install a shard. Raise `Deposed` if a later configuration has superseded `change`."""
        await self._ask(INSTALL, shard, change, copy)

    async def delete(self, shard: ShardId, change: Change) -> None:
        """Delete a shard. Raise `Deposed` if a later configuration has superseded `change`."""
        await self._ask(DELETE, shard, change)

    async def _ask(
        self, method: str, shard: ShardId, change: Change, chunks: tuple[bytes, ...] = ()
    ) -> Reply:
        number, newest = change.config.number, encode_config(change.config)
        request = Request(shard, (newest,), chunks)
        fruitless = 0
        while True:
            reply = await self._attempt(method, request)
            match reply.status:
                case Status.OK | Status.GONE:
                    return reply
                case Status.OLD:
                    raise Deposed(
                        f"configuration {number} is superseded: the group is at {reply.number}"
                    )
                case Status.BEHIND:
                    missed = [change.caught_up(n) for n in range(reply.number + 1, number)]
                    request = request._replace(configs=(*map(encode_config, missed), newest))
                case Status.ELSEWHERE:
                    self._turn = (self._turn + 1) % len(self._servers)
                    fruitless += 1
                    if fruitless % len(self._servers) == 0:
                        await asyncio.sleep(PAUSE_SECONDS)

    async def _attempt(self, method: str, request: Request) -> Reply:
        to = self._servers[self._turn]
        body: bytes = msgpack.packb(request)
        try:
            answer = await self._transport.call(to, method, body, timeout=CALL_SECONDS)
        except RpcError:
            return Reply(Status.ELSEWHERE)
        return _decode_reply(answer)


def _decode_request(body: bytes) -> Request:
    shard, configs, chunks = msgpack.unpackb(body)
    return Request(ShardId(shard), tuple(configs), tuple(chunks))


def _encode_reply(reply: Reply) -> bytes:
    packed: bytes = msgpack.packb(reply)
    return packed


def _decode_reply(body: bytes) -> Reply:
    status, number, chunks = msgpack.unpackb(body)
    return Reply(Status(status), number, tuple(chunks))

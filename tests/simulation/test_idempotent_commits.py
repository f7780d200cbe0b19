"""Tests commands of format 9 in a simulated cluster, whose checkers observe every command."""

from itertools import count

import pytest

from shardkv.client.indexes.guards import guard_of
from shardkv.common.limits import VALUE_BYTES_MAX
from shardkv.common.types import DONE, Answer, Code
from shardkv.protocol import commands as c
from shardkv.protocol import kv
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import BatchWrite, Check, CheckKind, Op, Participant
from shardkv.protocol.index_terms import parse
from tests.support.limited_users import AuthorizedCluster, key_in, shard_of, with_users
from tests.support.users import OPS

pytestmark = pytest.mark.long
NAME = c.IdempotencyKey(b"n" * 16)
HOME = 0


class Sender:
    """Sends requests by two-phase commit, with a guard of a unique index in the other group."""

    def __init__(self, world: AuthorizedCluster) -> None:
        self._world, self._seqs = world, count(1)

    async def start(self) -> None:
        world = self._world
        await world.ops.view("user/", "json").create_index("email", unique=True)
        gid, leader = world.leader_of(HOME)
        machine = world.cluster.nodes[leader].assembly.groups[gid].server.machine
        ((self._head, index),) = machine.shards[HOME].indexes.by_head.items()
        for number in count():
            self.record = b'{"email": %d}' % number
            self._guard = BatchWrite(Op.PUT, *guard_of(index, index.terms(parse(self.record))))
            self._other = shard_of(self._guard.key)
            if not machine.serves(self._other):
                break
        self.sessions = {
            shard: (await self.send(c.OpenSession(shard))).details[0]
            for shard in (HOME, self._other)
        }

    async def send(self, command) -> Answer:
        gid, leader = self._world.leader_of(command.shard)
        method = kv.KV if isinstance(command, c.Mutation) else kv.KV_TXN
        frame = kv.encode_frame(gid, 0, [encode(command)])
        reply = await self._world.connections(OPS).call(leader, method, frame, timeout=5)
        return kv.decode_reply(reply).results[0]

    async def plain(self, write: BatchWrite) -> Answer:
        numbers = HOME, self.sessions[HOME], next(self._seqs), 1
        return await self.send(c.Mutation(write.op, *numbers, *write[1:4], NAME))

    async def guarded(self, write: BatchWrite, *checks: Check) -> Answer:
        seq, other = next(self._seqs), self._other
        id_ = c.TransactionId(HOME, self.sessions[HOME], seq)
        numbers = other, self.sessions[other], seq, 1
        prepare = c.Prepare(*numbers, id_, 1, (), (self._guard,), ticket=seq)
        assert (await self.send(prepare)).code is Code.OK
        parts = (Participant(HOME, checks, (write,)),)
        answer = await self.send(c.Commit(*id_, 1, parts, (other,), NAME, seq, (self._head,)))
        assert await self.send(c.Finish(other, id_, answer.code is Code.OK)) == DONE
        return answer


def test_retries_in_both_forms_give_a_record_its_unique_value_once() -> None:
    failing = Check(CheckKind.VERSION, key_in(HOME, b"claim/"), 7)

    async def scenario(world: AuthorizedCluster) -> None:
        sender = Sender(world)
        await sender.start()
        write = BatchWrite(Op.PUT, key_in(HOME, b"user/"), sender.record)
        assert (await sender.plain(write)).needs_unique_check
        assert (await sender.guarded(write, failing)).code is Code.CHECK_FAILED
        done = await sender.guarded(write)
        assert done == Answer(Code.OK, ((await world.ops.get_row(write.key)).version,))
        await world.ops.delete(write.key)

        assert await sender.guarded(write, failing) == await sender.plain(write) == done
        different = write._replace(value=b"{}")
        assert (await sender.guarded(different)).code is Code.IDEMPOTENCY_KEY_REUSED
        assert await world.ops.get(write.key) is None
        world.cluster.observer.finish()

    with_users(scenario)


def test_the_largest_value_with_a_ttl_is_replicated_once() -> None:
    write = BatchWrite(Op.PUT, key_in(HOME, b"large/"), bytes(VALUE_BYTES_MAX), ttl_ms=60_000)

    async def scenario(world: AuthorizedCluster) -> None:
        sender = Sender(world)
        await sender.start()
        done = await sender.guarded(write)
        assert await sender.guarded(write) == done
        assert await world.ops.get_row(write.key) == (write.value, done.details[0])
        assert 0 < await world.ops.remaining(write.key) <= 60
        world.cluster.observer.finish()

    with_users(scenario)

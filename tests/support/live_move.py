"""A shard move between two pure state machines that can be interrupted after any step.

The steps are those of a real transfer: `plan.due_steps` chooses each pull, the source reads the
chunk, both messages pass through their codecs, and `plan.due_install` decides when it is complete.
Every client command is also applied to a reference group, whose shards never move.
"""

from collections.abc import Iterator

from shardctrler.types import ConfigNumber
from shardkv.common.limits import CHUNK_BYTES_MAX
from shardkv.common.types import DONE, Code
from shardkv.group.migration.plan import due_install, due_steps, matches_pull
from shardkv.group.statemachine.chunks import PullResult
from shardkv.group.statemachine.phases import Phase
from shardkv.protocol import migration
from shardkv.protocol.command_codec import decode
from shardkv.protocol.commands import (
    Drop,
    Freeze,
    RaiseFeatureLevel,
    WithShardTimes,
    cursor_counter,
)
from shardkv.protocol.kv import encode_message
from tests.support.memory_rows import MemoryRows
from tests.support.stores import A, B, Group, configures

SHARDS = 3
NUMBER = ConfigNumber(2)
"""The configuration that moves the shards."""
NOT_SERVED = (Code.WRONG_GROUP, Code.NOT_READY, Code.SHARD_NOT_LOCAL)
CATCH_UP_ROUNDS = 2
STEPS_MAX = 1000


class ReplicaPair:
    """A group's leader, and a follower that applies the log only when it is told to."""

    def __init__(self, gid):
        self.leader, self.follower = Group(gid, SHARDS), Group(gid, SHARDS)
        self.log = []

    def entry(self, *commands):
        self.log.append(commands)
        return self.leader.entry(*commands)

    def replicate(self):
        for commands in self.log[self.follower.index :]:
            self.follower.entry(*commands)

    def restart(self):
        self.leader.restart()

    def change_leader(self):
        self.replicate()
        self.leader, self.follower = self.follower, self.leader

    def install_snapshot(self):
        """Replace the follower's rows under its running state machine, and make it the leader."""
        follower = self.follower
        follower.rows, follower.index = MemoryRows(self.leader.rows.map), self.leader.index
        follower.machine.reload(follower.rows)
        self.change_leader()

    def collect_garbage(self):
        while deletes := self.leader.machine.find_garbage(self.leader.rows, 100):
            self.leader.rows.write(deletes)


class LiveMove:
    """The move of the shards in `moving` from group A to group B.

    Args:
        level: The source's feature level. The destination raises its own when a chunk needs it.
        chunk_bytes: The size of the chunks that the destination requests.
    """

    def __init__(self, moving, level, chunk_bytes=CHUNK_BYTES_MAX):
        self.moving, self.chunk_bytes = moving, chunk_bytes
        self.source, self.destination = ReplicaPair(A), ReplicaPair(B)
        self.reference = Group(A, SHARDS)
        self.pulls_from_follower = False
        self.staged = []
        """The chunks that the destination has accepted."""
        self._rejected, self._level = [], level
        owners = [B if shard in moving else A for shard in range(SHARDS)]
        first, self.configure, self.next_configure = configures([A] * SHARDS, owners, [A] * SHARDS)
        for group in (self.source, self.reference):
            assert group.entry(first) == [DONE]
            raise_level(group, level)
        assert self.destination.entry(first) == [DONE]

    def transfer_id(self, shard):
        return self.source.leader.machine.record(shard).transfer_id

    def owner(self, shard):
        is_installed = self.destination.leader.machine.serves(shard)
        return self.destination if is_installed else self.source

    def send(self, *commands, before=(), after=()):
        """Apply client commands in one log entry of their shard's owner, and check the results.

        A command that finds its shard frozen is resent after the move, as a client would do.

        Args:
            before, after: Migration commands that share the entry.
        """
        inner = (
            decode(commands[0].command) if isinstance(commands[0], WithShardTimes) else commands[0]
        )
        answers = self.owner(inner.shard).entry(*before, *commands, *after)[len(before) :]
        for command, answer in zip(commands, answers, strict=False):
            assert answer.code is not Code.BAD_COMMAND, "the test's command is malformed"
            if answer.code in NOT_SERVED:
                self._rejected.append(command)
            else:
                assert answer == self.reference.apply(command), "C5: the result differs"

    def start(self):
        for group in (self.source, self.destination):
            assert group.entry(self.configure) == [DONE]

    def steps(self) -> Iterator[str]:
        """Run the move, and yield the name of the position before each step and after the last."""
        yield "before the configuration"
        self.start()
        rounds = dict.fromkeys(self.moving, 0)
        for _ in range(STEPS_MAX):
            machine = self.destination.leader.machine
            if not machine.migrating:
                break
            for shard, record in machine.migrating:
                if self.source.leader.machine.record(shard).phase is Phase.LEAVING:
                    yield "frozen"
                elif cursor_counter(record.cursor) is None:
                    yield "copying rows"
                elif rounds[shard] < CATCH_UP_ROUNDS:
                    rounds[shard] += 1
                    yield "catching up"
                else:
                    yield "before the freeze"
                    assert self.source.entry(Freeze(shard, NUMBER, self.transfer_id(shard))) == [
                        DONE
                    ]
                    continue
                self._pull(shard)
        else:
            raise AssertionError("L4: the transfer does not finish")
        level = self.reference.machine.level
        if self._level > 2:  # older levels add no rows that a group would ignore
            assert self.destination.leader.machine.level >= self._level, "the level did not move"
        raise_level(self.destination, level)
        yield "installed"
        for shard in self.moving:
            assert self.source.entry(Drop(shard, NUMBER)) == [DONE]
        self.source.collect_garbage()
        self.destination.collect_garbage()
        rejected, self._rejected = self._rejected, []
        for command in rejected:
            self.send(command)

    def _pull(self, shard):
        machine = self.destination.leader.machine
        steps = due_steps(machine.config_number, machine.migrating, machine.change_count)
        pull = next((step for step in steps if step.shard == shard), None)
        if pull is None:
            return
        request = migration.PullRequest(
            pull.source, shard, pull.number, pull.transfer_id, pull.cursor, self.chunk_bytes
        )
        reply = self._serve(migration.decode_pull(encode_message(request)))
        commands = []
        if reply.chunk is not None:
            assert matches_pull(pull, reply.chunk)
            if machine.level < reply.chunk.level:
                self.destination.entry(RaiseFeatureLevel(reply.chunk.level))
            commands.append(reply.data)
            self.staged.append(reply.data)
        if (install := due_install(pull, reply.chunk, reply.end)) is not None:
            commands.append(install)
        assert self.destination.entry(*commands) == [DONE] * len(commands)

    def _serve(self, request):
        """Return the reply of the first source replica that has something to send."""
        replicas = [self.source.follower] * self.pulls_from_follower + [self.source.leader]
        for replica in replicas:
            pulled = replica.machine.pull(replica.rows, request)
            if isinstance(pulled, PullResult) and pulled.chunk is not None:
                break
        chunk, end, left = pulled
        reply = migration.PullReply(chunk, end=end, changes_left=left)
        return migration.decode_pull_reply(migration.encode_pull_reply(reply))

    def check(self):
        """Check that each shard's owner has the reference's rows and derived state."""
        for shard in range(SHARDS):
            owner = self.owner(shard).leader
            assert owner.gid == (B if shard in self.moving else A)
            assert owner.copy(shard) == self.reference.copy(shard), "S3: the rows differ"
            assert derived_state(owner, shard) == derived_state(self.reference, shard), "S4"


def raise_level(group, level):
    if level > 1:
        assert group.entry(RaiseFeatureLevel(level)) == [DONE]


def derived_state(group, shard):
    """Return what a state machine keeps in memory about a shard that it serves."""
    held = group.machine.shards[shard]
    ttls, txns = held.ttls, held.txns
    return {
        "versions": (held.highest, held.highest_deleted, held.epoch_start),
        "fast paths": (held.can_fast_read, held.can_fast_write),
        "sessions": held.sessions.count(group.rows),
        "clock": (ttls.has_clock, ttls.time, ttls.wall),
        "expirer was told": not ttls.has_clock
        or shard in group.machine.clocks_set | group.machine.clocks_loaded,
        "tracked prefixes": held.history._horizons,
        "transactions": (txns.parts, txns.pieces, txns.with_ttl, txns.commit_records),
        "indexes": {head: index.state for head, index in held.indexes.by_head.items()},
        "locks": (txns.write_locks, txns._read_locks, sorted(txns.range_locks)),
    }

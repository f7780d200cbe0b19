"""Groups whose shard 0 is in each state of ownership, and has a row of every kind."""

from shardkv.common.types import Code
from shardkv.protocol import commands as c
from shardkv.protocol.command_codec import NEWEST_FORMAT, encode
from tests.support.recovered_machines import NEW
from tests.support.stores import S0, S3, A, B, Group, History, configure, put

PREPARED = c.TransactionId(S3, 1, 1)
"""A transaction that holds the write lock of the key `locked`."""
COMMITTED = c.TransactionId(S0, 1, 3)
"""A transaction whose commit record is in shard 0."""
NEXT_SEQ = 5
"""The first unused sequence number of session 1."""

SERVED = ("serving", "moving", "installed", "returned")
NOT_SERVED = ("arriving", "frozen", "dropped", "parked", "before its epoch")
RECOVERED = "recovered"
"""The group applies writes, but admits no clients, because the configuration has its old UUID."""


def apply_all(group, *commands):
    """Apply each command in an entry of its own. All of them must succeed."""
    for command in commands:
        answer = group.apply(command)
        assert answer.code is Code.OK, (command, answer)


def new_group(config, gid=A, level=NEWEST_FORMAT, **limits):
    """Return a group that has applied its first configuration, at a feature level."""
    group = Group(gid, **limits)
    apply_all(group, configure(config))
    if level > 1:
        apply_all(group, c.RaiseFeatureLevel(level))
    return group


def sole_owner(level=NEWEST_FORMAT, **limits):
    """Return group A, which has opened session 1 in each of the four shards, and its history."""
    history = History()
    group = new_group(history.then(A, A, A, A), A, level, **limits)
    apply_all(group, *map(c.OpenSession, range(4)))
    return group, history


def puts(*keys, ttl_ms=None):
    return tuple(c.BatchWrite(c.Op.PUT, key, b"v", None, ttl_ms) for key in keys)


def timed(command):
    return c.WithShardTimes(((command.shard, 1000),), 0, encode(command))


def freeze(group, shard=S0):
    record = group.machine.record(shard)
    apply_all(group, c.Freeze(shard, record.number, record.transfer_id))


def group_with_shard(state):
    """Return a group whose shard 0 is in that state. Its key `k` has version 1 and a TTL."""
    source, history = sole_owner()
    apply_all(
        source,
        c.OpenSessionFor(S0, "web"),
        timed(c.Commit(S0, 1, 1, 1, (c.Participant(S0, (), puts(b"k", ttl_ms=5000)),))),
        c.Prepare(S0, 1, 2, 1, PREPARED, 1, (), puts(b"locked")),
        c.Commit(*COMMITTED, 1, (c.Participant(S0, (), puts(b"c")),), (S3,)),
        put(1, 4, b"i", b"v")._replace(idempotency_key=c.IdempotencyKey.named(b"i")),
        c.TrackKeys(S0, (b"h/",)),
    )
    match state:
        case "serving":
            return source
        case "recovered":
            source.machine.set_uuid(NEW)
            return source
        case "parked" | "returned":
            apply_all(source, configure(history.then(0, A, A, A)))
            if state == "returned":
                apply_all(source, configure(history.then(A, A, A, A)))
            return source
    return _move_until(state, source, history)


def _move_until(state, source, history):
    destination = new_group(history.configs[1], B)
    move = configure(history.then(B, A, A, A))
    apply_all(source, move)
    if state == "moving":
        return source
    freeze(source)
    if state == "frozen":
        return source
    if state == "before its epoch":
        apply_all(source, c.RecoverMigration(S0, 2, 3, arriving=False))
    chunk = source.pull(S0, 2)
    apply_all(destination, move, chunk)
    if state == "arriving":
        return destination
    apply_all(destination, c.Install(S0, 2, chunk.transfer_id, 0))
    apply_all(source, c.Drop(S0, 2))
    return {"dropped": source, "installed": destination, "before its epoch": destination}[state]

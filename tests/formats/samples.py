"""Sample values of every stored or transmitted type, for `test_formats.py`.

`python -m tests.formats.make` appends new samples to `bytes-1.txt`. Entries in that file are never
removed.
"""

from collections.abc import Callable
from dataclasses import replace
from random import Random
from typing import Any, get_args

import msgpack

from raft.core.messages import (
    AnyMessage,
    AppendEntries,
    AppendReply,
    Heartbeat,
    HeartbeatReply,
    InstallSnapshot,
    LeaseGrant,
    LeaseRelease,
    LeaseRequest,
    ReadReply,
    ReadRequest,
    RequestVote,
    TimeoutNow,
    VoteReply,
)
from raft.disk import promise, records
from raft.disk.large_values import batch_format, references
from raft.host.envelope import Envelope
from raft.host.frames import FrameCodec
from raft.host.rsm import decode_entry, encode_entry
from raft.host.snapshot_stream import ChunkReply, SnapshotChunk
from raft.types import (
    Entry,
    EntryId,
    EntryKind,
    GroupId,
    GroupUuid,
    HardState,
    Index,
    Member,
    Membership,
    NodeId,
    ReplicaId,
    SnapshotMeta,
    Term,
)
from shardctrler import codec
from shardctrler import commands as controller
from shardctrler.assignment import discard_groups_command
from shardctrler.old_settings import from_records, restore_command
from shardctrler.setting_types import ClusterSettings, NodeRecord, NodeState
from shardctrler.settings import is_filling, is_migrated, set_states_command, state_of
from shardctrler.types import (
    Access,
    ConfigNumber,
    Directory,
    GroupInfo,
    GroupMember,
    GroupRecord,
    NodeAddresses,
    ShardConfig,
    ShardId,
    View,
    first_config,
)
from shardkv.common.types import Answer, Code, KeyVersion, Row, SessionId, TransferId
from shardkv.group.statemachine import rows, transaction_table
from shardkv.group.statemachine.key_directory import directory_row
from shardkv.group.statemachine.key_history import KeyHistory
from shardkv.group.statemachine.phases import Phase
from shardkv.node.hinted_handoff import rows as hinted_rows
from shardkv.node.hinted_handoff.writes import DedupId, Hint, KeyHints, sibling_key
from shardkv.protocol import (
    admin,
    hinted_handoff,
    indexes,
    kv,
    redis_segments,
    views,
)
from shardkv.protocol import commands as store
from shardkv.protocol.command_codec import (
    StepResult,
    decode,
    decode_answer,
    decode_step,
    encode,
    encode_step,
    is_deferred_step,
)
from shardkv.protocol.commands import ROWS_DONE, TOKEN_BYTES, IdempotencyKey, changes_cursor
from shardkv.protocol.indexes import IndexState, encode_report, report_key
from shardkv.protocol.kv import encode_message
from shardkv.protocol.range_checks import KEYS_END, digest_of
from shardkv.protocol.redis_segments import MARK
from shardkv.redis.data import pubsub_messages as published
from shardkv.redis.data.values import decode_value, pack_effects
from shardkv.upgrade.directory import convert_hints
from tests.formats import redis_samples
from tests.support.memory_rows import MemoryRows

Sample = tuple[bytes, Callable[[bytes], Any], Any]
"""A sample: the encoded bytes, their decoder, and the expected value."""

EFFECTS: dict[str, tuple[list[Any], list[Any]]] = {
    "hash": (
        [("HSET", b"f", b"1", b"g", b"2"), ("HDEL", b"f")],
        [("HSET", b"g", b"2")],
    ),
    "set": ([("SADD", b"a", b"b"), ("SREM", b"a")], [("SADD", b"b")]),
    "sorted set": ([("ZADD", 1.5, b"a", -2.0, b"b"), ("ZREM", b"a")], [("ZADD", -2.0, b"b")]),
    "list": (
        [
            ("RPUSH", b"b", b"c", b"d", b"e"), ("LPUSH", b"a", b"z"), ("LPUT", 2, 1, b"B", b"x"),
            ("LPOP", 1), ("RPOP", 2),
        ],
        [("RPUSH", b"a", b"B", b"x", b"c")],
    ),
    "stream": (
        [
            ("XADD", b"1-1", b"f", b"v"), ("XADD", b"2-0", b"f", b"v"),
            ("XADD", b"3-0", b"f", b"v"), ("XDEL", b"2-0"), ("XTRIM", 1),
            ("XSETID", b"4-0", 5, b"2-0"),
            ("XGROUP", b"g", b"3-0", 3), ("XCONSUMER", b"g", b"c", 9), ("XCONSUMER", b"g", b"d", 9),
            ("XCLAIM", b"g", b"c", 9, 1, b"1-1", b"3-0"), ("XACK", b"g", b"1-1"),
            ("XDELCONSUMER", b"g", b"d"), ("XGROUP", b"h", b"0-0", -1), ("XDESTROY", b"h"),
        ],
        [
            ("XADD", b"3-0", b"f", b"v"), ("XSETID", b"4-0", 5, b"2-0"),
            ("XGROUP", b"g", b"3-0", 3), ("XCONSUMER", b"g", b"c", 9),
            ("XCLAIM", b"g", b"c", 9, 1, b"3-0"),
        ],
    ),
}  # fmt: skip
"""Each type with all of its operations, and the shortest sequence with the same result."""

BASE, STAMP = store.BaseVersion(KeyVersion(7)), store.WriteStamp(0xABCDEF, 2)
KEPT_WRITES = {
    "a put": KeyHints(head=Hint(b"tea", BASE, STAMP), since_ms=1_800_000_000_000),
    "a delete that was sent, and a put behind it": KeyHints(
        head=Hint(None, BASE, is_plain=True),
        dedup_id=DedupId(SessionId(3), 5),
        later=Hint(b"milk", store.BaseVersion(KeyVersion(0), 9), STAMP),
    ),
    "a sibling": KeyHints(head=Hint(b"tea", BASE), sibling=bytes(range(8))),
}
NO_LONGER_WRITTEN: dict[str, tuple[Callable[[bytes], Any], Any]] = {
    "value of the Redis protocol: long list": (
        lambda raw: [
            (child.number, child.summary or child.node.values)
            for child in decode_value(raw).trees[0].children
        ],
        [(1, (3, 5, 0)), (0, (0, 4, 2)), (2, (0, 2, 6)), (None, [b"z"])],
    ),
    "disk: kept write, a put": (
        lambda raw: hinted_rows.decode_hints(convert_hints(raw)),
        KeyHints(head=Hint(b"tea", BASE, is_plain=True), since_ms=1_800_000_000_000),
    ),
    "disk: kept write, a delete that was sent, and a put behind it": (
        lambda raw: hinted_rows.decode_hints(convert_hints(raw)),
        KeyHints(
            head=Hint(None, BASE, is_plain=True),
            dedup_id=DedupId(SessionId(3), 5),
            later=Hint(b"milk", BASE, is_plain=True),
        ),
    ),
    "disk: kept write, a copy": (
        lambda raw: hinted_rows.decode_hints(convert_hints(raw)),
        KeyHints(head=Hint(b"tea", store.NO_BASE), sibling=bytes(range(8))),
    ),
}
"""Formats that are only read, each with its decoder and the value that it converts to."""
HINTED: tuple[store.Command, ...] = (
    store.HintedWrite(ShardId(3), SessionId(8), 5, 4, b"cart/7", b"tea", BASE, STAMP),
    store.HintedWrite(ShardId(3), SessionId(8), 6, 4, b"cart/7", None, None, store.NO_STAMP),
    store.TrackKeys(ShardId(3), (b"cart/", b"")),
    store.RaiseFeatureLevel(5),
)
RANGES: tuple[store.Command, ...] = (
    store.DeleteRange(ShardId(3), SessionId(8), 5, 4, b"cart/", b"cart/7", b"cart/9", 256),
    store.DeleteRange(ShardId(3), SessionId(8), 6, 4, b"", b"", None, 16),
    store.RaiseFeatureLevel(6),
)
DEFERRING: tuple[store.Command, ...] = (
    store.DeleteRange(ShardId(3), SessionId(8), 5, 4, b"", b"zone/9", None, 256, defers=True),
    store.RaiseFeatureLevel(7),
)
LARGE_ID = store.TransactionId(ShardId(3), SessionId(8), 5)
LARGE: tuple[store.Command, ...] = (
    store.Prepare(
        ShardId(3), SessionId(8), 6, 4, LARGE_ID, 4,
        (store.Check(store.CheckKind.VERSION, b"cart/7", 2),),
        (store.BatchWrite(store.Op.PUT, b"cart/7", b"tea", None, 500),), is_piece=True,
    ),
    store.Commit(ShardId(3), SessionId(8), 5, 4, (), (ShardId(1), ShardId(3))),
)  # fmt: skip
TICKET = 1_800_000_000_000 << 18
SEATS = store.Check(
    store.CheckKind.RANGE, b"seat/",
    store.RangeState(b"seat/1", b"seat/9", 2, digest_of([(b"seat/1", 7), (b"seat/22", 2**40)])),
)  # fmt: skip
NO_KEYS = store.Check(store.CheckKind.RANGE, b"", store.RangeState(b"", None, 0, b""))
BOOKING = (store.BatchWrite(store.Op.PUT, b"seat/3", b"Cy", None, 500),)
VERIFIED = (b"\xff\xffshardkv\xffxe736561742f/0123456789abcdef",)
FORMAT_8: dict[str, store.Command] = {
    "Raise": store.RaiseFeatureLevel(8),
    "Commit of ranges": store.Commit(
        ShardId(3), SessionId(8), 5, 4,
        (
            store.Participant(ShardId(3), (SEATS, NO_KEYS), BOOKING),
            store.Participant(ShardId(2), (NO_KEYS,), ()),
        ),
        (ShardId(1),), ticket=TICKET,
    ),
    "Prepare of a range": store.Prepare(
        ShardId(1), SessionId(9), 6, 4, LARGE_ID, 4, (SEATS,), BOOKING, ticket=TICKET
    ),
    "piece with a ticket": LARGE[0]._replace(ticket=TICKET),
    "Reserve": store.Reserve(
        ShardId(3), TICKET, 250, True,
        (store.ReservedRange(b"seat/", b"seat/1", b"seat/9"), store.ReservedRange(b"", b"", None)),
    ),
    "end of a reservation": store.Reserve(ShardId(3), TICKET),
    "verified Commit": store.Commit(
        ShardId(3), SessionId(8), 5, 4, (store.Participant(ShardId(3), (), BOOKING),),
        ticket=TICKET, verified=VERIFIED,
    ),
    "verified Prepare": store.Prepare(
        ShardId(1), SessionId(9), 6, 4, LARGE_ID, 4, (), BOOKING, ticket=TICKET, verified=VERIFIED
    ),
    "IndexStep": store.IndexStep(ShardId(3), b"seat/", b"0123456789abcdef", 256),
}  # fmt: skip
"""These are named instead of numbered, so a new one may go anywhere."""
GUARD_WRITE = store.BatchWrite(
    store.Op.PUT, b"\xff\xffshardkv\xffxg736561742f/0123456789abcdef00ff", b"mark"
)
REMOVAL = (store.Removal(store.Op.DELETE, b"key"),)
WIDE_SEATS = SEATS._replace(operand=SEATS.operand._replace(shards=b"\x0a\x01"))
FORMAT_9: dict[str, store.Command] = {
    "Commit of a wide check": store.Commit(
        ShardId(3), SessionId(8), 5, 4,
        (store.Participant(ShardId(3), (WIDE_SEATS, NO_KEYS), BOOKING),), ticket=TICKET,
    ),
    "Prepare of a wide check": FORMAT_8["Prepare of a range"]._replace(checks=(WIDE_SEATS,)),
    "Raise": store.RaiseFeatureLevel(9),
    "Commit of a write": store.Commit(
        ShardId(3), SessionId(8), 5, 4, (store.Participant(ShardId(3), (), BOOKING),),
        idempotency_key=store.IdempotencyKey(b"t" * 16), ticket=TICKET,
    ),
    "Commit of a batch with guards": store.Commit(
        ShardId(3), SessionId(8), 5, 4,
        (
            store.Participant(ShardId(3), (), (*BOOKING, *BOOKING, GUARD_WRITE)),
            store.Participant(
                ShardId(2), (store.Check(store.CheckKind.VERSION, b"claim", 7),), (GUARD_WRITE,)
            ),
        ),
        (ShardId(1),), store.IdempotencyKey(b"t" * 16), TICKET, VERIFIED, is_batch=True,
    ),
    "Finish that keeps guards": store.Finish(ShardId(1), LARGE_ID, False, keeps_guards=True),
    "Commit with a removal": store.Commit(
        ShardId(3), SessionId(8), 5, 4, (store.Participant(ShardId(3), (), REMOVAL),)
    ),
    "piece with a removal": store.Prepare(
        ShardId(1), SessionId(2), 6, 5, LARGE_ID, 4, (), REMOVAL, is_piece=True
    ),
}  # fmt: skip
TO_KEEP = hinted_handoff.HintedRequest(hinted_handoff.HintedOp.PUT, b"cart/7", b"tea", 6000)
HINTED_REPLY = hinted_handoff.HintedReply(hinted_handoff.HintedStatus.HINTED, node="n1")
ABOUT = hinted_handoff.HintQueueStatus("n1", ("cart/",), keys=3, size=640, age_ms=12_000, damaged=1)

CLUSTER = bytes(range(16))
UUID = GroupUuid(bytes(range(16, 32)))
OTHER_UUID = GroupUuid(bytes(range(48, 64)))
G1 = GroupId(1)
R1, R2 = ReplicaId(1), ReplicaId(2)
LAST = EntryId(Index(9), Term(4))
MEMBERS = Membership(
    voters=(Member(R1, NodeId("n1"), "127.0.0.1:7401"), Member(R2, NodeId("n2"), "127.0.0.1:7411")),
    learners=(Member(ReplicaId(5), NodeId("n5"), "127.0.0.1:7441"),),
    promote=(ReplicaId(5),),
    leaving=(R1,),
    next_id=ReplicaId(6),
)
META = SnapshotMeta(LAST, MEMBERS)
ENTRY = Entry(Index(10), Term(5), EntryKind.COMMAND, b"a command")
CHAIN = bytes(range(32, 48))
CONFIG = ShardConfig(
    ConfigNumber(3),
    (G1, G1, GroupId(0), GroupId(2)),
    {gid: GroupInfo(UUID, (GroupMember(NodeId("n1"), "a:1"),)) for gid in (G1, GroupId(2))},
    (G1, GroupId(2), GroupId(2), GroupId(2)),
)
ADDRESSES = NodeAddresses("127.0.0.1:7400", "127.0.0.1:7401", "127.0.0.1:7402")
REGISTERED = GroupRecord(UUID, 2, (GroupMember(NodeId("n1"), "a:1"),))
VIEW = View(CONFIG, Directory(5, {G1: REGISTERED}, {NodeId("n1"): ADDRESSES}))
ACCESS = Access(9, b"table")
GIVEN_UP = replace(CONFIG, number=ConfigNumber(4), abandoned=(GroupId(3),), lost=(ShardId(2),))

MESSAGES: tuple[AnyMessage | SnapshotChunk | ChunkReply, ...] = (
    RequestVote(R1, R2, Term(5), LAST, pre=True, transfer=False),
    VoteReply(R1, R2, Term(5), granted=True, pre=False),
    AppendEntries(R1, R2, Term(5), LAST, (ENTRY,), Index(9)),
    AppendReply(R1, R2, Term(5), match=Index(10)),
    AppendReply(R1, R2, Term(5), rejected=Index(9), hint=LAST),
    Heartbeat(R1, R2, Term(5), Index(9), 17, urgent=True),
    HeartbeatReply(R1, R2, Term(5), 17, Index(9), urgent=True),
    InstallSnapshot(R1, R2, Term(5), META),
    TimeoutNow(R1, R2, Term(5)),
    ReadRequest(R1, R2, Term(5), b"context"),
    Heartbeat(R1, R2, Term(5), Index(9), 17, read_context=b"question", read_index=Index(8)),
    ReadReply(R1, R2, Term(5), b"context", Index(9)),
    SnapshotChunk(R1, R2, Term(5), 77, 3, META, b"rows", True),
    ChunkReply(R1, R2, 77, 4),
    HeartbeatReply(R1, R2, Term(5), 17, Index(9), read_context=b"question"),
    LeaseRequest(R1, R2, Term(5), 1_234_567),
    LeaseGrant(R1, R2, Term(5), 1_234_567),
    LeaseRelease(R1, R2, Term(5), 1_234_567),
)
OVER_GROUPS = get_args(store.Transaction)
TRANSACTION = store.TransactionId(ShardId(3), SessionId(8), 5)
PART = transaction_table.PreparedPart(
    TRANSACTION,
    4,
    (b"checked",),
    (
        transaction_table.PreparedWrite(store.Op.APPEND, b"key", b"value", 7),
        transaction_table.PreparedWrite(store.Op.PUT, b"ends", b"1", 8, 60_000, 1_060_000),
    ),
)
WITH_RANGES = PART._replace(ranges=((b"seat/", b"seat0"), (b"z", KEYS_END)))
WIDE_PART = PART._replace(ranges=((b"seat/", b"seat0"),), shards=b"\x0a\x01")
KEEPING = PART._replace(
    writes=(
        transaction_table.PreparedWrite(
            store.Op.PUT, b"key", b"value", 7, transaction_table.KEEP_TTL
        ),
    )
)
STORE: tuple[store.Command, ...] = (
    store.Mutation(store.Op.PUT, ShardId(3), 7, 2, 1, b"key", b"value", 4),
    store.Mutation(store.Op.APPEND, ShardId(3), 7, 2, 1, b"key", b"value"),
    store.Mutation(store.Op.DELETE, ShardId(3), 7, 2, 1, b"key"),
    store.OpenSession(ShardId(3)),
    store.ExpireSessions(ShardId(3), ((7, 2),)),
    store.Configure(codec.encode_config(CONFIG)),
    store.Chunk(ShardId(3), ConfigNumber(3), 12, b"a", b"c", ((b"a", b"row"), (b"b", b""))),
    store.Chunk(ShardId(3), ConfigNumber(3), 12, ROWS_DONE, changes_cursor(2), ((b"a", None),)),
    store.Batch(ShardId(3), 7, 2, 1, (store.BatchWrite(store.Op.PUT, b"key", b"value", 4),)),
    store.Mutation(
        store.Op.PUT,
        ShardId(3),
        7,
        2,
        1,
        b"key",
        idempotency_key=IdempotencyKey(bytes(TOKEN_BYTES)),
    ),
    store.Install(ShardId(3), ConfigNumber(3), 12, 5),
    store.Freeze(ShardId(3), ConfigNumber(3), 12),
    store.RestartTransfer(ShardId(3), ConfigNumber(3), 12),
    store.Drop(ShardId(3), ConfigNumber(3)),
    store.AbandonTransfer(codec.encode_config(CONFIG), True),
    store.AdvanceShardAge(ShardId(3), 600_000),
    store.RecoverMigration(ShardId(3), ConfigNumber(3), ConfigNumber(4), arriving=True),
    store.RaiseFeatureLevel(),
    store.Commit(
        ShardId(3),
        7,
        2,
        1,
        (
            store.Participant(
                ShardId(3),
                (
                    store.Check(store.CheckKind.VERSION, b"key", 4),
                    store.Check(store.CheckKind.VERSION, b"key", None),
                    store.Check(store.CheckKind.VALUE, b"key", b"value"),
                    store.Check(store.CheckKind.AT_LEAST, b"key", -1),
                ),
                (store.BatchWrite(store.Op.PUT, b"key", b"value", 4),),
            ),
            store.Participant(
                ShardId(1), (), (store.Addition(b"stock", -1), store.Addition(b"n", 2, 0))
            ),
        ),
    ),
    store.RaiseFeatureLevel(3),
    store.Prepare(
        ShardId(1),
        7,
        2,
        1,
        TRANSACTION,
        4,
        (store.Check(store.CheckKind.VERSION, b"key", 4),),
        (store.BatchWrite(store.Op.PUT, b"key", b"value"), store.Addition(b"stock", -1)),
    ),
    store.Commit(
        ShardId(3),
        8,
        5,
        4,
        (store.Participant(ShardId(3), (), (store.BatchWrite(store.Op.DELETE, b"key"),)),),
        (ShardId(1), ShardId(4)),
    ),
    store.Commit(
        ShardId(3),
        8,
        6,
        4,
        (store.Participant(ShardId(3), (), (store.Addition(b"stock", 1),)),),
        idempotency_key=IdempotencyKey(bytes(TOKEN_BYTES)),
    ),
    store.Finish(ShardId(1), TRANSACTION, True),
    store.ResolveOutcome(*TRANSACTION, 4),
    store.ForgetOutcomes(ShardId(3), (TRANSACTION,)),
    store.Chunk(ShardId(3), ConfigNumber(3), 12, b"a", b"q", ((b"p", b"part"),), 3),
    store.WithShardTimes(((ShardId(3), 7_000), (ShardId(1), 0)), 0, b"command"),
    store.ExpireKeys(ShardId(3), 37_000, 1_700_000_000_000, 256, (b"key",)),
    store.RenewTtls(ShardId(3), ((b"key", 4),)),
    store.RenewTtls(
        ShardId(3), ((b"key", 4), (b"k", 5), (b"l", 6)), (30_000, 0, None), SessionId(7), 2, 1
    ),
)  # type: ignore[arg-type]
FINE: tuple[store.Command, ...] = (
    store.RaiseFeatureLevel(4),
    store.Commit(
        ShardId(3),
        SessionId(8),
        7,
        4,
        (
            store.Participant(
                ShardId(3),
                (),
                (
                    store.Addition(b"n", 1, None, store.KEEP_TTL_MS),
                    store.BatchWrite(store.Op.PUT, b"key", b"value", None, 1),
                ),
            ),
        ),
    ),
    store.Prepare(
        ShardId(1),
        SessionId(7),
        2,
        1,
        TRANSACTION,
        4,
        (),
        (store.BatchWrite(store.Op.APPEND, b"key", b"value", None, store.KEEP_TTL_MS),),
    ),
    store.RenewTtls(ShardId(3), ((b"key", KeyVersion(4)),), (999,), SessionId(7), 2, 1),
    store.Chunk(ShardId(3), ConfigNumber(3), TransferId(12), b"a", b"q", ((b"p", b"part"),), 4),
)
"""Commands of format 4."""
GROUP = controller.JoiningGroup(G1, UUID, (GroupMember(NodeId("n1"), "a:1"),), 2)
EVERY_SETTING = ClusterSettings(
    9, 3, {1: 5}, True, {2: False}, {"n1": NodeRecord(NodeState.CORDONED, 2)}, True, 60, 50, 1
)
CONTROLLER: tuple[controller.Command, ...] = (
    controller.Request(1, 2, 1, controller.Join((GROUP,)), ConfigNumber(3)),
    controller.Request(1, 2, 1, controller.Leave((G1,))),
    controller.Request(1, 2, 1, controller.Move(ShardId(3), G1)),
    controller.Request(1, 2, 1, controller.UpdateMembers(G1, 3, GROUP.members, UUID)),
    controller.Request(1, 2, 1, controller.RegisterNode(NodeId("n1"), ADDRESSES)),
    controller.OpenSession(),
    controller.CloseSession(1),
    controller.ExpireSessions(((1, 2),)),
    controller.Request(1, 2, 1, controller.Recover(G1, UUID, OTHER_UUID, GROUP.members[0])),
    controller.Request(
        1, 2, 1, controller.Abandon(G1, UUID, ((ShardId(3), GroupId(2)),), (ShardId(1),))
    ),
    controller.Request(1, 2, 1, controller.ForgetNode(NodeId("n1"))),
    controller.Request(1, 2, 1, controller.RestoreConfig(VIEW), ConfigNumber(2)),
    controller.Request(1, 2, 1, controller.SetAccess(4, b"table")),
    controller.Request(1, 2, 1, controller.UpdateSettings(4, EVERY_SETTING)),
)
OWNED = store.OpenSessionFor(ShardId(3), "web")
DOWNTIME = (
    store.ExpireKeys(ShardId(3), 90_000, 1_800_000_000_000, 64, (b"key",), 30_000, True),
    store.RaiseVersions(ShardId(3), 1_800_000_000_000_000),
)
"""The commands of format 9 that follow downtime."""
IDLE_NOTES = store.NoteIdleSessions(ShardId(3), ((SessionId(8), 5, 60_000), (SessionId(9), 0, -1)))


GOLDEN_NAMES = {
    "RenewTtls": "Prolong", "ResolveOutcome": "Settle", "ForgetOutcomes": "Forget",
    "WithShardTimes": "At", "ExpireKeys": "Expire", "RaiseFeatureLevel": "Raise",
    "AdvanceShardAge": "PassTime", "RestartTransfer": "Restart", "AbandonTransfer": "Abandoned",
    "RecoverMigration": "Renew", "RestoreConfig": "Adopt",
}  # fmt: skip
"""The golden files are never edited, so they keep the names that the classes had at the time."""


def golden_name(command: object) -> str:
    return GOLDEN_NAMES.get(type(command).__name__, type(command).__name__)


def samples() -> dict[str, Sample]:
    """Return all samples by name."""
    found: dict[str, Sample] = {}
    frames = FrameCodec(CLUSTER, NodeId("n1"), "127.0.0.1:7401")
    for number, message in enumerate(MESSAGES, 1):
        envelope = Envelope(G1, UUID, message)
        found[f"wire: frame {number} {type(message).__name__}"] = (
            frames.pack([envelope]), lambda raw: frames.unpack(raw).envelopes, [envelope],
        )  # fmt: skip
    found["log: NoteIdleSessions"] = (encode(IDLE_NOTES), decode, IDLE_NOTES)
    for each in DOWNTIME:
        found[f"log: {type(each).__name__} after downtime"] = (encode(each), decode, each)
    found["wire: a node's clock"] = (
        admin.encode(admin.NodeClock(1_800_000_000_000_000)),
        lambda raw: admin.decode_reply(admin.NodeClock, raw),
        (1_800_000_000_000_000,),
    )
    put = encode(STORE[0])
    asked = [kv.Get(b"key"), put]
    found["wire: client frame"] = (
        kv.encode_frame(G1, 3, asked),
        lambda raw: len(kv.decode_frame(raw).operations),
        2,
    )
    within_a_group = next(each for each in STORE if isinstance(each, store.Commit))
    transaction = encode(within_a_group)
    found["wire: client frame of transactions"] = (
        kv.encode_frame(G1, 3, [transaction], wants_epochs=True),
        lambda raw: kv.decode_frame(raw, kv.KV_TXN).operations,
        (kv.Proposal(transaction, within_a_group),),
    )
    over_groups = (*[each for each in STORE if isinstance(each, OVER_GROUPS)], store.OpenSession(4))
    found["wire: client frame of transactions over groups"] = (
        kv.encode_frame(G1, 3, [encode(each) for each in over_groups]),
        lambda raw: kv.decode_frame(raw, kv.KV_TXN).operations,
        tuple([kv.Proposal(encode(each), each) for each in over_groups]),
    )
    lasting = store.Commit(
        ShardId(3),
        SessionId(8),
        7,
        4,
        (
            store.Participant(
                ShardId(3),
                (),
                (
                    store.BatchWrite(store.Op.PUT, b"key", b"value", None, 30_000),
                    store.Addition(b"n", 1, None, 1_000),
                ),
            ),
        ),
    )
    found["wire: client frame of keys that end"] = (
        kv.encode_frame(G1, 3, [encode(lasting), kv.GetTtl(b"key")]),
        lambda raw: kv.decode_frame(raw, kv.KV_TXN).operations,
        (kv.Proposal(encode(lasting), lasting), kv.GetTtl(b"key")),
    )
    fine = [each for each in FINE if isinstance(each, OVER_GROUPS)]
    found["wire: client frame of ends that are kept"] = (
        kv.encode_frame(G1, 3, [*map(encode, fine), kv.GetWithTtl(b"key")]),
        lambda raw: kv.decode_frame(raw, kv.KV_TXN).operations,
        (*[kv.Proposal(encode(each), each) for each in fine], kv.GetWithTtl(b"key")),
    )
    versioned = kv.GetVersioned(b"key"), kv.GetVersioned(b"key", value=False)
    found["wire: client frame of versioned reads"] = (
        kv.encode_frame(G1, 3, versioned),
        lambda raw: kv.decode_frame(raw, kv.KV_TXN).operations,
        versioned,
    )
    absent = kv.Reply(kv.Status.ANSWERED, 3, None, (kv.TtlRow(None, KeyVersion(7), None),), 12)
    found["wire: reply to a versioned read"] = kv.encode_reply(absent), kv.decode_reply, absent
    ttl_reply = kv.Reply(kv.Status.ANSWERED, 3, None, (kv.TtlRow(b"value", KeyVersion(7), 900),))
    found["wire: reply with a value and its life"] = (
        kv.encode_reply(ttl_reply),
        kv.decode_reply,
        ttl_reply,
    )
    denied = kv.Reply(kv.Status.ANSWERED, 3, None, (kv.Denied("why"),))
    found["wire: reply that refuses an operation"] = (
        kv.encode_reply(denied), kv.decode_reply, denied
    )  # fmt: skip
    answered = kv.Reply(kv.Status.ANSWERED, 3, None, (Row(b"value", 7),))
    found["wire: reply"] = (kv.encode_reply(answered), kv.decode_reply, answered)
    found["log: entry of commands"] = (
        encode_entry([b"a", b"b"]),
        lambda raw: decode_entry(ENTRY._replace(data=raw)),
        [b"a", b"b"],
    )
    logged = (*STORE, *FINE, OWNED, *HINTED, *RANGES, *LARGE, *DEFERRING)
    for number, command in enumerate(logged, 1):
        name = f"log: store's command {number} {golden_name(command)}"
        found[name] = (encode(command), decode, command)
    for number, named in ((8, FORMAT_8), (9, FORMAT_9)):
        for name, command in named.items():
            found[f"log: format {number}, {name}"] = (encode(command), decode, command)
    for name, part in (("part", WITH_RANGES), ("piece", WITH_RANGES._replace(is_piece=True))):
        found[f"disk: prepared {name} that locks ranges"] = (
            transaction_table.encode_part(part),
            lambda raw: transaction_table.decode_part(b"", raw),
            part,
        )
    for state in (IndexState.SUSPENDED, IndexState.RECHECKING):
        index = indexes.Index(b"user/", b"0" * 16, ("email",), True, state)
        found[f"disk: catalog with an index that is {state}"] = (
            indexes.encode_catalog([index]),
            lambda raw: indexes.decode_catalog(b"user/", raw)[0].state,
            state,
        )
    found["disk: key and value that report a loss"] = (
        report := report_key(ShardId(3), 16) + encode_report(2**41),
        bytes,
        report,
    )
    step = StepResult(256, b"cart/\0\0\0seven")
    found["disk: result of a range delete step"] = (
        Answer(Code.OK, encode_step(step)).encode(),
        lambda raw: decode_step(decode_answer(raw).details),
        step,
    )
    found["disk: result of a range delete step that defers a key"] = (
        Answer(Code.OK, encode_step(step, is_deferred=True)).encode(),
        lambda raw: (decode_step(details := decode_answer(raw).details), is_deferred_step(details)),
        (step, True),
    )
    for number, order in enumerate(CONTROLLER, 1):
        name = f"log: controller's command {number} {golden_name(order)}"
        found[name] = (controller.encode_command(order), controller.decode_command, order)
    found["disk: the controller's settings"] = (
        codec.encode_settings(EVERY_SETTING),
        codec.decode_settings,
        EVERY_SETTING,
    )
    view = View(VIEW.config, replace(VIEW.directory, settings=EVERY_SETTING))
    found["log: view with settings"] = (codec.encode_view(view), codec.decode_view, view)
    return found | _node_states() | _growth_records() | _on_disk()


def _node_states() -> dict[str, Sample]:
    """The command that gives n1 each state and records the migration."""

    def read(raw: bytes) -> tuple[NodeState, bool]:
        command = controller.decode_command(raw)
        assert isinstance(command, controller.Request)
        assert isinstance(command.change, controller.RestoreConfig)
        directory = from_records(command.change.view.directory)
        return state_of(directory, "n1"), is_migrated(directory)

    found: dict[str, Sample] = {}
    for state in NodeState:
        change = set_states_command(VIEW, {"n1": state}, migrated=True)
        assert change is not None
        raw = controller.encode_command(controller.Request(1, 2, 1, change))
        found[f"log: node state {state.name}"] = (raw, read, (state, True))
    return found


def _growth_records() -> dict[str, Sample]:
    """The commands that mark group 9 as filling, as complete and as discarded."""

    def read(raw: bytes) -> tuple[bool, bool]:
        command = controller.decode_command(raw)
        assert isinstance(command, controller.Request)
        assert isinstance(command.change, controller.RestoreConfig)
        directory = from_records(command.change.view.directory)
        return is_filling(directory, 9), directory.is_discarded(9)

    def marked(*, filling: bool) -> controller.RestoreConfig:
        settings = ClusterSettings(filling={9: filling})
        return restore_command(View(VIEW.config, replace(VIEW.directory, settings=settings)))

    changes = {
        "filling": (marked(filling=True), (True, False)),
        "filled": (marked(filling=False), (False, False)),
        "discarded": (
            discard_groups_command(View(first_config(4), VIEW.directory), [9]),
            (False, True),
        ),
    }
    return {
        f"log: {name} group": (
            controller.encode_command(controller.Request(1, 2, 1, change)),
            read,
            value,
        )
        for name, (change, value) in changes.items()
    }


def _key_history() -> bytes:
    """Return all rows of a small history, packed as a map."""
    history, written = KeyHistory(b"s"), MemoryRows()
    history.track(written, [b"cart/"], 3)
    history.record_writer(written, b"cart/7", 7, STAMP)
    history.record_delete(written, b"cart/8", 9, STAMP)
    return msgpack.packb(dict(written.range(b"", b"t")))


def _read_key_history(raw: bytes) -> tuple[Any, ...]:
    history, stored = KeyHistory(b"s"), MemoryRows()
    for key, row in msgpack.unpackb(raw).items():
        stored.put(key, row)
    history.load(stored)
    return (
        *map(history.is_tracked, (b"cart/7", b"stock/7")),
        *(history.last_delete(stored, key) for key in (b"cart/9", b"cart/8")),
        history.last_writer(stored, b"cart/7", 7),
        history.last_writer(stored, b"cart/8", 0),
    )


def _on_disk() -> dict[str, Sample]:
    state = HardState(Term(5), R1)
    record = records.ReplicaRecord(G1, UUID, R1, 99)
    identity = records.NodeIdentity(CLUSTER, NodeId("n1"))
    batch = {b"second": b"two", b"first": b"one"}
    pieces, _, catalog = batch_format.encode_file(references.BATCH_FLAG + 7, batch)
    link = records.extend_chain(CHAIN, ENTRY)
    start, tail = records.LogStart(META, CHAIN), records.LogTail(LAST, CHAIN)
    key = records.group_key(records.REPLICA, G1)
    vow = promise.ReplicaPromise(G1, R1, state)
    whole = promise.Promise(8, identity, 42, (vow,))
    reference = references.Reference(7, 64, 1 << 20, 0xCAFE, b"head")
    shard = rows.ShardRecord(
        Phase.ARRIVING, ConfigNumber(3), ConfigNumber(2), 4, GroupId(2), 12, b"cursor", 0
    )  # type: ignore[arg-type]
    at = rows.record_key(ShardId(3))
    return {
        "disk: identity": (
            records.encode_identity(identity, 1), records.decode_identity, identity
        ),
        "disk: identity, and a sign for older programs": (
            records.encode_identity(identity, 2),
            records.decode_identity, identity
        ),
        "disk: identity, and a sign where large values have files": (
            records.encode_identity(identity, 3),
            records.decode_identity, identity
        ),
        "disk: reference to the file of a large value": (
            reference.encode(), references.decode_reference, reference
        ),
        "disk: write number": (
            records.encode_number(records.WRITE_NUMBER_KEY, 42),
            lambda raw: records.decode_number("", records.WRITE_NUMBER_KEY, raw), 42,
        ),
        "disk: replica": (
            records.encode_replica(record), lambda raw: records.decode_replica(key, raw), record
        ),
        "disk: term and vote": (
            records.encode_hard_state(G1, state),
            lambda raw: records.decode_hard_state(G1, raw), state,
        ),
        "disk: start of a log": (
            records.encode_start(G1, start), lambda raw: records.decode_start(G1, raw), start
        ),
        "disk: end of a log": (
            records.encode_tail(G1, tail), lambda raw: records.decode_tail(G1, raw), tail
        ),
        "disk: entry": (
            records.encode_entry(ENTRY, link),
            lambda raw: records.decode_entry(G1, Index(10), raw, CHAIN), (ENTRY, link),
        ),
        "disk: promise": (
            promise.encode_promise(8, identity, 42, [promise.encode_replica_promise(*vow)]),
            promise.decode_promise, whole,
        ),
        "disk: owner of a session": (
            rows.owner_key(b"", 7) + rows.encode_owner("web"),
            lambda raw: rows.decode_owner(raw[:9], raw[9:]), "web",
        ),
        "disk: shard's record": (
            rows.encode_record(shard), lambda raw: rows.decode_record(at, raw), shard
        ),
        "disk: row": (
            rows.encode_row(7, b"value"), lambda raw: rows.decode_row(b"", raw), Row(b"value", 7)
        ),
        "disk: directory row": (
            b"".join(directory_row(b"s" + bytes(10) + b"dkey", rows.encode_row(7, b"v"))),
            lambda raw: (raw[:4], rows.row_version(b"", raw[4:])), (b"kkey", 7),
        ),
        "disk: cursor of the key directory": (
            rows.DIRECTORY_CURSOR_KEY + rows.encode_cursor(b"t"),
            lambda raw: (raw[:1], rows.decode_cursor(raw[1:])), (b"j", b"t"),
        ),
        "disk: part of a transaction": (
            transaction_table.encode_part(PART),
            lambda raw: transaction_table.decode_part(b"", raw), PART
        ),
        "disk: wide part": (
            transaction_table.encode_part(WIDE_PART),
            lambda raw: transaction_table.decode_part(b"", raw), WIDE_PART
        ),
        "disk: piece of a large transaction": (
            transaction_table.encode_part(PART._replace(is_piece=True)),
            lambda raw: transaction_table.decode_part(b"", raw), PART._replace(is_piece=True)
        ),
        "disk: part of a transaction that keeps an end": (
            transaction_table.encode_part(KEEPING),
            lambda raw: transaction_table.decode_part(b"", raw), KEEPING
        ),
        "disk: outcome of a transaction": (
            transaction_table.encode_commit_record(TRANSACTION, (ShardId(1), ShardId(4))),
            lambda raw: transaction_table.decode_commit_record(b"", raw),
            (TRANSACTION, (ShardId(1), ShardId(4))),
        ),
        "disk: configuration of a group at level 2": (
            rows.encode_config_row(b"configuration", 2),
            lambda raw: (rows.decode_config_row(raw), rows.decode_level(raw)), (b"configuration",
            2),
        ),
        "disk: configuration": (
            codec.encode_config(CONFIG), codec.decode_config, CONFIG
        ),
        "disk: table of users": (codec.encode_access(ACCESS), codec.decode_access, ACCESS),
        "disk: group": (codec.encode_group(REGISTERED), codec.decode_group, REGISTERED),
        "disk: addresses": (
            codec.encode_addresses(ADDRESSES), codec.decode_addresses, ADDRESSES
        ),
        **{
            f"value of the Redis protocol: {kind}": (
                MARK + pack_effects(effects),
                lambda raw: [*decode_value(raw).as_effects()],
                EFFECTS[kind][1],
            )
            for kind, (effects, _) in EFFECTS.items()
        },
        **redis_samples.samples(),
        "name of a piece of a long list": (
            redis_segments.segment_key(redis_segments.homes_prefix(b"q") + b"00000000000000ff", 7),
            redis_segments.parse_segment_key,
            (b"{q}/list/00000000000000ff", 7),
        ),
        "key of a published message": (
            published.channel_prefix(b"news") + published.MessageIdGenerator(Random(1)).next(1.5),
            published.channel_of, b"news",
        ),
        "value of a published message": (published.encode_message(b"hi"),
            published.decode_message, b"hi"),
        **{
            f"disk: hinted write, {what}": (hinted_rows.encode_hints(held),
                hinted_rows.decode_hints, held)
            for what, held in KEPT_WRITES.items()
        },
        "disk: key of a copy": (
            sibling_key(b"cart/7", bytes(range(8))), hinted_handoff.original_of, b"cart/7"
        ),
        "disk: key of a copy of a key with a tag": (
            sibling_key(b"{7}cart", bytes(range(8))), hinted_handoff.original_of, b"{7}cart"
        ),
        "disk: key of a sibling that stands for a delete": (
            sibling_key(b"cart/7", hinted_handoff.sibling_id(bytes(range(8)), is_deletion=True)),
            lambda raw: hinted_handoff.is_deletion(raw, b""), True,
        ),
        "wire: keep.2": (
            encode_message(TO_KEEP._replace(own_base=BASE, stamp=STAMP)),
            hinted_handoff.decode_hinted_request,
            TO_KEEP._replace(own_base=BASE, stamp=STAMP),
        ),
        "wire: answer to keep.2": (
            hinted_handoff.encode_hinted_reply(HINTED_REPLY._replace(base=BASE, changed_at=7)),
            hinted_handoff.decode_hinted_reply,
            HINTED_REPLY._replace(base=BASE, changed_at=7),
        ),
        "disk: tracked prefixes, a last writer and a tombstone": (
            _key_history(), _read_key_history, (True, False, 3, 9, (STAMP, True), (STAMP, True))
        ),
        "disk: identity, and the flag of level 5": (
            records.encode_identity(identity, 0x12), records.decode_identity, identity
        ),
        "disk: identity, and the flag of batch files": (
            records.encode_identity(identity, 0x22), records.decode_identity, identity
        ),
        "disk: a batch file": (
            b"".join(pieces), lambda raw: batch_format.is_intact(raw, catalog), True
        ),
        "disk: the index row of a batch file": (
            catalog.encode(), references.decode_reference, catalog
        ),
        "wire: what a node keeps": (
            admin.encode(ABOUT), lambda raw: admin.decode(hinted_handoff.HintQueueStatus, raw),
            ABOUT,
        ),
        "wire: view": (codec.encode_view(VIEW), codec.decode_view, VIEW),
        "disk: configuration that gives a group up": (
            codec.encode_config(GIVEN_UP), codec.decode_config, GIVEN_UP
        ),
        "wire: page": (
            views.encode_page(views.Page(7, CONFIG)), views.decode_page,
            views.Page(7, CONFIG),
        ),
    }  # fmt: skip

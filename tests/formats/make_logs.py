"""Records the golden logs in `logs-1.json`: `python -m tests.formats.make_logs`.

Each log exercises one rule of `statemachine/old_rules.py`, on one side of the level at which the
rule changed, or writes rows whose form has changed in memory. The named release applies the
commands, and its results and rows are recorded with them. Recorded logs are never replaced.
"""

import json
from pathlib import Path
from tempfile import TemporaryDirectory

from shardctrler.codec import encode_config
from shardctrler.types import GroupInfo, GroupMember, ShardConfig
from shardkv.protocol import commands as c
from shardkv.protocol.command_codec import encode
from shardkv.protocol.commands import BatchWrite, Op
from shardkv.protocol.files import HEAD, HIDDEN
from shardkv.protocol.indexes import (
    CATALOG,
    Index,
    IndexState,
    encode_catalog,
    row_head,
    shard_tags,
)
from shardkv.protocol.internal_keys import PUBSUB_PREFIX
from shardkv.protocol.redis_segments import MARK, NODE, TREE_HEAD
from tests.support.log_replay import replay, replay_in
from tests.support.versions import RELEASES

LOGS = Path(__file__).with_name("logs-1.json")
GID, NSHARDS = 1, 2
GROUP = GroupInfo(bytes(16), (GroupMember("n1", "a:1"),))
CONFIG = ShardConfig(1, (GID, GID), {GID: GROUP}, (0, 0))
CLAIM = b"{job}/lock/" + b"0" * 32
HOME = b"{jobs}/list/0123456789abcdef"


def write(seq, op, key, value):
    return c.Mutation(op, 0, 1, seq, 1, key, value)


def commit(seq, *writes, ticket=0):
    return c.Commit(0, 1, seq, 1, (c.Participant(0, (), writes),), ticket=ticket)


def at(time, command):
    return c.WithShardTimes(((0, time),), 0, encode(command))


def expiring(key):
    return BatchWrite(Op.PUT, key, b"v", None, 60_000)


def append_to(value):
    return [write(1, Op.PUT, b"k", value), write(2, Op.APPEND, b"k", b"more")]


def range_delete(defers=False):
    rows = {
        b"plain": b"v",
        b"jobs": TREE_HEAD + HOME,
        HOME: b"jobs",
        HOME + b"/7": NODE,
        CLAIM: b"a claim without a TTL",
        PUBSUB_PREFIX + b"news}1": b"message",
        HIDDEN + b"c/1": b"chunk",
    }
    return [
        *[write(seq, Op.PUT, *row) for seq, row in enumerate(rows.items(), 1)],
        at(1000, commit(8, expiring(b"{held}/lock/" + b"1" * 32))),
        c.DeleteRange(0, 1, 9, 1, b"", b"", None, 256, defers),
    ]


TRANSACTION = c.TransactionId(1, 1, 1)
PREPARED_TTL = [
    at(1000, c.Prepare(0, 1, 1, 1, TRANSACTION, 1, (), (expiring(b"k"),))),
    c.ExpireKeys(0, 5000, 0, 0),
    c.Finish(0, TRANSACTION, True),
]
APPEND_WITH_TTL = [at(1000, commit(1, expiring(b"k"))), write(2, Op.APPEND, b"k", b"more")]
RENEWAL = [at(1000, commit(1, expiring(b"k"))), at(2000, c.RenewTtls(0, ((b"k", 1),)))]
CLAIMS = [
    at(1000, commit(1, expiring(CLAIM))),
    at(1000, c.Prepare(0, 1, 2, 1, TRANSACTION, 1, (), (expiring(b"{other}" + CLAIM[5:]),))),
    c.Finish(0, TRANSACTION, True),
]
INDEX = Index(b"r/", b"0" * 16, ("x",), False, IndexState.BUILDING)
CATALOG_KEY = row_head(CATALOG, b"r/") + shard_tags(NSHARDS)[0]
MISFIT = [
    commit(1, BatchWrite(Op.PUT, CATALOG_KEY, encode_catalog([INDEX])), ticket=1),
    write(2, Op.PUT, b"r/1", b'{"x": 1'),
]


def unique_catalog(seq, state):
    catalog = encode_catalog([Index(b"r/", INDEX.id, ("x",), True, state)])
    return commit(seq, BatchWrite(Op.PUT, CATALOG_KEY, catalog), ticket=1)


RECORD = BatchWrite(Op.PUT, b"r/1", b'{"x": 1}')
ONCE = c.IdempotencyKey.named(b"once")
UNVERIFIED = [
    write(3, *RECORD[:3]),
    write(4, *RECORD[:3])._replace(idempotency_key=ONCE),
    write(5, *RECORD[:3])._replace(idempotency_key=ONCE),
    c.Batch(0, 1, 6, 1, (RECORD,)),
    commit(7, RECORD),
    c.Prepare(0, 1, 8, 1, TRANSACTION, 1, (), (RECORD,)),
]
UNIQUE_CHECKS = [
    unique_catalog(1, IndexState.BUILDING),
    c.IndexStep(0, b"r/", INDEX.id, 16),
    unique_catalog(2, IndexState.READY),
    *UNVERIFIED,
    *UNVERIFIED,  # The retries get the recorded rejections.
]
NOTE_SEQ = 2**60 + 60_000 * 64
IDLE_NOTES = {
    8: [
        write(5, Op.PUT, b"k", b"v"),
        c.OpenSession(0),
        c.Mutation(Op.DELETE, 0, 2, NOTE_SEQ, NOTE_SEQ, HIDDEN + b"idle/1/5", b"", 2**63 - 1),
    ],
    9: [write(5, Op.PUT, b"k", b"v"), c.NoteIdleSessions(0, ((1, 5, 60_000),))],
}
"""How leaders record that session 1 has been idle since its shard was a minute old, by level."""

SCRIPTS = {
    "an append to the head of a file": (append_to(HEAD), {1: "0.1.0", 2: "0.2.0", 3: "0.2.0"}),
    "a prepared TTL": (PREPARED_TTL, {3: "0.2.0", 4: "0.3.0"}),
    "a range delete": (range_delete(), {6: "0.4.0", 7: "0.6.0"}),
    "a range delete that defers": (range_delete(defers=True), {7: "0.6.0"}),
    "an append to a key with a TTL": (APPEND_WITH_TTL, {8: "0.9.0", 9: None}),
    "an append to a Redis collection": (append_to(MARK), {8: "0.9.0", 9: None}),
    "a renewal": (RENEWAL, {8: "0.9.0", 9: None}),
    "claims of locks": (CLAIMS, {8: "0.9.0", 9: None}),
    "a record that its index cannot hold": (MISFIT, {8: "0.9.0", 9: None}),
    "recorded demands for a unique check": (UNIQUE_CHECKS, {8: "0.9.0"}),
    "an idle note that is a session": (IDLE_NOTES[8], {8: "0.9.0"}),
    "an idle note": (IDLE_NOTES[9], {9: None}),
}
"""The commands of each log, and the release that applies them at each level. None is this code."""


def record(commands, level, release):
    start = [c.Configure(encode_config(CONFIG)), c.OpenSession(0)]
    raised = [c.RaiseFeatureLevel(level)] if level > 1 else []
    log = [[encode(command)] for command in (*start, *raised, *commands)]
    if release is None:
        answers, rows = replay(GID, NSHARDS, log)
    else:
        with TemporaryDirectory() as directory:
            [(answers, rows)] = replay_in(RELEASES[release], Path(directory), [(GID, NSHARDS, log)])
    return {
        "release": release,
        "commands": [command.hex() for (command,) in log],
        "results": [answer.hex() for answer in answers],
        "rows": {key.hex(): row.hex() for key, row in rows.items()},
    }


def main():
    logs = json.loads(LOGS.read_text()) if LOGS.exists() else {}
    for script, (commands, releases) in SCRIPTS.items():
        for level, release in releases.items():
            if (name := f"{script} at level {level}") not in logs:
                logs[name] = record(commands, level, release)
    LOGS.write_text(json.dumps(logs, indent=1) + "\n")


if __name__ == "__main__":
    main()

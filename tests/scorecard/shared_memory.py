"""Scorecard rows for the gets that a shared store's clients serve from shared memory."""

from collections.abc import Iterator

from tests.scorecard.edits import Edit
from tests.scorecard.trials import Row, tests

PROTOCOL = "tests/shardkv/node/test_row_table.py"
GENERATED = f"{PROTOCOL}::test_gets_are_linearizable_wherever_the_"
FOLLOWING = "tests/shardkv/node/test_row_mirror.py"
SHARING = "tests/shardkv/node/test_row_sharing.py"
TABLE = "shardkv.embedded.shared.row_table"
MIRROR = "shardkv.embedded.shared.row_mirror"
NODE = "shardkv.process.shared_node"

_ROWS = (
    (
        "the row table shows a batch's first key before it has removed the others",
        f"{GENERATED}node_is_paused",
        Edit(TABLE, "for key in keys:", "for key in {*keys} - {row[0] for row in rows}:"),
    ),
    (
        "a client reads a dead node's row table after the lease",
        f"{GENERATED}reader_is_paused",
        Edit(
            TABLE,
            "if not renewed_at <= self._clock() < renewed_at + LEASE_SECONDS:",
            "if not 0 <= renewed_at <= self._clock():",
        ),
    ),
    (
        "a paused reader returns a record that has been overwritten",
        f"{GENERATED}reader_is_paused",
        Edit(TABLE, "crc32(body, salt) != checksum or ", ""),
    ),
    (
        "a get returns the row of another key with the same hash",
        f"{GENERATED}node_is_paused",
        Edit(TABLE, "if body[_KEY_AT:value_at] != key:", "if False:"),
    ),
    (
        "a key takes a second slot in the row table, which a write leaves behind",
        f"{GENERATED}node_is_paused",
        Edit(TABLE, "if tag in tags:", "if False:"),
    ),
    (
        "a client maps a row table although its clock disagrees with the node's",
        PROTOCOL,
        Edit(TABLE, "if renewed_at <= self._clock() < renewed_at + LEASE_SECONDS:", "if True:"),
    ),
    (
        "keys that a prepared transaction has locked stay in the row table",
        FOLLOWING,
        Edit(MIRROR, 'b"o", b"v"),', 'b"o", b"p", b"v"),'),
    ),
    (
        "deleted and expired keys stay in the row table",
        FOLLOWING,
        Edit(
            MIRROR,
            "for row_key, row in rows.writes():",
            "for row_key, row in filter(all, rows.writes()):",
        ),
    ),
    (
        "the row table outlives a replica that has stopped",
        FOLLOWING,
        Edit("shardkv.group.server.group_machine", "self.row_observer.on_reset()", "pass"),
    ),
    (
        "a client can write to the shared memory",
        SHARING,
        Edit("labrpc.system.shared_memory", "seals = _SEAL_FUTURE_WRITE | ", "seals = "),
    ),
    (
        "a client uses the row table of another release or store",
        SHARING,
        Edit("labrpc.system.shared_memory", "message != expected or ", ""),
    ),
    (
        "a plain open writes during a killed node's lease",
        SHARING,
        Edit("shardkv.datadir.node_directory", "shared_files.wait_for_lease(directory)", "pass"),
    ),
    (
        "a shared store's node starts during its predecessor's lease",
        SHARING,
        Edit(NODE, "await asyncio.sleep(LEASE_SECONDS - time.thread_time())", "pass"),
    ),
    (
        "a node that was paused renews its lease for a directory that it has lost",
        SHARING,
        Edit(NODE, "rows.renew(before_check)", "rows.renew(monotonic_with_suspend())"),
    ),
    (
        "the loader adds locked keys to the row table",
        FOLLOWING,
        Edit("shardkv.embedded.shared.row_loader", "if held.can_fast_read:", "if True:"),
    ),
)


def rows() -> Iterator[Row]:
    for number, (what, test, edit) in enumerate(_ROWS, start=1):
        yield Row(f"SHM{number}", what, edit, ("test",), tests(test))

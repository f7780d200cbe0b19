"""Tests that read permission never allows a change, for keys that belong to another name.

These are file chunks and records, lock claims, siblings, Redis segments and channels, each of which
has its own branch in the authorization code. Ordinary keys are in
`tests/shardkv/node/auth/test_permission_matrix.py`.
"""

from itertools import product

import pytest

from shardkv.access.operations import authorize_operation
from shardkv.errors import PermissionDenied
from shardkv.protocol import commands as c
from shardkv.protocol.files import HIDDEN, Record, chunk_key, record_key
from shardkv.protocol.internal_keys import PUBSUB_PREFIX
from shardkv.protocol.kv import Proposal
from tests.support.users import user

FILE_ID = "0" * 32
CHUNK, RECORD = chunk_key(FILE_ID, 0), record_key(FILE_ID)
FORMS = (
    b"%b",
    b"{%b}",
    b"{%b}/lock/1",
    b"{%b}/copy/1",
    b"{%b}/list/1",
    b"{{%b}q}/list/1",
    b"{%b}x/copy/1",
    PUBSUB_PREFIX + b"%b}1f",
    PUBSUB_PREFIX + b"\0%b}1f",
    PUBSUB_PREFIX + b"{%b}:",
    HIDDEN + b"%b",
)
KEYS = [CHUNK, RECORD, *[form % name for form in FORMS for name in (b"a/1", b"b/1", b"b")]]
PREFIXES = sorted({key[:length] for key in KEYS for length in range(len(key) + 1)})
GRANTS = [(), (b"",), (b"a/",), (b"b/",), (b"b",), (b"{",), (b"{a/1}",), (b"\0",), (b"\xff",)]


@pytest.mark.long_except("(b'{',)")
@pytest.mark.parametrize("writes", GRANTS, ids=repr)
def test_read_prefixes_do_not_affect_what_a_user_may_change(writes):
    def decisions(reads):
        permissions = user("u", reads=reads, writes=writes).permissions
        checks = permissions.may_write, permissions.may_write_hinted, permissions.may_delete_prefix
        return {(check.__name__, key) for check in checks for key in PREFIXES if check(key)}

    without_reads = decisions(())
    assert bool(without_reads) == bool(writes)
    for reads in GRANTS:
        assert decisions(reads) == without_reads, reads


@pytest.mark.parametrize("writes", GRANTS, ids=repr)
def test_prefix_may_be_deleted_only_if_every_key_in_it_may_be_written(writes):
    permissions = user("u", writes=writes).permissions

    for prefix in filter(permissions.may_delete_prefix, PREFIXES):
        assert all(permissions.may_write(key) for key in KEYS if key.startswith(prefix)), prefix


def commands_that_change(key, value):
    """Yield each command that can change a key, with its form: what it does, and in what."""
    numbers = 0, 1, 1, 1
    for op, version, ttl in product(c.Op, (None, 0, 7), (None, 0, 5000)):
        write, form = c.BatchWrite(op, key, value, version, ttl), (op.name, version, ttl)
        yield (*form, "transaction"), c.Commit(*numbers, (c.Participant(0, (), (write,)),))
        yield (*form, "transaction"), c.Prepare(*numbers, c.TransactionId(1, 1, 1), 1, (), (write,))
        if ttl is None:
            yield (*form, "batch"), c.Batch(*numbers, (write,))
            yield (*form, "single"), c.Mutation(op, *numbers, key, value, version)
    yield ("add",), c.Commit(*numbers, (c.Participant(0, (), (c.Addition(key, 1, 0, 5000),)),))
    for each in (value, None):
        yield ("hinted",), c.HintedWrite(*numbers, key, each, None, c.NO_STAMP)
    yield ("delete range",), c.DeleteRange(*numbers, key, b"", None, 1)
    yield ("renew",), c.RenewTtls(0, ((key, 1),))
    for name, ttl in (("renew", None), ("persist", 0), ("expire", 5000)):
        yield (name,), c.RenewTtls(0, ((key, 1),), (ttl,), 1, 1, 1)


def is_authorized(one, command):
    try:
        authorize_operation(one.permissions, Proposal(b"", command))
    except PermissionDenied:
        return False
    return True


READER, WRITER = user("reader", reads=[b""]), user("writer", reads=[b""], writes=[b"b/"])
CREATE_CHUNK = ("PUT", 0, 5000, "transaction")
PUT_RECORD = {("PUT", 0, None, "single"), ("PUT", 7, None, "single")}


@pytest.mark.parametrize(
    ("one", "key", "file", "allowed"),
    [
        (user("no keys"), CHUNK, b"b/f", set()),
        (READER, CHUNK, b"b/f", {("renew",)}),
        (READER, RECORD, b"b/f", set()),
        (WRITER, CHUNK, b"b/f", {("renew",), ("persist",), CREATE_CHUNK}),
        (WRITER, RECORD, b"b/f", PUT_RECORD),
        (WRITER, RECORD, b"a/f", set()),
        (WRITER, HIDDEN + b"other", b"b/f", set()),
        (WRITER, b"a/1", b"b/f", set()),
    ],
    ids=lambda value: getattr(value, "name", ""),
)
def test_only_the_documented_changes_to_file_rows_are_allowed(one, key, file, allowed):
    """The table is in `shardkv/access/operations.py`."""
    for form, command in commands_that_change(key, Record(file, 2).encode()):
        assert is_authorized(one, command) == (form in allowed), command

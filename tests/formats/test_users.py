"""Tests for the golden user tables and the golden `token-usage` file.

Version 0.3.0 encoded `users-1.msgpack`. `users-2.msgpack` has the same users after an expiry time
and a backup permission were added, and `users-3.msgpack` after permissions on exact keys were.
"""

from pathlib import Path

import msgpack
import pytest

from shardkv.access.table import (
    ANYBODY,
    SecretKind,
    StoredSecret,
    User,
    UserTable,
    decode_table,
    encode_table,
)
from shardkv.datadir import token_usage_file
from shardkv.errors import BadCommand

HERE = Path(__file__).parent
TOKEN = StoredSecret(SecretKind.TOKEN, bytes(range(32)))
PASSWORD = StoredSecret(SecretKind.PASSWORD, bytes(range(32, 64)))
OPS = User("ops", is_operator=True, certificates=("ops.example",), secrets=(PASSWORD,))
WEB = User("web", reads=(b"shared/",), writes=(b"web/",), secrets=(TOKEN,))
FIRST = UserTable(bytes(range(16)), (User(ANYBODY), OPS, WEB))
EXPIRING = WEB._replace(secrets=(TOKEN._replace(expires=1_800_000_000),))
SECOND = FIRST.with_user(EXPIRING._replace(can_back_up=True))
THIRD = SECOND.with_user(WEB._replace(read_keys=(b"tenant/1",), write_keys=(b"tenant/2",)))


@pytest.mark.parametrize(("number", "table"), [(1, FIRST), (2, SECOND), (3, THIRD)])
def test_a_table_is_read_and_written_unchanged(number: int, table: UserTable) -> None:
    golden = (HERE / f"users-{number}.msgpack").read_bytes()

    assert decode_table(golden) == table
    assert encode_table(table) == golden


@pytest.mark.parametrize("user", [EXPIRING, WEB._replace(can_back_up=True)])
def test_each_new_field_needs_format_2(user: User) -> None:
    number, *rest = msgpack.unpackb(encode_table(FIRST.with_user(user)))

    assert number == 2
    for other in (1, 3):
        with pytest.raises(BadCommand):
            decode_table(msgpack.packb([other, *rest]))


@pytest.mark.parametrize("field", ["read_keys", "write_keys"])
def test_an_exact_key_needs_a_format_that_older_versions_reject(field: str) -> None:
    table = FIRST.with_user(WEB._replace(**{field: (b"tenant/1",)}))

    assert msgpack.unpackb(encode_table(table))[0] == 3


def test_last_use_times_are_read_and_written_unchanged(tmp_path: Path) -> None:
    times = {TOKEN.id: 1_800_000_000}

    token_usage_file.write(tmp_path, times)

    written = (tmp_path / token_usage_file.FILE).read_bytes()
    assert written == (HERE / "token-usage-1.json").read_bytes()
    assert token_usage_file.read(tmp_path) == times

"""Tests scripts on large collections, for users whose permissions cover only some keys."""

from collections.abc import Iterator
from typing import Any, NamedTuple

import pytest
from redis.exceptions import NoPermissionError

import shardkv
from shardkv.sync import Store
from tests.processes.test_redis_users import TlsGateway, door  # noqa: F401
from tests.support.processes import wait_for
from tests.support.redis_large import ADD, KINDS, READ_ALL

pytestmark = pytest.mark.release
CALL = "return redis.call(unpack(ARGV))"
FILL = """for n = 1, 100 do
    local words = {}
    for at, word in ipairs(ARGV) do
        words[at] = word:gsub('MEMBER', n .. string.rep('x', 1000)):gsub('NUMBER', n)
    end
    redis.call(unpack(words))
end"""


class Users(NamedTuple):
    writer: Any
    reader: Any
    other: Any
    ops: Store


@pytest.fixture(scope="module")
def users(door: TlsGateway) -> Iterator[Users]:  # noqa: F811
    with (
        door.user("writer", "--write", "web/") as writer,
        door.user("reader", "--read", "web/") as reader,
        door.user("other", "--write", "other/") as other,
        shardkv.connect(door.cluster.endpoints, tls=door.files, token=door.cluster.token) as ops,
    ):
        yield Users(writer, reader, other, ops)


@pytest.mark.parametrize("kind", KINDS)
def test_a_script_has_its_users_permissions_and_frees_segments(users: Users, kind: str) -> None:
    writer, reader, other, ops = users
    key = f"web/{kind}"
    read, add = READ_ALL[kind].format(key).split(), ADD[kind].format(key, "new", 999).split()

    def segments() -> list[bytes]:
        return [row.key for row in ops.list(f"{{{key}}}/list/")]

    for replace in (
        ("DEL", key),
        ("EVAL", CALL, 0, "SET", key, "v"),
        ("EVAL", CALL, 0, "DEL", key),
    ):
        writer.delete(key)
        writer.eval(FILL, 0, *ADD[kind].format(key, "MEMBER", "NUMBER").split())
        assert segments()
        found = reader.eval(CALL, 0, *read)
        assert len(found) == (200 if kind in ("hash", "zset") else 100)
        assert writer.eval(CALL, 0, *read) == found
        for client, words in ((other, read), (reader, add)):
            with pytest.raises(NoPermissionError):
                client.eval(CALL, 0, *words)

        writer.execute_command(*replace)
        wait_for(lambda: not segments(), f"the removal of the segments after {replace}")

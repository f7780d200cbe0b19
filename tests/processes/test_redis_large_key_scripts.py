"""Tests scripts on large collections, for users whose permissions cover only some keys."""

from collections.abc import Iterator
from typing import Any, NamedTuple

import pytest
from redis.exceptions import NoPermissionError

import shardkv
from shardkv.store.blocking_store import Store
from tests.support import tls_gateways
from tests.support.processes import wait_for
from tests.support.redis_large import ADD, KINDS, READ_ALL
from tests.support.tls_gateways import TlsGateway

tls_gateway = tls_gateways.tls_gateway  # the fixture

pytestmark = pytest.mark.long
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
def users(tls_gateway: TlsGateway) -> Iterator[Users]:
    with (
        tls_gateway.user("writer", "--write", "web/") as writer,
        tls_gateway.user("reader", "--read", "web/") as reader,
        tls_gateway.user("other", "--write", "other/") as other,
        shardkv.connect(
            tls_gateway.cluster.endpoints, tls=tls_gateway.files, token=tls_gateway.cluster.token
        ) as ops,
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

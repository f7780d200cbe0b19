"""Tests the collections that a gateway of 0.3.0 has stored, with a real Redis as the model."""

from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import NamedTuple

import pytest
import redis

from tests.support.cluster_operations import bootstrapped_by
from tests.support.processes import Cluster
from tests.support.redis_gateways import gateway
from tests.support.redis_mirror import READ_ALL, Command, compare, connected, read_all, send
from tests.support.redis_wire import real_server
from tests.support.versions import RELEASE_0_3, version_of

pytestmark = pytest.mark.long
LARGE = dict.fromkeys(READ_ALL, 3_400) | {"list": 8_000, "stream": 3_000}
"""The number of items with which each kind of collection is near the size limit of 0.3.0."""


class Servers(NamedTuple):
    new: redis.Redis
    real: redis.Redis
    cluster: Cluster


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Servers]:
    program = version_of(RELEASE_0_3, tmp_path_factory.mktemp("old"))
    with ExitStack() as stack:
        port = stack.enter_context(real_server(tmp_path_factory.mktemp("real")))
        real = stack.enter_context(connected(f"redis://127.0.0.1:{port}"))
        directory = tmp_path_factory.mktemp("upgrade")
        cluster = stack.enter_context(bootstrapped_by(Path(program[-1]), directory, groups=2))
        with gateway(cluster, program) as url, connected(url) as old:
            compare(old, real, add("list", "app/list", range(600)))
            for kind in READ_ALL:
                for key, count in ((f"large-{kind}", LARGE[kind]), (f"small-{kind}", 30)):
                    compare(old, real, add(kind, key, range(count)))
                    one_by_one(old, real, edit(kind, key, range(count)))
        for name in cluster.nodes:
            cluster.kill(name)
        for name in cluster.nodes:
            cluster.restart(name)
        cluster.wait_until_healthy()
        new = stack.enter_context(connected(stack.enter_context(gateway(cluster))))
        yield Servers(new, real, cluster)


def item(number: int) -> str:
    return f"{number:07}" * 28


def add(kind: str, key: str, numbers: range) -> list[Command]:
    """Return commands that add about 200 bytes for each number."""
    if kind == "stream":
        return [("XADD", key, f"{n + 1}-1", "f", item(n)) for n in numbers]
    name, words = {
        "hash": ("HSET", lambda n: (n, item(n))),
        "set": ("SADD", lambda n: (item(n),)),
        "zset": ("ZADD", lambda n: (n % 97, item(n))),
        "list": ("RPUSH", lambda n: (item(n),)),
    }[kind]
    parts = [numbers[at : at + 500] for at in range(0, len(numbers), 500)]
    return [(name, key, *[word for n in part for word in words(n)]) for part in parts]


def edit(kind: str, key: str, numbers: range) -> list[Command]:
    """Return commands of every kind that changes a collection, once it has these numbers."""
    a, b, c, d = [numbers[len(numbers) * n // 5] for n in range(1, 5)]
    some = len(numbers) // 10
    commands: dict[str, list[Command]] = {
        "hash": [("HDEL", key, a, b, b), ("HSET", key, c, "", c, "x"), ("HINCRBY", key, "n", 2)],
        "set": [("SREM", key, item(a), item(b), item(b)), ("SADD", key, item(a), "")],
        "zset": [
            ("ZINCRBY", key, 0.5, item(a)),
            ("ZREM", key, item(b), item(b)),
            ("ZPOPMIN", key, 2),
            ("ZREMRANGEBYRANK", key, some, 2 * some),
        ],
        "list": [
            ("LPUSH", key, *map(item, range(-some, 0))),
            ("LSET", key, len(numbers) // 2, "set"),
            ("LINSERT", key, "BEFORE", item(b), item(c)),
            ("LINSERT", key, "AFTER", item(d), "inserted"),
            ("LREM", key, 0, item(c)),
            ("LPOP", key, some // 2),
            ("RPOP", key, some // 3),
            ("LTRIM", key, some, -some),
            ("LMOVE", key, key, "LEFT", "RIGHT"),
            ("LPUSH", key, "first"),
        ],
        "stream": [
            ("XGROUP", "CREATE", key, "g", 0),
            ("XGROUP", "CREATE", key, "other", 0),
            ("XREADGROUP", "GROUP", "g", "ada", "COUNT", 3 * some, "STREAMS", key, ">"),
            ("XREADGROUP", "GROUP", "g", "bo", "COUNT", 4 * some, "STREAMS", key, ">"),
            ("XREADGROUP", "GROUP", "other", "cy", "COUNT", some, "STREAMS", key, ">"),
            ("XACK", key, "g", f"{a + 1}-1", f"{a + 1}-1"),
            ("XCLAIM", key, "g", "cy", 0, f"{b + 1}-1", f"{c + 1}-1"),
            ("XDEL", key, f"{c + 1}-1", f"{d + 1}-1"),
            ("XTRIM", key, "MINID", numbers[some]),
            ("XGROUP", "DELCONSUMER", key, "other", "cy"),
        ],
    }
    return commands[kind]


def one_by_one(ours: redis.Redis, real: redis.Redis, commands: list[Command]) -> None:
    """Commit each command separately, so that the stored value has appended effects."""
    for command in commands:
        compare(ours, real, [command])


@pytest.mark.parametrize("kind", READ_ALL)
def test_a_value_near_the_old_limit_is_read_and_grows(servers: Servers, kind: str) -> None:
    new, real, _ = servers
    key, count = f"large-{kind}", LARGE[kind]
    compare(new, real, read_all(kind, key))

    one_by_one(new, real, add(kind, key, range(count, count + 1)))
    compare(new, real, read_all(kind, key))
    compare(new, real, add(kind, key, range(count + 1, count + 2_000)))
    one_by_one(new, real, edit(kind, key, range(count + 2_000)))
    compare(new, real, read_all(kind, key))


@pytest.mark.parametrize("kind", READ_ALL)
def test_a_small_value_is_read_and_changed(servers: Servers, kind: str) -> None:
    new, real, _ = servers
    key, numbers = f"small-{kind}", range(30, 60)
    compare(new, real, read_all(kind, key))
    one_by_one(new, real, add(kind, key, numbers) + edit(kind, key, numbers))
    compare(new, real, read_all(kind, key))


def test_an_export_of_a_prefix_has_the_segments_of_both_versions(
    servers: Servers, tmp_path: Path
) -> None:
    new, real, cluster = servers
    compare(new, real, add("zset", "app/zset", range(600)))
    assert cluster.cli("export", "app/", str(tmp_path)).status == 0
    send(new, [("DEL", "app/list", "app/zset")])

    for prefix in ("", "copy/"):
        assert cluster.cli("import", str(tmp_path / "keys.jsonl"), "--prefix", prefix).status == 0
        for kind in ("list", "zset"):
            found = send(new, read_all(kind, f"{prefix}app/{kind}"))
            assert found == send(real, read_all(kind, f"app/{kind}"))
        send(new, [("DEL", "app/list", "app/zset")])

"""Random commands on large keys beside a real Redis, while gateways and nodes are killed.

The segments have their real sizes. For a longer run, set `REDIS_MEMBERS=40000`, `REDIS_ROUNDS=2000`
and `REDIS_SEED`.
"""

import os
from contextlib import ExitStack
from itertools import count
from pathlib import Path
from random import Random
from typing import Any

import pytest

from tests.support.processes import Cluster, run, running
from tests.support.redis_gateways import gateway
from tests.support.redis_mirror import READ_ALL, Command, compare, connected, read_all
from tests.support.redis_wire import real_server

pytestmark = pytest.mark.long
MEMBERS = int(os.environ.get("REDIS_MEMBERS", "4000"))
ROUNDS = int(os.environ.get("REDIS_ROUNDS", "120"))
SEED = int(os.environ.get("REDIS_SEED", "0"))
KILLS = 2

# Lowercase words are placeholders (`Writer.word`). A `*` repeats the words that follow it.
COMMANDS = {
    "hash": """HSET k * m m|HSET k m v|HDEL k * m|HDEL k m|HGET k m|HMGET k * m|HLEN k|HSETNX k m v
        HINCRBY k m c|HSTRLEN k m""",
    "set": """SADD k * m|SADD k v|SREM k * m|SREM k m|SMISMEMBER k * m|SCARD k|SMOVE k o m
        SMOVE o k m|SINTER k o|SDIFF o k""",
    "zset": """ZADD k * i m|ZADD k i v|ZADD k GT CH * i m|ZINCRBY k i m|ZREM k * m|ZPOPMIN k c
        ZPOPMAX k c|ZREMRANGEBYRANK k r|ZREMRANGEBYSCORE k r|ZRANK k m|ZMSCORE k * m|ZCOUNT k i i
        ZRANGE k r WITHSCORES|ZREVRANGEBYSCORE k i i LIMIT c c|ZRANGESTORE o k r|ZCARD k
        ZINTER 2 k o WITHSCORES""",
    "list": """RPUSH k * m|LPUSH k * m|RPUSH k v|LPUSH k v|LPOP k c|RPOP k c|LSET k i v|LINDEX k i
        LINSERT k BEFORE m v|LREM k 0 m|LREM k -1 m|LTRIM k c -2|LMOVE k o LEFT RIGHT|LRANGE k r
        RPOPLPUSH o k|LPOS k m|LLEN k""",
    "stream": """XADD k n m v|XADD k n * m m|XDEL k * d|XTRIM k MINID c|XRANGE k d + COUNT c|XLEN k
        XREVRANGE k d - COUNT c|XREADGROUP GROUP g u COUNT c STREAMS k >|XACK k g * d|XPENDING k g
        XREADGROUP GROUP g u COUNT 2000 STREAMS k >|XCLAIM k g u 0 d d JUSTID|XPENDING k g d + c u
        XAUTOCLAIM k g u 0 d COUNT 20 JUSTID|XGROUP DELCONSUMER k g u""",
}
FILL = {"hash": "HSET k m m", "set": "SADD k m", "zset": "ZADD k i m", "list": "RPUSH k m"}


class Writer:
    """Generates commands for the key `KIND` and a smaller one, `KIND-other`."""

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._ids = count(1)

    def fill(self, kind: str) -> list[Command]:
        if kind == "stream":
            adds = [self._command(kind, "XADD k n m m") for _ in range(MEMBERS)]
            return [*adds, ("XGROUP", "CREATE", kind, "g", 0)]
        name, _, words = FILL[kind].split(maxsplit=2)
        return [
            self._command(kind, f"{name} k" + f" {words}" * 2000) for _ in range(MEMBERS // 2000)
        ]

    def some(self) -> list[Command]:
        rng, commands = self._rng, []
        kinds = rng.sample(sorted(COMMANDS), 2)
        for kind in rng.choices(kinds, k=rng.choice((1, 1, 3, 12))):
            if rng.random() < 0.01:
                away = rng.choice(("RENAME k moved", "COPY k moved"))
                commands += [self._command(kind, each) for each in (away, "RENAME moved k")]
            else:
                patterns = COMMANDS[kind].replace("\n", "|").split("|")
                commands.append(self._command(kind, rng.choice(patterns)))
        return commands

    def _command(self, kind: str, pattern: str) -> Command:
        once, _, repeated = pattern.partition("*")
        words = once.split() + repeated.split() * self._rng.choice((1, 5, 40, 400))
        return [each for word in words for each in self.word(kind, word)]

    def word(self, kind: str, word: str) -> list[Any]:
        rng = self._rng
        match word:
            case "k" | "o":  # The large key and the other one.
                return [kind if word == "k" else f"{kind}-other"]
            case "m":  # A member, which may exist.
                return [f"member:{rng.randrange(2 * MEMBERS):020}"]
            case "v":  # An element that may be larger than a root or a leaf.
                return [rng.randbytes(rng.choice((0, 9, 9, 300, 5_000, 40_000, 200_000)))]
            case "i":  # An index or a score.
                return [rng.randrange(-MEMBERS, MEMBERS)]
            case "c":  # A count.
                return [rng.choice((1, 2, 30, 300))]
            case "r":  # A range of indexes or scores.
                return [start := rng.randrange(MEMBERS), start + rng.choice((0, 20, 400))]
            case "n" | "d":  # A new stream ID, and one that may exist.
                return [f"{next(self._ids) if word == 'n' else rng.randrange(MEMBERS)}-1"]
            case "u":
                return [rng.choice(("ada", "bo", "cy"))]
        return [word]


def kill_a_leader(cluster: Cluster, group: int) -> None:
    async def leader() -> str:
        async with cluster.status_poller() as poller:
            return await poller.leader(group)

    cluster.kill(name := run(leader()))
    cluster.restart(name)
    cluster.wait_until_healthy()


def test_large_keys_answer_like_redis_while_gateways_and_nodes_are_killed(tmp_path: Path) -> None:
    rng = Random(SEED)
    writer = Writer(rng)
    with ExitStack() as stack:
        port = stack.enter_context(real_server(tmp_path))
        real = stack.enter_context(connected(f"redis://127.0.0.1:{port}"))
        cluster = stack.enter_context(running(tmp_path / "cluster", groups=2))
        owners = [stack.enter_context(ExitStack()) for _ in range(2)]

        def restart_gateway(at: int) -> Any:
            owners[at].close()
            return owners[at].enter_context(connected(owners[at].enter_context(gateway(cluster))))

        clients = [restart_gateway(at) for at in range(2)]
        for kind in READ_ALL:
            compare(rng.choice(clients), real, writer.fill(kind))
        for phase in range(KILLS + 1):
            for _ in range(ROUNDS // (KILLS + 1)):
                way = rng.choice(("pipeline", "multi", "script"))
                compare(rng.choice(clients), real, writer.some(), way)
            if phase < KILLS:
                clients[phase % 2] = restart_gateway(phase % 2)
                kill_a_leader(cluster, 1 + phase % 2)

        uncached = restart_gateway(0)
        for kind in READ_ALL:
            compare(uncached, real, read_all(kind, kind))

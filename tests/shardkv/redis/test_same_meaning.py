"""Tests that every reply of the gateway is one that a real Redis server could give, or an error.

A concurrent history must have an order in which Redis gives the same replies, and which keeps the
order of each connection. Generated dialogues between several clients must match reply by reply.
Keys of one type lie in different groups.
"""

# ruff: noqa: E501, ASYNC110
import asyncio
import re
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import cache
from itertools import count
from math import inf
from random import Random
from typing import Any, NamedTuple

import pytest

from simulator.linearizability import ILLEGAL, check_linearizable
from tests.support.redis_cluster import (
    ONE_NODE_EACH,
    Client,
    Error,
    RealClient,
    World,
    run_with_gateways,
)
from tests.support.redis_recordings import expand
from tests.support.redis_wire import real_server

UNORDERED = ("SUNION", "SINTER", "SDIFF")


@pytest.fixture(scope="module")
def port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    with real_server(tmp_path_factory.mktemp("redis")) as port:
        yield port


def comparable(reply: Any, command: str) -> Any:
    return sorted(reply) if isinstance(reply, list) and command.startswith(UNORDERED) else reply


# Concurrent histories

WORKLOADS = {
    "strings": (
        "MSET A X B X", "MSET A X B X", "MGET A B", "MGET A B", "EXISTS A B", "DEL A B",
        "MSETNX A X B X", "STRLEN B",
    ),
    "pipelines": ("SET A X;SET B X", "SET B X;SET A X", "GET A;GET B", "GET B;GET A", "GET A"),
    "counters": ("INCR A", "INCR B", "INCR A;INCR B", "GET B;GET A", "SETNX A 5", "DEL B"),
    "renames": ("MSETNX A X", "RENAME A B", "RENAME B A", "MGET A B", "EXISTS A B", "GET A;GET B"),
    "sets": ("SADD A m", "SMOVE A B m", "SMOVE B A m", "SUNION A B", "SINTER A B", "SCARD A;SCARD B"),
    "lists": ("RPUSH A X", "RPOPLPUSH A B", "LPOP B", "LLEN A;LLEN B", "LLEN B;LLEN A", "DEL A B"),
}  # fmt: skip
"""A and B are the keys, and X is a unique value. Semicolons separate pipelined commands."""


class Operation(NamedTuple):
    """A command, and its position among those of its connection that must have taken effect."""

    command: str
    connection: int
    position: int | None
    reply: Any
    began: float
    ended: float


class Redis:
    """The linearizability checker's model, whose steps a real server takes.

    A state has the serialized keys, and the number of commands that each connection has run.
    """

    blind = False

    def __init__(self, client: RealClient, keys: list[str]) -> None:
        self.start = (None,) * len(keys), (0,) * 16
        self._client, self._keys = client, keys
        self._run = cache(self._run_on_server)

    def _run_on_server(self, values: tuple[str | None, ...], command: str) -> Any:
        pairs = zip(self._keys, values, strict=True)
        restores = [["RESTORE", key, "0", value] for key, value in pairs if value is not None]
        sent = ["FLUSHALL", *restores, command, *[f"DUMP {key}" for key in self._keys]]
        self._client.send(*sent)
        reply, *dumps = [self._client.receive() for _ in sent][1 + len(restores) :]
        return comparable(reply, command), tuple(dumps)

    def step(self, state: Any, operation: Operation) -> Any:
        values, progress = state[0], [*state[1]]
        if operation.position is not None:
            if progress[operation.connection] != operation.position:
                return ILLEGAL
            progress[operation.connection] += 1
        reply, values = self._run(values, operation.command)
        if operation.ended < inf and reply != operation.reply:
            return ILLEGAL
        return values, tuple(progress)

    def is_read(self, operation: Operation) -> bool:
        return False  # Even a read advances its connection.


async def record_history(
    world: World, workload: str, seed: int, length: int
) -> tuple[list[str], list[Operation]]:
    rng, time = Random(seed), asyncio.get_running_loop().time
    keys, values = await world.key_in_each_group("key"), count()
    operations: list[Operation] = []

    def pipeline() -> list[str]:
        text = ";".join(rng.choices(WORKLOADS[workload], k=rng.choice((1, 1, 2))))
        names = {"A": keys[0], "B": keys[1], "X": f"v{next(values)}"}
        return [" ".join([names.get(w, w) for w in each.split()]) for each in text.split(";")]

    async def stall() -> None:
        node = world.cluster.nodes[rng.choice(("n2", "n3"))]
        node.pause()
        await asyncio.sleep(rng.choice((0.05, 2, 5)))
        node.resume()

    async def use(number: int) -> None:
        client, positions = world.client(number % 2), count()
        for _ in range(length):
            commands, began = pipeline(), time()
            client.send(*commands)
            for command in commands:
                reply = comparable(await client.next(), command)
                if isinstance(reply, Error) and reply.startswith("OUTCOMEUNKNOWN"):
                    operations.append(Operation(command, number, None, None, began, inf))
                elif not (isinstance(reply, Error) and reply.startswith("TRYAGAIN")):
                    at = next(positions)
                    operations.append(Operation(command, number, at, reply, began, time()))
            await asyncio.sleep(rng.uniform(0, 0.003))

    async def break_connection() -> None:
        """Only a prefix of these commands may take effect."""
        client, commands = world.client(), [*pipeline(), *pipeline()]
        operations.extend(
            [Operation(c, 15, at, None, time(), inf) for at, c in enumerate(commands)]
        )
        client.send(*commands)
        await asyncio.sleep(rng.choice((0, 0.002, 0.3)))
        client.close()

    async def disturb() -> None:
        await asyncio.sleep(rng.uniform(0, length * 0.004))
        await asyncio.gather(stall(), break_connection())

    await asyncio.gather(disturb(), *map(use, range(4)))
    return keys, operations


def check_history(port: int, workload: str, seed: int, length: int) -> None:
    keys, operations = run_with_gateways(
        lambda world: record_history(world, workload, seed, length),
        seed=seed,
        placement=ONE_NODE_EACH,
    )

    assert len(operations) > 3 * length
    with closing(RealClient(port)) as client:
        check_linearizable(operations, Redis(client, keys))


@pytest.mark.parametrize("workload", WORKLOADS)
def test_redis_could_have_given_the_replies_of_a_concurrent_history(
    port: int, workload: str
) -> None:
    check_history(port, workload, 0, 25)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(1, 5))
@pytest.mark.parametrize("workload", WORKLOADS)
def test_redis_could_have_given_the_replies_of_a_long_history(
    port: int, workload: str, seed: int
) -> None:
    check_history(port, workload, seed, 60)


# Dialogues

DIALOGUES = {
    "waiters": """
        1? {BLPOP A 0|BRPOP B A 0|BLMOVE A B LEFT LEFT 0} / 2 {RPUSH A x|LPUSH A x;LPUSH A y|RPUSH A x y};{LPOP A|LLEN A|DEL A};LRANGE A 0 -1;LLEN B / 1!
        1? BLPOP A 0 / 2 MULTI;RPUSH A x;LPOP A;RPUSH A y;EXEC;LPOP A / 1!
        1? BLPOP A 0 / 2 RPUSH B x;RENAME B A;LPOP A / 1!
        1? BLPOP A 0 / 3? BLPOP A 0 / 2 RPUSH A x y z;LPOP A / 1! / 3!
        1? BRPOPLPUSH A B 0 / 3? BLPOP B 0 / 2 RPUSH A x;LLEN A / 1! / 3!
        1? BZPOPMIN A 0 / 2 ZADD A 2 x;ZADD A 1 y;ZPOPMIN A / 1!
        1? XREAD BLOCK 0 STREAMS A $ / 2 XADD A 1 f v;{XADD A 2 f v|DEL A} / 1!
    """,
    "listings": """
        1 {PING|SET A x};MULTI;{SET B x|DEL A|RENAME A B|SET B x;DEL B|MOVE A 1|SADD B x;DEL A};{KEYS *|KEYS B|DBSIZE|SCAN 0 MATCH B|SCAN 0 TYPE set};EXEC
        1 SET A x;MULTI;{DEL A|RENAME A B|MOVE A 1;SELECT 1};RANDOMKEY;SELECT 0;EXEC
    """,
    "watches": """
        1 {PING|SET A x};WATCH A / 2 {SET A y;DEL A|MULTI;RPUSH A y;LPOP A;EXEC|MSET A y B y;DEL A B|DEL A|SET B y;DEL B|SETNX A y} / 1 MULTI;SET B z;EXEC
        1 WATCH A / 2 SET A y / 2 DEL A / 1 {PING|UNWATCH|WATCH A};MULTI;EXEC
    """,
    "messages": """
        1 SUBSCRIBE A / 1 PSUBSCRIBE {A*|k*} / 2 MULTI;PUBLISH A 1;PUBLISH A 2;EXEC / 1! / 1! / 1! / 1!
        1 PSUBSCRIBE B* / 1 SUBSCRIBE B / 2 PUBLISH B 1;PUBLISH B 2 / 1! / 1! / 1! / 1!
    """,
    "limits": """
        1 {SET A x EX|SET A x;EXPIRE A|SET A x;GETEX A EX} {315360000|315360001|630720000} / 1 TTL A
        1 SET A x;WAIT {0|1|2} 10
        1 {READONLY|READWRITE}
    """,
}
"""One dialogue per line, whose braces hold alternatives. Slashes separate its steps.

A step starts with a client's number. The client sends a pipeline and reads its replies, or with
`?` sends a command that blocks, or with `!` reads one more reply.
"""


async def converse(connect: Callable[[], Client], dialogue: str, keys: list[str]) -> list[Any]:
    """Return the replies of all steps. Several keys in one reply are sorted."""
    clients = {number: connect() for number in "0123"}
    dialogue = re.sub(r"\b[AB]\b", lambda name: keys[name[0] == "B"], dialogue)
    replies: list[Any] = []
    blocked = 0
    await clients["0"].ask("FLUSHALL")
    for step in dialogue.split(" / "):
        head, _, text = step.partition(" ")
        client, commands = clients[head[0]], text.split(";")
        if head.endswith("!"):
            replies.append(await client.next())
            continue
        client.send(*commands)
        if head.endswith("?"):
            blocked += 1
            while f"blocked_clients:{blocked}" not in await clients["0"].ask("INFO clients"):
                await asyncio.sleep(0.001)
        else:
            replies += [await client.next() for _ in commands]
            if "KEYS *" in commands:
                replies[-1][-1].sort()
    for client in clients.values():
        client.close()
    return replies


@pytest.mark.parametrize("topic", DIALOGUES)
def test_dialogues_have_the_replies_of_redis(port: int, topic: str) -> None:
    dialogues = [each.strip() for each in expand(DIALOGUES[topic])]

    async def scenario(world: World) -> tuple[list[str], list[Any]]:
        keys = await world.key_in_each_group("key")
        return keys, [await converse(world.client, each, keys) for each in dialogues]

    keys, found = run_with_gateways(scenario, gateways=1, placement=ONE_NODE_EACH)

    different = {}
    for dialogue, replies in zip(dialogues, found, strict=True):
        expected = asyncio.run(converse(lambda: RealClient(port), dialogue, keys))
        # Nothing is compared after a refusal, since the two servers then have different data.
        end = next((at for at, each in enumerate(replies) if "limited to" in str(each)), None)
        if replies[:end] != expected[:end]:
            different[dialogue] = replies, expected
    assert different == {}

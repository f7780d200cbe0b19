"""Tests that commands on the general execution path are linearizable across several gateways."""

import asyncio
from math import inf
from random import Random
from typing import Any, NamedTuple

import pytest

from simulator.linearizability import ILLEGAL, check_linearizable
from tests.support.redis_cluster import Error, World, gateway_test, run_with_gateways
from tests.support.redis_keys import use_tiny_segments
from tests.support.seeds import some

ASKED = (
    "HINCRBY h n 1", "HGET h n", "HGET h n", "RPUSH q X X X", "RPUSH q X X X", "LPOP q",
    "BLPOP q 0.05", "RPOPLPUSH q r", "LRANGE q 0 -1", "LLEN r", "HINCRBY h n 1;LPOP q;LPOP r",
    "LLEN q;LLEN r",
)  # fmt: skip
"""X stands for a unique value. Several commands form one transaction."""


class Operation(NamedTuple):
    commands: list[str]
    answers: list[Any] | None
    began: float
    ended: float


class Server:
    """The linearizability checker's model: a counter and two lists."""

    start, blind = (0, (), ()), False

    def step(self, state: Any, operation: Operation) -> Any:
        count, lists = state[0], {"q": [*state[1]], "r": [*state[2]]}
        answers: list[Any] = []
        for name, key, *words in map(str.split, operation.commands):
            items = lists.get(key, [])
            count += name == "HINCRBY"
            items += words if name == "RPUSH" else []
            if name in ("HINCRBY", "HGET"):
                answers.append(count if name == "HINCRBY" else str(count) if count else None)
            elif name in ("RPUSH", "LLEN", "LRANGE"):
                answers.append([*items] if name == "LRANGE" else len(items))
            elif not items:
                answers.append(None)
            elif name == "RPOPLPUSH":
                lists["r"].insert(0, items.pop())
                answers.append(lists["r"][0])
            else:
                answers.append(items.pop(0) if name == "LPOP" else [key, items.pop(0)])
        if operation.answers not in (None, answers):
            return ILLEGAL
        return count, tuple(lists["q"]), tuple(lists["r"])

    def is_read(self, operation: Operation) -> bool:
        return all(each.startswith(("HGET", "LLEN", "LRANGE")) for each in operation.commands)


def history(seed: int, count: int, kills: bool) -> list[Operation]:
    async def scenario(world: World) -> list[Operation]:
        rng, time = Random(seed), asyncio.get_running_loop().time
        operations: list[Operation] = []

        async def use(number: int) -> None:
            client = world.client(number % 2)
            for at in range(count):
                text, began = rng.choice(ASKED), time()
                for place in range(3):
                    text = text.replace("X", f"{number}.{at}.{place}", 1)
                commands = text.split(";")
                sent = commands if len(commands) == 1 else ["MULTI", *commands, "EXEC"]
                answer = await client.ask(*sent)
                if not isinstance(answer, Error):
                    answers = [answer] if len(commands) == 1 else answer
                    operations.append(Operation(commands, answers, began, time()))
                elif not answer.startswith("TRYAGAIN"):
                    assert answer.startswith("OUTCOMEUNKNOWN"), answer
                    operations.append(Operation(commands, None, began, inf))
                await asyncio.sleep(rng.choice((0, 0, 0.01, 0.4 * kills)))

        await asyncio.gather(*map(use, range(4)), *([world.kill_leaders()] if kills else []))
        return operations

    return run_with_gateways(scenario, seed=seed)


@pytest.fixture(autouse=True)
def tiny_segments(monkeypatch: pytest.MonkeyPatch) -> None:
    use_tiny_segments(monkeypatch)


@pytest.mark.parametrize("seed", some(range(2)))
def test_history_across_two_gateways_is_linearizable(seed: int) -> None:
    operations = history(seed, 30, kills=False)

    assert len(operations) == 120
    check_linearizable(operations, Server())


@pytest.mark.long
def test_history_is_linearizable_under_leader_kills() -> None:
    operations = history(0, 80, kills=True)

    assert len(operations) > 300
    check_linearizable(operations, Server())


@gateway_test
async def test_rerun_after_a_missing_row_does_not_corrupt_the_cached_value(world: World) -> None:
    client = world.client()
    await client.ask("HSET h n 1", "RPUSH l a", "SET weight:a 1")

    assert await client.ask("MULTI", "HINCRBY h n 1", "SORT l BY weight:*", "EXEC") == [2, ["a"]]


@gateway_test
async def test_counter_expires_on_time_under_constant_increments(world: World) -> None:
    time = asyncio.get_running_loop().time
    client = world.client()
    for command in ("INCR a", "INCRBYFLOAT a 1"):
        await client.ask("SET a 1 PX 200")
        begun = time()
        while int(await client.ask(command)) > 1:
            assert time() - begun < 0.25, command


@gateway_test
async def test_write_that_may_still_commit_returns_outcome_unknown(world: World) -> None:
    client = world.client()
    await client.ask("INCR h")
    (shard,) = await world.kv.shards_of(["h"])
    assert world.kv._internals.config is not None
    leader = world.cluster.leader(world.kv._internals.config.shards[shard])
    others = [node for node in world.cluster.nodes.values() if node is not leader]
    for node in others:
        node.crash()

    answer = await client.ask("INCR h")
    await others[0].start()
    await asyncio.sleep(5)

    assert await client.ask("GET h") == "2"
    assert answer.startswith("OUTCOMEUNKNOWN")

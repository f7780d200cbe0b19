"""Commands of redis-py, which are the same for the gateway and for Redis."""

import itertools
import random
import time
from collections.abc import Iterable, Sequence
from typing import Any, Final

from bench.matrix.clients.base import RedisClient
from bench.matrix.dataset import PREFIX, Dataset
from bench.matrix.job import Jobs, Steps, Timed, expect, in_threads

LOAD: Final = "pipelined SET, per key"
LOAD_HASH: Final = "HSET of 1,000, per field"
LOAD_SORTED_SET: Final = "ZADD of 1,000, per member"
LOAD_LIST: Final = "RPUSH of 1,000, per item"
RATE_LIMIT: Final = (
    "local n = redis.call('INCR', KEYS[1]) redis.call('EXPIRE', KEYS[1], 60) return n"
)
SUBSCRIBE_SECONDS: Final = 0.3
WAIT_SECONDS: Final = 10
JOBS: Final = Jobs[RedisClient](LOAD)


def _thousands(keys: Sequence[str]) -> list[tuple[str, ...]]:
    return list(itertools.batched(keys, 1000, strict=True))


def _pipeline(client: RedisClient, commands: Iterable[Sequence[object]], *, atomic: bool) -> Any:
    pipeline = client.redis.pipeline(atomic)
    for command in commands:
        pipeline.execute_command(*command)
    return pipeline.execute()


@JOBS.add(LOAD, once=True)
def load(client: RedisClient, data: Dataset) -> Steps:
    values, parts = data.values, _thousands(data.keys)

    def call() -> None:
        for part in parts:
            commands = (("SET", key, values[key]) for key in part)
            expect(all(_pipeline(client, commands, atomic=False)), True)

    yield Timed(call, data.size)


@JOBS.add("SET")
def set_one(client: RedisClient, data: Dataset) -> Steps:
    yield Timed(lambda: expect(client.redis.set(*data.change_one()), True))


@JOBS.add("GET")
def get(client: RedisClient, data: Dataset) -> Steps:
    key, value = yield Timed(lambda: (key := data.pick(), client.redis.get(key)))
    expect(value, data.values[key])


@JOBS.add("SET EX")
def set_with_ttl(client: RedisClient, data: Dataset) -> Steps:
    yield Timed(lambda: client.redis.set(*data.change_one(), ex=3600))
    expect(client.redis.ttl(*data.changed) > 0, True)


@JOBS.add("INCR")
def increment(client: RedisClient, data: Dataset) -> Steps:
    totals = itertools.count(1)
    yield Timed(lambda: expect(client.redis.incr("counter"), next(totals)))


@JOBS.add("MSET of 100, per key")
def set_hundred(client: RedisClient, data: Dataset) -> Steps:
    yield Timed(lambda: client.redis.mset(data.change(100)), 100)
    expect(client.redis.mget(list(data.changed)), list(data.changed.values()))


@JOBS.add("MGET of 100, per key")
def get_hundred(client: RedisClient, data: Dataset) -> Steps:
    def call() -> tuple[list[str], object]:
        keys = [data.pick() for _ in range(100)]
        return keys, client.redis.mget(keys)

    keys, values = yield Timed(call, 100)
    expect(values, [data.values[key] for key in keys])


@JOBS.add("SCAN, per key")
def scan(client: RedisClient, data: Dataset) -> Steps:
    keys = yield Timed(lambda: set(client.redis.scan_iter(f"{PREFIX}*", 1000)), data.size)
    expect(len(keys), data.size)


@JOBS.add("DBSIZE")
def count(client: RedisClient, data: Dataset) -> Steps:
    expected = data.size + client.redis.exists("counter")
    yield Timed(lambda: expect(client.redis.dbsize(), expected))


@JOBS.add("MULTI of 2 INCR")
def transaction(client: RedisClient, data: Dataset) -> Steps:
    totals, commands = itertools.count(1), [("INCR", "a"), ("INCR", "b")]
    yield Timed(lambda: expect(_pipeline(client, commands, atomic=True), [next(totals)] * 2))


@JOBS.add("EVALSHA, rate limit")
def script(client: RedisClient, data: Dataset) -> Steps:
    totals, rate_limit = itertools.count(1), client.redis.register_script(RATE_LIMIT)
    yield Timed(lambda: expect(rate_limit(["limit"]), next(totals)))


@JOBS.add("lock and release")
def lock(client: RedisClient, data: Dataset) -> Steps:
    def call() -> None:
        with client.redis.lock("mutex", timeout=15, blocking=False):
            pass

    yield Timed(call)


@JOBS.add(LOAD_HASH, once=True)
def load_hash(client: RedisClient, data: Dataset) -> Steps:
    parts, value = _thousands(data.bulk_keys), data.new_value()
    added = yield Timed(
        lambda: sum(client.redis.hset("h", mapping=dict.fromkeys(part, value)) for part in parts),
        data.bulk_size,
    )
    expect(added, data.bulk_size)


@JOBS.add("HSET", needs=[LOAD_HASH])
def set_field(client: RedisClient, data: Dataset) -> Steps:
    def call() -> tuple[str, bytes]:
        field, value = random.choice(data.bulk_keys), data.new_value()
        client.redis.hset("h", field, value)
        return field, value

    field, value = yield Timed(call)
    expect(client.redis.hget("h", field), value)


@JOBS.add("HGET", needs=[LOAD_HASH])
def get_field(client: RedisClient, data: Dataset) -> Steps:
    value = yield Timed(lambda: client.redis.hget("h", random.choice(data.bulk_keys)))
    expect(len(value), data.value_bytes)


@JOBS.add("HGETALL, per field", needs=[LOAD_HASH])
def get_hash(client: RedisClient, data: Dataset) -> Steps:
    yield Timed(lambda: expect(len(client.redis.hgetall("h")), data.bulk_size), data.bulk_size)


@JOBS.add(LOAD_SORTED_SET, once=True)
def load_sorted_set(client: RedisClient, data: Dataset) -> Steps:
    parts = _thousands(data.bulk_keys)
    added = yield Timed(
        lambda: sum(client.redis.zadd("z", {k: random.random() for k in part}) for part in parts),
        data.bulk_size,
    )
    expect(added, data.bulk_size)


@JOBS.add("ZADD", needs=[LOAD_SORTED_SET])
def set_score(client: RedisClient, data: Dataset) -> Steps:
    def call() -> tuple[str, float]:
        member, score = random.choice(data.bulk_keys), random.random()
        client.redis.zadd("z", {member: score})
        return member, score

    member, score = yield Timed(call)
    expect(client.redis.zscore("z", member), score)


@JOBS.add("ZRANGE of 100", needs=[LOAD_SORTED_SET])
def get_ranks(client: RedisClient, data: Dataset) -> Steps:
    yield Timed(lambda: expect(len(client.redis.zrange("z", 100, 199)), 100))


@JOBS.add(LOAD_LIST, once=True)
def load_list(client: RedisClient, data: Dataset) -> Steps:
    parts = _thousands(data.bulk_keys)
    lengths = yield Timed(lambda: [client.redis.rpush("l", *p) for p in parts], data.bulk_size)
    expect(lengths[-1], data.bulk_size)


@JOBS.add("RPUSH and LPOP", needs=[LOAD_LIST])
def push_and_pop(client: RedisClient, data: Dataset) -> Steps:
    value = data.new_value()
    yield Timed(lambda: (client.redis.rpush("l", value), client.redis.lpop("l")))
    expect(client.redis.llen("l"), data.bulk_size)


@JOBS.add("queue, 4 workers, per job", once=True, needs=[LOAD_LIST])
def queue(client: RedisClient, data: Dataset) -> Steps:
    yield Timed(lambda: in_threads(4, 25, lambda _: client.redis.blpop("l", WAIT_SECONDS)), 100)
    expect(client.redis.llen("l"), data.bulk_size - 100)


@JOBS.add("XADD")
def append_to_stream(client: RedisClient, data: Dataset) -> Steps:
    fields = {b"v": data.new_value()}
    entry = yield Timed(lambda: client.redis.xadd("s", fields))
    expect(client.redis.xrevrange("s", count=1), [(entry, fields)])


@JOBS.add("PUBLISH until seen")
def publish(client: RedisClient, data: Dataset) -> Steps:
    value = data.new_value()
    with client.redis.pubsub() as subscriber:

        def call() -> None:
            client.redis.publish("news", value)
            expect(subscriber.get_message(timeout=WAIT_SECONDS)["data"], value)

        subscriber.subscribe("news")
        expect(subscriber.get_message(timeout=WAIT_SECONDS)["type"], "subscribe")
        time.sleep(SUBSCRIBE_SECONDS)
        yield Timed(call)


@JOBS.add("DEL of 1,000, per key", once=True)
def delete(client: RedisClient, data: Dataset) -> Steps:
    parts = _thousands(data.bulk_keys)
    deleted = yield Timed(lambda: sum(client.redis.delete(*p) for p in parts), data.bulk_size)
    expect(deleted, data.bulk_size)


@JOBS.add("DEL of a hash, per field", once=True, needs=[LOAD_HASH])
def delete_hash(client: RedisClient, data: Dataset) -> Steps:
    yield Timed(lambda: expect(client.redis.delete("h"), 1), data.bulk_size)

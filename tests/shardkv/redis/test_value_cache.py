"""Tests that the gateway's cache stays within its memory limit, for values of any shape."""

import gc
import tracemalloc

import pytest

from shardkv.common.limits import MIB
from shardkv.protocol.redis_segments import MARK
from shardkv.redis.commands.table import Call
from shardkv.redis.data.rows import ReadRow
from shardkv.redis.data.values import Segment, decode_value
from shardkv.redis.value_cache import ValueCache
from tests.support.redis_keys import Keys

pytestmark = pytest.mark.long

LIMIT = 2 * MIB
SHAPES = {
    "hash": ("hset", lambda text: [text, text]),
    "set": ("sadd", lambda text: [text]),
    "sorted set": ("zadd", lambda text: [text[-9:], text]),
    "list": ("rpush", lambda text: [text]),
    "stream": ("xadd", lambda text: [b"*", b"job", text]),
    "wide stream": ("xadd", lambda text: [b"*", *[b"id", text] * 4]),
}


def stored_values(shape: str, count: int, width: int) -> dict[bytes, bytes]:
    name, arguments = SHAPES[shape]
    store = Keys()
    for first in range(0, count, 200):
        elements = [arguments(b"%0*d" % (width, n)) for n in range(first, min(count, first + 200))]
        if name != "xadd":
            elements = [[word for element in elements for word in element]]
        store.run(*[Call(name, [b"k", *element]) for element in elements])
    return {key: data for key, data in store.stored.items() if data.startswith(MARK)}


@pytest.mark.parametrize("shape", SHAPES)
@pytest.mark.parametrize(("count", "width"), [(2, 4), (400, 4), (5_000, 4), (2_500, 100)])
def test_a_full_cache_occupies_about_its_limit(shape: str, count: int, width: int) -> None:
    stored = stored_values(shape, count, width)
    cache, number = ValueCache(LIMIT), 0
    tracemalloc.start()
    try:
        while not number or next(iter(cache._entries)) == b"0":  # Until the first eviction.
            for key, original in stored.items():
                data = bytes(bytearray(original))
                value = decode_value(data) if key == b"k" else Segment(data)
                cache.put(b"%d" % number, ReadRow(data, 1, None, value))
                number += 1
        gc.collect()
        used, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()

    assert 0.25 * LIMIT < used < 1.25 * LIMIT

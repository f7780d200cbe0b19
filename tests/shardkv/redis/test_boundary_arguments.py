"""Tests that indexes, counts, ranges and integers have the same boundaries as in Redis.

`boundary_arguments.json` has Redis's replies to `CASES`. To record it again with Redis 7.0, run
`python -m tests.shardkv.redis.test_boundary_arguments`.
"""

import json
from pathlib import Path
from string import Template

from tests.support.redis_keys import Keys, format_reply, parse_call
from tests.support.redis_recordings import as_text, expand, save_recording
from tests.support.redis_wire import wired

RECORDED = Path(__file__).with_name("boundary_arguments.json")
NOW = 3.9e9
"""Less than the longest TTL before the expiry times in `CASES`."""
CASES = Template("""
SET k ab; {GETRANGE k|BITCOUNT k|BITPOS k 1} $index $index
SET k ab; SETRANGE k {-1|0|1|2|3} x; GET k
RPUSH k a b; LRANGE k $index $index
RPUSH k a b; LTRIM k $index $index; LRANGE k 0 -1
RPUSH k a b; {LINDEX|LPOP|RPOP} k $index; LRANGE k 0 -1
RPUSH k a b; LSET k $index x; LRANGE k 0 -1
RPUSH k a b a; LREM k $index a; LRANGE k 0 -1
RPUSH k a b a; LPOS k a RANK {-2|-1|1|2|3} MAXLEN {0|2|3}
RPUSH k 1 2; SORT k LIMIT {-1|0|1|2} {-1|0|1|3}
ZADD k 1 a 2 b; {ZRANGE|ZREVRANGE|ZREMRANGEBYRANK} k $index $index
ZADD k 1 a 2 b; {ZCOUNT|ZRANGEBYSCORE|ZREVRANGEBYSCORE|ZREMRANGEBYSCORE} k {|(}{1|2} {|(}{1|2}
ZADD k 0 a 0 b; {ZLEXCOUNT|ZRANGEBYLEX|ZREVRANGEBYLEX|ZREMRANGEBYLEX} k {[|(}{a|b} {[|(}{a|b}
ZADD k 1 a 2 b; ZRANGEBYSCORE k 1 2 LIMIT {-1|0|1|2} {-1|0|1|3}
ZADD k 1 a; ZADD k {GT|LT} {CH|INCR} {-1|0|1|2} a
XADD k 1 f v; XADD k 2 f v; {XRANGE|XREVRANGE} k {|(}{1|2}-0 {|(}{1|2}-0
XADD k 1 f v; XADD k 2 f v; XTRIM k {MAXLEN|MINID} {0|1|2|3}
SET k {-1|0|1}; {INCRBY|DECRBY} k $integer
HSET k f {-1|0|1}; HINCRBY k f $integer
BITFIELD k OVERFLOW {WRAP|SAT|FAIL} INCRBY {i8|u7} 0 {-129|-128|-1|0|127|128}
SET k v EXAT 4000000001; EXPIREAT k 400000000{0|1|2} {GT|LT}
SET k v PXAT 4000000000{499|500}; EXPIRETIME k
{SET k v EX|SET k v; EXPIRE k|SET k v; GETEX k EX} {-1|0|1}; EXISTS k
""").substitute(index="{-3|-2|-1|0|1|2}", integer="{|-}922337203685477580{7|8}")
"""One transaction per line. Braces hold alternatives, and every combination is a case."""


def commands(case: str) -> list[list[bytes]]:
    return [command.split() for command in case.encode().split(b";")]


def test_boundary_arguments_get_the_same_replies_as_in_redis() -> None:
    replies = {}
    for case in expand(CASES):
        results = Keys(NOW).run(*[parse_call(words, 0) for words in commands(case)])
        replies[case] = format_reply(results).replace('"', "'")
    assert replies == json.loads(RECORDED.read_text())


async def record(port: int) -> dict[str, str]:
    replies = {}
    async with wired(port) as redis:
        for case in expand(CASES):
            *_, results = await redis.ask_all([["FLUSHALL"], ["MULTI"], *commands(case), ["EXEC"]])
            replies[case] = as_text(results).replace('"', "'")
    return replies


if __name__ == "__main__":
    save_recording(RECORDED, record)

"""Tests that every option of a Redis data command has the same effect as in Redis.

`command_options.json` has each command's options according to Redis's `COMMAND DOCS`, and Redis's
replies to `CASES`, so these tests need no server. To record it again with Redis 7.0, run
`python -m tests.shardkv.redis.test_command_options`.
"""

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from shardkv.redis.commands.table import COMMANDS, SCRIPTS
from tests.support.redis_keys import Keys, format_reply, parse_call
from tests.support.redis_recordings import as_text, expand, save_recording
from tests.support.redis_wire import is_error, wired

RECORDED = Path(__file__).with_name("command_options.json")
NOW = 3.9e9
"""Less than the longest TTL before the expiry times in `CASES`."""
KEYS = {
    "s": "SET s abc",
    "t": "SET t axbc EX 500",
    "h": "HSET h a 1",
    "l": "RPUSH l 3 10 2 3 1 3",
    "w*": "MSET w1 9 w2 7 w3 8 w10 6",
    "e": "SADD e 1 2 3",
    "y": "ZADD y 5 b",
    "z": "ZADD z 1 a 2 b 3 c 4 d",
    "g": "GEOADD g 13 38 near 12 38 far 13.5 38 middle",
    "x": "XADD x 1 f v; XADD x 2 f v; XADD x 3 f v; XADD x 4 f v; XGROUP CREATE x c 0; "
    "XREADGROUP GROUP c ada COUNT 2 STREAMS x >",
}
"""The commands that create each key before a case that names it. The key `n` does not exist."""
CASES = """
SET {t|n} new {|NX|XX|GET|KEEPTTL|EX 70|PX 70000}; MGET t n; TTL t
{SET t new|GETEX t} {EXAT 4000000000|PXAT 4000000000000}; EXPIRETIME t
GETEX t {|EX 70|PX 70000|PERSIST}; TTL t
{EXPIRE|PEXPIRE} {s|t} {100|900000} {NX|XX|GT|LT}
EXPIREAT {s|t} 4000000000 {NX|XX|GT|LT}
PEXPIREAT {s|t} 4000000000000 {NX|XX|GT|LT}
COPY s t {|REPLACE}; GET t
COPY n n DB 1
LCS s t {|LEN|IDX|IDX MINMATCHLEN 2|IDX WITHMATCHLEN}
{BITCOUNT s|BITPOS s 1} 1 2 {BYTE|BIT}
BITFIELD s OVERFLOW {WRAP|SAT|FAIL} {INCRBY|SET} u8 0 300 GET u8 0
BITFIELD_RO s GET u8 8
HRANDFIELD h 1 {|WITHVALUES}
{HSCAN h|SSCAN e|ZSCAN z} 0 MATCH [b2] COUNT 50
SINTERCARD 1 e {|LIMIT 2}
LINSERT l {BEFORE|AFTER} 2 new; LRANGE l 0 -1
LMOVE l l {LEFT|RIGHT} {LEFT|RIGHT}; LRANGE l 0 -1
BLMOVE l l {LEFT|RIGHT} {LEFT|RIGHT} 1; LRANGE l 0 -1
{LMPOP|BLMPOP 1} 1 l {LEFT|RIGHT} COUNT 2
LPOS l 3 {RANK 2|RANK -1|COUNT 2|COUNT 0 MAXLEN 4}
{SORT|SORT_RO} l {ASC|DESC|ALPHA|LIMIT 1 2|BY w*|GET w*}
SORT l STORE n; LRANGE n 0 -1
ZADD z {|NX|XX|GT|LT|CH} 9 a 0 b 5 new; ZRANGE z 0 -1 WITHSCORES
ZADD z INCR 5 b
{ZMPOP|BZMPOP 1} 1 z {MIN|MAX} COUNT 2
ZRANDMEMBER y 1 {|WITHSCORES}
{ZRANGE|ZRANGESTORE n} z {1 2|1 2 REV|1 3 BYSCORE|1 3 BYSCORE LIMIT 1 1|[b + BYLEX}; ZRANGE n 0 -1
{ZRANGE z 0 1|ZREVRANGE z 0 1|ZDIFF 2 z y|ZUNION 2 z y|ZINTER 2 z y} {|WITHSCORES}
{ZRANGEBYSCORE z 1 4|ZREVRANGEBYSCORE z 4 1} {WITHSCORES|LIMIT 1 2}
{ZRANGEBYLEX z - +|ZREVRANGEBYLEX z + -} LIMIT 1 2
{ZUNION|ZINTER} 2 z y WEIGHTS 2 3 AGGREGATE {SUM|MIN|MAX} WITHSCORES
{ZUNIONSTORE|ZINTERSTORE} n 2 z y WEIGHTS 2 3 AGGREGATE {SUM|MIN|MAX}; ZSCORE n b
ZINTERCARD 1 z {|LIMIT 2}
GEOADD g {|NX|XX|CH} 1 1 near 2 2 new; ZMSCORE g near new
GEODIST g near far {M|KM|FT|MI}
GEORADIUS{|_RO} g 13 38 {50000 M|50 KM|150000 FT|30 MI} ASC
GEORADIUS{|_RO} g 13 38 99 KM {DESC|COUNT 1|ASC COUNT 3 ANY WITHCOORD WITHDIST WITHHASH}
GEORADIUSBYMEMBER{|_RO} g near {50000 M|50 KM|150000 FT|30 MI} ASC
GEORADIUSBYMEMBER{|_RO} g near 99 KM {DESC|COUNT 1|ASC COUNT 3 ANY WITHCOORD WITHDIST WITHHASH}
{GEORADIUS g 13 38|GEORADIUSBYMEMBER g near} 99 KM {STORE|STOREDIST} n; ZRANGE n 0 -1
{GEOSEARCH|GEOSEARCHSTORE n} g FROMMEMBER near BYRADIUS {50000 M|50 KM|150000 FT|30 MI} ASC
{GEOSEARCH|GEOSEARCHSTORE n} g FROMLONLAT 13 38 BYBOX 99 9 KM {ASC|DESC} COUNT 1; ZRANGE n 0 -1
GEOSEARCH g FROMMEMBER near BYRADIUS 99 KM ASC {COUNT 3 ANY|WITHCOORD|WITHDIST|WITHHASH}
GEOSEARCHSTORE n g FROMMEMBER near BYRADIUS 99 KM {COUNT 3 ANY|STOREDIST}; ZRANGE n 0 -1
XADD n {|NOMKSTREAM} 5 f v
XADD x {MAXLEN 2|MINID = 2} 5 f v; XLEN x
XTRIM x {MAXLEN 1|MINID = 2}
{XRANGE x - +|XREVRANGE x + -} COUNT 1
XREAD {BLOCK 1|COUNT 1} STREAMS x 2
XREADGROUP GROUP c bo {BLOCK 1|COUNT 1|NOACK} STREAMS x >; XPENDING x c
XAUTOCLAIM x c bo 0 0 {COUNT 1|JUSTID}
XCLAIM x c bo 0 1 3 {|FORCE|JUSTID|LASTID 3}; XREADGROUP GROUP c bo STREAMS x >
XCLAIM x c bo 0 1 {|IDLE 900000|TIME 1000}; XAUTOCLAIM x c ada 800000 0 JUSTID
XCLAIM x c bo 0 1 {|RETRYCOUNT 7}; XPENDING x c - + 1
XPENDING x c IDLE 800000 - + 9
XGROUP CREATE n c $ MKSTREAM; EXISTS n
XGROUP {CREATE x d|SETID x c} {$|1 ENTRIESREAD 3}; XINFO GROUPS x
XSETID x 9 {ENTRIESADDED 7|MAXDELETEDID 3}; XINFO GROUPS x
"""
"""One transaction per line. Braces hold alternatives, and every combination is a case."""
UNPREDICTABLE = {"xadd *", "xinfo FULL", "xinfo COUNT", "memory SAMPLES"}
UNPREDICTABLE |= {"xadd ~", "xadd LIMIT", "xtrim ~", "xtrim LIMIT"}
"""Options whose effect depends on the time or on Redis's memory layout."""


def with_setup(case: str) -> list[list[str]]:
    setup = [commands for key, commands in KEYS.items() if key in re.split("[ ;]", case)]
    return [command.split() for command in ";".join([*setup, case]).split(";")]


def summary(case: str, replies: list[str]) -> str:
    """Join the replies to the case's own commands, without the last digits of coordinates."""
    text = "; ".join(replies[-len(case.split(";")) :]).replace('"', "'")
    return re.sub(r"(\.\d{6})\d+", r"\1", text)


def test_options_have_the_same_effect_as_in_redis() -> None:
    replies = {}
    for case in expand(CASES):
        calls = [parse_call([word.encode() for word in words], 0) for words in with_setup(case)]
        replies[case] = summary(case, [*map(format_reply, Keys(NOW).run(*calls))])
    assert replies == json.loads(RECORDED.read_text())["replies"]


def test_every_option_of_every_command_has_a_case() -> None:
    options = json.loads(RECORDED.read_text())["options"]
    commands = [case.partition(";")[0].split() for case in expand(CASES)]
    used = {f"{name.lower()} {word}" for name, *words in commands for word in words}
    offered = {
        f"{name} {option}" for name in COMMANDS.keys() - SCRIPTS for option in options[name].split()
    }
    assert offered - used == UNPREDICTABLE


def tokens(docs: Any) -> Iterator[str]:
    if isinstance(docs, list):
        for at, item in enumerate(docs):
            yield from [docs[at + 1].decode()] if item == b"token" else tokens(item)


async def record(port: int) -> dict[str, dict[str, str]]:
    options, replies = {}, {}
    async with wired(port) as redis:
        for name in sorted(COMMANDS):
            options[name] = " ".join(sorted({*tokens(await redis.ask("COMMAND", "DOCS", name))}))
        for case in expand(CASES):
            *_, results = await redis.ask_all(
                [["FLUSHALL"], ["MULTI"], *with_setup(case), ["EXEC"]]
            )
            assert not any(map(is_error, results)), (case, results)
            replies[case] = summary(case, [*map(as_text, results)])
    return {"options": options, "replies": replies}


if __name__ == "__main__":
    save_recording(RECORDED, record)

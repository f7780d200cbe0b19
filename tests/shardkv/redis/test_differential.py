"""Differential tests that send random commands to a real Redis and two gateways on one store.

The replies must match. Commands are generated from the real server's `COMMAND DOCS`, so every
option is covered, and one in five is then made invalid. They are sent individually, in pipelines
and inside MULTI, in both protocol versions. If a command has two errors, the servers may report
different ones.

For a longer run that prints all differences: `python -m tests.shardkv.redis.test_differential SEED
ROUNDS`.
"""

import asyncio
import math
import sys
import tempfile
from collections.abc import AsyncIterator, Sequence
from contextlib import AsyncExitStack, aclosing
from pathlib import Path
from random import Random
from typing import Any, Final, NamedTuple

import pytest

from shardkv import aio
from shardkv.redis.listener import serving
from shardkv.redis.server_commands import ARITIES
from tests.support.redis_keys import use_tiny_segments
from tests.support.redis_wire import Marked, Wire, is_error, real_server, wired

pytestmark = [pytest.mark.long, pytest.mark.retryable]

GROUPS: Final = {
    "string": "s", "bitmap": "s", "hash": "h", "list": "l", "set": "e", "sorted-set": "z",
    "geo": "g", "hyperloglog": "p", "stream": "x", "generic": "shlezx",
}  # fmt: skip
"""Redis's command groups, and the first letters of the keys that each group mostly uses."""
LEFT_OUT: Final = {"object", "randomkey", "scan", "wait", "move", "xinfo|help", "xgroup|help"}
"""Commands with random or implementation-specific replies, and MOVE, whose target is not reset."""
NOT_QUEUED: Final = {"keys", "xgroup", "xinfo"}
"""Commands that are not part of the transaction, or whose arity is checked only at EXEC."""
UNORDERED: Final = {"smembers", "sinter", "sunion", "sdiff", "keys", "spop", "hkeys", "hvals"}
BY_CHANCE: Final = {"srandmember", "hrandfield", "zrandmember"}
OF_TIME: Final = {"ttl": 60, "pttl": 60_000, "expiretime": 60, "pexpiretime": 60_000}
MEMBERS: Final = ("a", "b", "c", "d", "", "1", "2", "-3", "ab")
INTEGERS: Final = ("0", "1", "1", "2", "3", "5", "-1", "-1", "-2", "-7", "20")
SCORES: Final = ("0", "1", "2", "2.5", "-1", "7", "inf", "-inf", "1e3")
IDS: Final = ("0", "0-1", "1", "2-0", "3-1", "5-5", "9", "40", "300-1")
ODD: Final = ("", "x", "-1", "0", "1.5", "nan", " 1", "+1", "99999999999999999999", "(", "COUNT")
TEXTS: Final = {
    "encoding": ("u8", "i5", "i64", "u63", "u1", "i16"),
    "operation": ("AND", "OR", "XOR", "NOT"),
    "bit": ("0", "1"),
    "cursor": ("0",),
    "group": ("g", "g", "g", "f"),
    "groupname": ("g", "g", "g", "f"),
    "consumer": ("ada", "bo"),
    "consumername": ("ada", "bo"),
    "min-idle-time": ("0", "0", "99999999"),
    "threshold": ("0", "2", "5", "40"),
    "destination-db": ("0", "0", "16"),
    "by-pattern": ("s*", "h*->a", "none"),
    "get-pattern": ("#", "s*", "h*->a"),
    "pattern": ("*", "a*", "?", "[a-c]", "s*", "[^a]*"),
    "longitude": ("13.5", "13.25", "15", "-70"),
    "latitude": ("38", "38.25", "37.5", "-20"),
    "radius": ("0", "100", "300", "30000"),
    "width": ("100", "700"),
    "height": ("100", "700"),
}


def fields(pairs: list[Any]) -> dict[str, Any]:
    return {name.decode(): value for name, value in zip(pairs[::2], pairs[1::2], strict=True)}


class Writer:
    """Generates random commands from the real server's `COMMAND DOCS`."""

    def __init__(self, docs: list[Any], rng: Random) -> None:
        self.rng = rng
        self.kinds: dict[str, dict[str, Any]] = {}
        self._name = self._group = ""
        self._ids = 0
        for name, documentation in fields(docs).items():
            doc = fields(documentation)
            if name in ARITIES and name not in LEFT_OUT and doc["group"].decode() in GROUPS:
                below = (
                    fields(doc["subcommands"]) if "subcommands" in doc else {name: documentation}
                )
                self.kinds |= {n: fields(d) for n, d in below.items() if n not in LEFT_OUT}
        self.kinds = dict(sorted(self.kinds.items()))

    def command(self, group: str) -> list[str]:
        """Return a command, usually of this group. Many add data, so that most keys exist."""
        rng = self.rng
        names = [n for n, doc in self.kinds.items() if doc["group"].decode() in (group, "generic")]
        own = [n for n in names if self.kinds[n]["group"].decode() == group]
        adds = [n for n in own if n.endswith(("add", "set", "push", "|create", "readgroup"))]
        name = rng.choice(rng.choice([adds or own, own, own, own, names, [*self.kinds]]))
        self._name, self._group = name, self.kinds[name]["group"].decode()
        head, words = name.split("|"), self._all(self.kinds[name].get("arguments", []))
        if "lex" in name:  # The result is defined only if all scores are equal.
            words[0] = "t1"
        if name == "spop":  # Popping all members or none is deterministic.
            return [name, words[0], rng.choice(("0", "100", "-1"))]
        if words and rng.random() < 0.2 and not _waits(name, words):
            at = rng.randrange(len(words))
            words[at : at + 1] = rng.choice([[], [rng.choice(ODD)], [words[at], words[at]]])
        return [*head, *words]

    def _all(self, arguments: list[Any]) -> list[str]:
        count = self.rng.choice((1, 1, 2, 3))  # The number of keys, and of per-key arguments.
        return [word for each in arguments for word in self._one(fields(each), count)]

    def _one(self, argument: dict[str, Any], count: int) -> list[str]:
        rng, name = self.rng, argument["name"].decode().lower()
        flags = {flag.value for flag in argument.get("flags", [])}
        token = [argument["token"].decode()] if "token" in argument else []
        if ("optional" in flags and rng.random() < 0.65) or token in (["BLOCK"], ["~"], ["*"]):
            return [{"~": "=", "*": self._id()}[token[0]]] if token in (["~"], ["*"]) else []
        if name == "numkeys":
            return [str(count)]
        words = list(token)
        for at in range(count if "multiple" in flags else 1):
            words += token * (at > 0 and "multiple_token" in flags)
            match argument["type"].decode():
                case "oneof":
                    words += self._one(fields(rng.choice(argument["arguments"])), count)
                case "block":
                    words += self._all(argument["arguments"])
                case "pure-token":
                    pass
                case kind:
                    words.append(self._word(name, kind))
        return words

    def _id(self) -> str:
        self._ids += 1
        return self.rng.choice((f"{self._ids // 3}-*", f"{self._ids // 3}-{self._ids % 3}"))

    def _word(self, name: str, kind: str) -> str:
        rng, command = self.rng, self._name
        if kind == "key":
            letters = GROUPS[self._group if rng.random() < 0.93 else "generic"]
            return rng.choice(letters) + rng.choice("112")
        if name == "timeout":
            return "0.001"
        # An expiry time is long past, or far ahead and distinct from the others.
        if kind == "unix-time" or "seconds" in name:
            ahead = rng.randrange(1, 9999) * 5_000 * (1000 if "milli" in name else 1)
            return rng.choice(("0", "-5", *[str(ahead)] * (0 if kind == "unix-time" else 8)))
        if name in TEXTS:
            return rng.choice(TEXTS[name])
        if self._group == "stream" and kind == "string" and name not in ("field", "value"):
            if command == "xadd":
                return self._id()
            special = {"start": ("-", "(1"), "end": ("+", "(9")}.get(name, ())
            special = (">", ">") if command == "xreadgroup" else special
            return rng.choice(IDS + special * 5)
        if name in ("min", "max", "start", "stop") and self._group == "sorted-set":
            ranks, texts = INTEGERS, ("-", "+", "[a", "(b", "[c", "(")
            scores = (*SCORES, "(1", "(2.5", "+inf")
            by = {"lex": texts, "score": scores, "rank": ranks, "zcount": scores}
            found = next((each for part, each in by.items() if part in command), None)
            return rng.choice(found or rng.choice((ranks, ranks, scores)))
        if command == "setbit" and name == "value":
            return rng.choice("01")
        if command in ("zadd", "zincrby") and kind != "string":
            return rng.choice(SCORES)
        return rng.choice({"integer": INTEGERS, "double": SCORES}.get(kind, MEMBERS))


def _waits(name: str, words: Sequence[str]) -> bool:
    return name[:2] in ("bl", "br", "bz")


def plain(words: Sequence[str], answer: Any) -> Any:
    """Normalize the parts of a reply that depend on randomness, memory layout or the clock."""
    name, upper = words[0], {word.upper() for word in words}
    items = answer.value if isinstance(answer, Marked) else answer
    if name in BY_CHANCE and not is_error(answer):
        return len(items) if isinstance(items, list) else type(answer).__name__
    if not isinstance(items, list):
        return answer
    mark = answer.mark if isinstance(answer, Marked) else "*"
    if name in ("sscan", "zscan"):
        return [items[0], sorted(items[1])]
    if name == "hscan":
        return [items[0], _sorted_pairs(items[1])]
    if name == "hgetall":
        return Marked(mark, _sorted_pairs(items))
    if name in UNORDERED or (name.startswith("sort") and "BY" in upper):
        return Marked(mark, sorted(items, key=repr))
    if name.startswith(("georadius", "geosearch")):  # The order can differ, even if sorted.
        return len(items) if "COUNT" in upper else sorted(items, key=_first)
    if name == "xpending" and len(words) > 3:
        return [[entry[0], entry[1], entry[3]] for entry in items]
    return _timeless(answer) if name == "xinfo" else answer


def _sorted_pairs(items: list[Any]) -> list[Any]:
    return sorted(map(list, zip(items[::2], items[1::2], strict=True)))


def _first(item: Any) -> Any:
    return item[0] if isinstance(item, list) else item


def _timeless(answer: Any) -> Any:
    if isinstance(answer, Marked):
        return Marked(answer.mark, _timeless(answer.value))
    if not isinstance(answer, list):
        return 0 if isinstance(answer, int) and answer > 10**12 else answer
    hidden = (b"idle", b"radix-tree-keys", b"radix-tree-nodes")
    return [0 if at and answer[at - 1] in hidden else _timeless(x) for at, x in enumerate(answer)]


def is_alike(name: str, real: Any, ours: Any) -> bool:
    if is_error(real) or is_error(ours):
        return is_error(real) and is_error(ours)
    if type(real) is not type(ours):
        return False
    if isinstance(real, list | Marked):
        pairs = zip(real, ours, strict=False)
        return len(real) == len(ours) and all(is_alike(name, *pair) for pair in pairs)
    if real != ours and name in OF_TIME:
        return bool(min(real, ours) > 0 and abs(real - ours) < OF_TIME[name])
    if real != ours and name.startswith("geo") and isinstance(real, bytes | str):
        return _is_close(real, ours)
    return bool(real == ours) or {real, ours} in ({"0", "-0"}, {b"0", b"-0"})


def _is_close(real: bytes | str, ours: bytes | str) -> bool:
    try:
        return math.isclose(float(real), float(ours), rel_tol=1e-9, abs_tol=2e-4)
    except ValueError:
        return False


class Asked(NamedTuple):
    """A command, and the replies of Redis and of the gateway."""

    words: Sequence[str]
    real: Any
    ours: Any

    @property
    def is_alike(self) -> bool:
        return is_alike(self.words[0], plain(self.words, self.real), plain(self.words, self.ours))


async def compared_servers(directory: Path, seed: int, rounds: int) -> AsyncIterator[list[Asked]]:
    """Yield each round's history, from empty stores to its end or its first difference."""
    async with AsyncExitStack() as stack:
        port = stack.enter_context(real_server(directory))
        kv = await stack.enter_async_context(aio.open(directory / "store", shards=4))
        real = await stack.enter_async_context(wired(port))
        ours: list[Wire] = []
        for _ in range(2):
            gateway = await stack.enter_async_context(serving(kv, "127.0.0.1", 0))
            ours.append(await stack.enter_async_context(wired(gateway.port)))
        docs = await real.ask("COMMAND", "DOCS")
        for number in range(rounds):
            for each in (real, *ours):
                await each.ask_all([["HELLO", str(2 + number // len(GROUPS) % 2)], ["FLUSHDB"]])
            writer = Writer(docs, Random(f"{seed}/{number}"))
            yield await _round(writer, [*GROUPS][number % len(GROUPS)], real, ours)


async def _round(writer: Writer, group: str, real: Wire, ours: Sequence[Wire]) -> list[Asked]:
    scenario: list[Asked] = []
    for each in (real, ours[0]):
        await each.ask("zadd", "t1", *[word for member in MEMBERS for word in ("0", member)])
    rng = writer.rng
    for _ in range(60):
        some = [writer.command(group) for _ in range(rng.choice((1, 1, 3, 8)))]
        some = [words for words in some if not _is_unforeseen(words)]
        is_multi = rng.random() < 0.2 and not {words[0] for words in some} & NOT_QUEUED
        sent = [["multi"], *some, ["exec"]] if is_multi else some
        wanted, got = await real.ask_all(sent), await rng.choice(ours).ask_all(sent)
        if is_multi and isinstance(wanted[-1], list) and isinstance(got[-1], list):
            sent, wanted, got = some, wanted[-1], got[-1]
        for asked in map(Asked, sent, wanted, got, strict=False):
            scenario.append(asked)
            if not asked.is_alike:
                return scenario
    return scenario


def _is_unforeseen(words: Sequence[str]) -> bool:
    """Return whether the reply is unspecified in Redis, or is documented to differ here."""
    name, upper = words[0], {word.upper() for word in words}
    keys = {word[0] for word in words[1:] if word[1:] in ("1", "2")}
    return (
        ("" in words[1:] and name not in ("set", "hset", "sadd", "zadd", "rpush"))
        or "" in words[1:2]  # The key is empty.
        or ("BYLEX" in upper)
        or (name.endswith("scan") and words[2:3] != ["0"])
        or (name == "lindex" and not words[-1].lstrip("-").isdigit())  # The gateway fails earlier.
        or (name[0] == "z" and "(" in words and "lex" not in name)  # Redis reads it as `(0`.
        or (name.endswith("claim") and words[4:5] not in (["0"], ["99999999"]))  # Timing.
        or (name == "xpending" and "IDLE" in upper and words[4:5] not in (["0"], ["99999999"]))
        or (name == "sscan" and "COUNT" in upper)  # The gateway returns a single page.
        or (name[0] == "x" and bool(upper & {" 1", "+1"}))  # Redis accepts these as IDs.
        or (name.startswith("geo") and "COUNT" in upper and "store" in " ".join(words).lower())
        or (name.startswith("sort") and "BY" in upper and bool(upper & {"LIMIT", "STORE"}))
        or (name[:2] != "pf" and "p" in keys)
    )


@pytest.mark.parametrize("is_segmented", [False, True])
def test_random_commands_match_real_redis(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_segmented: bool
) -> None:
    if is_segmented:
        use_tiny_segments(monkeypatch, inline_bytes=0)

    async def compare_all() -> None:
        done: set[str] = set()
        async with aclosing(compared_servers(tmp_path, 1, 30)) as scenarios:
            async for scenario in scenarios:
                before = "\n".join(" ".join(map(repr, asked.words)) for asked in scenario[:-1])
                assert scenario[-1].is_alike, f"{scenario[-1]}\nafter\n{before}"
                done |= {asked.words[0] for asked in scenario if not is_error(asked.real)}
        assert len(done) > 130, "most commands did more than refuse"

    asyncio.run(compare_all())


async def main(seed: int, rounds: int) -> None:
    count, texts = 0, {}
    with tempfile.TemporaryDirectory() as directory:
        async for scenario in compared_servers(Path(directory), seed, rounds):
            count += len(scenario)
            if not scenario[-1].is_alike:
                print("DIFFERS", scenario[-1])
            for asked in scenario:
                if is_error(asked.real) and is_error(asked.ours) and asked.real != asked.ours:
                    texts[asked.words[0], asked.real.value[:25], asked.ours.value[:25]] = asked
    for _, asked in sorted(texts.items()):
        print("IN WORDS", *asked.words, "|", asked.real.value, "|", asked.ours.value)
    print(count, "commands")


if __name__ == "__main__":
    asyncio.run(main(int(sys.argv[1]), int(sys.argv[2])))

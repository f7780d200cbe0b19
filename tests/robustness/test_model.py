"""Tests the model against a real Redis server, and its checker with right and wrong histories."""

import ast
import asyncio
from pathlib import Path
from typing import Any

import pytest
import redis

from tests.robustness import redis_model
from tests.robustness.calls import COLLECTIONS
from tests.robustness.checker import Checker, Violation
from tests.robustness.frontends.redis_api import Redis, ask_redis_py
from tests.robustness.generator import generate
from tests.robustness.model import ADMIN_ONLY, DENIED, Permissions
from tests.robustness.steps import UNKNOWN, Call, Outcome
from tests.support.redis_wire import real_server

REDIS_FEATURES = (*COLLECTIONS, "redis0", "ttl", "prefix_deletes", "scripts", "databases")


@pytest.mark.parametrize(
    "name",
    [
        *("model", "native_model", "redis_model", "backup_model", "checker", "steps", "calls"),
        *("stalls", "recoveries", "generator"),
    ],
)
def test_the_model_imports_nothing_from_the_product(name: str) -> None:
    tree = ast.parse(Path(__file__).with_name(f"{name}.py").read_text())
    modules = {node.module for node in ast.walk(tree) if isinstance(node, ast.ImportFrom)}
    modules |= {a.name for n in ast.walk(tree) if isinstance(n, ast.Import) for a in n.names}

    assert not {module.split(".")[0] for module in modules} & {"shardkv", "raft", "labrpc"}


@pytest.mark.long
def test_the_redis_model_agrees_with_a_real_server(tmp_path: Path) -> None:
    async def ask(*commands: list[str]) -> Any:
        return ask_redis_py(client, *commands)

    async def compare(seed: int) -> None:
        checker, time = Checker(), asyncio.get_running_loop().time
        client.flushall()
        for step in generate(seed, 200, REDIS_FEATURES).steps:
            call = step.actions[0][1]
            if isinstance(call, Call) and call.op in ("redis", "script"):
                used.update(words[0] for words in call.args)
                began, reply = time(), await getattr(Redis(ask), call.op)(*call.args)
                checker.check([Outcome(call, began, time(), reply)])

    used: set[str] = set()
    with real_server(tmp_path) as port, redis.Redis("127.0.0.1", port, protocol=2) as client:
        for seed in range(30):
            asyncio.run(compare(seed))

    assert used == redis_model.COMMANDS.keys()


def outcome(command: str, reply: Any, began: float, ended: float | None = None) -> Outcome:
    call = Call("redis0", "admin", "redis", (tuple(command.split()),))
    return Outcome(call, began, began + 0.001 if ended is None else ended, reply)


def is_accepted(*steps: Outcome | list[Outcome]) -> bool:
    checker = Checker()
    try:
        for step in steps:
            checker.check(step if isinstance(step, list) else [step])
    except Violation:
        return False
    return True


@pytest.mark.parametrize(
    ("at", "reply", "expected"),
    [(5, "v", True), (5, None, False), (10, "v", True), (10, None, True), (11, "v", False)],
)
def test_a_key_expires_neither_early_nor_late(at: float, reply: str | None, expected: bool) -> None:
    assert (
        is_accepted(outcome("SET k v PX 10000", "OK", 0), outcome("GET k", reply, at)) is expected
    )


@pytest.mark.parametrize(("read_began", "expected"), [(1.5, True), (2.5, False)])
def test_a_read_may_miss_a_write_only_if_they_overlap(read_began: float, expected: bool) -> None:
    calls = [outcome("SET k v", "OK", 1, 2), outcome("GET k", None, read_began, 3)]

    assert is_accepted(calls) is expected


@pytest.mark.parametrize(("total", "expected"), [(None, True), ("1", True), ("2", False)])
def test_a_call_with_an_unknown_outcome_is_applied_at_most_once(total: Any, expected: bool) -> None:
    assert is_accepted(outcome("INCRBY k 1", UNKNOWN, 0), outcome("GET k", total, 1)) is expected


@pytest.mark.parametrize(("version", "expected"), [(8, True), (7, False), (3, False)])
def test_a_key_that_is_created_again_needs_a_higher_version(version: int, expected: bool) -> None:
    put = Outcome(Call("python", "admin", "put", ("k", "v", None, None)), 0, 0, None, 7)

    assert is_accepted(put, outcome("DEL k", 1, 1), put._replace(version=version)) is expected


def native(op: str, *args: Any, result: Any = None, at: float = 0, until: float = 0) -> Outcome:
    return Outcome(Call("python", "admin", op, args), at, until or at + 0.001, result)


def test_a_denied_call_does_not_make_a_due_key_expire() -> None:
    checker = Checker({**ADMIN_ONLY, "guest": Permissions((), ())})
    denied = Outcome(Call("redis0", "guest", "redis", (("DEL", "k"),)), 1.1, 1.101, DENIED)

    for step in (outcome("SET k v PX 1000", "OK", 0), denied):
        checker.check([step])

    assert {"k" in store.entries for store in checker.states} == {True, False}


def is_accepted_stalled(stalled: Outcome, meanwhile: list[Outcome], *after: Outcome) -> bool:
    """Check a history that starts with the keys `a` and `b`, whose value is `old`."""
    checker = Checker()
    try:
        checker.check([outcome("MSET a old b old", "OK", 0)])
        checker.begin_stalled(stalled)
        for each in meanwhile:
            checker.check([each])
        checker.end_stalled()
        for each in after:
            checker.check([each])
    except Violation:
        return False
    return True


@pytest.mark.parametrize(
    ("rows", "expected"),
    [
        ([("a", "old"), ("b", "old")], True),
        ([("a", "old"), ("b", "new")], True),
        ([("a", "new"), ("b", "old")], True),
        ([("a", "new")], False),
        ([("a", "other"), ("b", "new")], False),
    ],
)
def test_a_stalled_listing_sees_each_key_at_a_time_of_its_own(rows: Any, expected: bool) -> None:
    listing = native("scan", "", result=rows, at=1, until=9)

    assert is_accepted_stalled(listing, [outcome("MSET a new b new", "OK", 2)]) is expected


@pytest.mark.parametrize(
    ("values", "expected"),
    [(["old", "old"], True), (["new", "new"], True), (["old", "new"], False)],
)
def test_a_stalled_call_that_names_its_keys_is_atomic(values: list[str], expected: bool) -> None:
    read = outcome("MGET a b", values, 1, 9)

    assert is_accepted_stalled(read, [outcome("MSET a new b new", "OK", 2)]) is expected


@pytest.mark.parametrize(
    ("seen", "deleted", "left", "expected"),
    [
        ("old", 2, [None, None], True),
        ("old", 2, ["new", None], True),
        (None, 2, ["new", None], True),
        (None, 2, [None, None], False),  # It would have deleted the key twice.
        ("old", 2, [None, "old"], False),
        ("old", 1, ["new", None], False),
    ],
)
def test_a_stalled_range_delete_deletes_each_key_once(
    seen: str | None, deleted: int, left: list[str | None], expected: bool
) -> None:
    delete = native("delete_range", "", None, False, result=deleted, at=1, until=9)
    meanwhile = [outcome("GET a", seen, 2), outcome("SET a new", "OK", 3)]

    assert is_accepted_stalled(delete, meanwhile, outcome("MGET a b", left, 10)) is expected


@pytest.mark.parametrize(
    ("key", "may_read", "may_write"),
    [
        ("in/a", True, False),
        ("out/a", True, True),
        ("{out/7}name", True, True),
        ("{out}/name", True, True),
        ("{out}/lock/1", False, False),
        ("other", False, False),
    ],
)
def test_permissions_follow_the_manual(key: str, may_read: bool, may_write: bool) -> None:
    user = Permissions(reads=("in/",), writes=("out/",))

    assert (user.covers(key), user.covers(key, write=True)) == (may_read, may_write)

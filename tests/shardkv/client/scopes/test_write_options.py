"""Every combination of the options of a write works, or is refused with its reason."""

import json
from contextlib import AsyncExitStack
from itertools import combinations, product
from random import Random
from typing import NamedTuple

import pytest

from shardkv import (
    KEEP,
    Add,
    InvalidArgument,
    LockLost,
    NotOneShard,
    Put,
    ShardKVError,
    UniqueViolation,
    Version,
    VersionMismatch,
)
from shardkv.common.limits import MIB
from tests.support.both_clients import (
    CLUSTER,
    EMBEDDED,
    TTL_UNIT,
    break_lock,
    done,
    locked,
    opened,
    run,
    transact,
    ttl_units,
)

OPTIONS = {
    "ttl": (None, 2 * TTL_UNIT, KEEP),
    "condition": (None, "current", "outdated"),
    "unique": (None, "new", "taken"),
    "is_idempotent": (False, True),
    "consistency": (None, "one", "all"),
    "has_session": (False, True),
    "is_large": (False, True),
    "is_spread": (False, True),  # Whether a second key is in another shard.
    "in_transaction": (False, True),
    "lock": (None, "held", "lost"),
}
NOT_OFFERED = {
    "put": {"is_spread"},
    "append": {"is_spread", "condition", "consistency"},
    "delete": {"is_spread", "ttl", "unique", "is_large"},
    "add": {"is_spread", "condition", "unique", "is_idempotent", "consistency", "is_large"},
    "batch": {"consistency"},
    "txn": {"consistency", "is_idempotent"},
}


class Case(NamedTuple):
    method: str
    ttl: object
    condition: str | None
    unique: str | None
    is_idempotent: bool
    consistency: str | None
    has_session: bool
    is_large: bool
    is_spread: bool
    in_transaction: bool
    lock: str | None

    def __str__(self):
        return " ".join(f"{name}={value}" for name, value in self._asdict().items() if value)


CASES = [
    Case(method, *choice)
    for method, missing in NOT_OFFERED.items()
    for choice in product(*(v[:1] if name in missing else v for name, v in OPTIONS.items()))
]


def possible_errors(case):
    """The oracle: return the errors of which the write must raise one, if there are any."""
    if case.is_idempotent and case.in_transaction:
        return {InvalidArgument, *[NotOneShard] * case.is_spread}
    if case.is_idempotent and case.is_spread:
        return {NotOneShard}
    reasons = {
        LockLost: case.lock == "lost",
        VersionMismatch: case.condition == "outdated",
        UniqueViolation: case.unique == "taken",
    }
    return {error for error, applies in reasons.items() if applies}


def record(email, size):
    start = json.dumps({"email": email, "padding": ""}).encode()[:-2]
    return start + b"." * (size - len(start) - 2) + b'"}'


class Trial:
    """One case, on keys of its own. The first key exists, and has a TTL."""

    def __init__(self, kv, case, number):
        self.kv, self.case, self.number = kv, case, number
        self.key = f"{'user' if case.unique else 'other'}/{{{number}}}"
        self.email = "taken" if case.unique == "taken" else f"new {number}"
        largest = MIB - 1000 if case.method == "batch" else MIB  # A batch's keys count too.
        self.new = record(self.email, largest if case.is_large else 60)
        self.old = record(f"old {number}", 60)
        if case.method == "append":
            self.old, self.new = b" " * 5, b" " * 5 + record(self.email, len(self.new) - 5)
        elif case.method == "add":
            self.old, self.new = b"5", b"7"
        elif case.method == "delete":
            self.new = None
        self.session = kv.session() if case.has_session else None

    async def prepare(self):
        kv = self.kv
        outdated = await done(kv.put(self.key, self.old))
        self.version = await done(kv.put(self.key, self.old, ttl=TTL_UNIT))
        self.if_version = {"current": self.version, "outdated": outdated}.get(self.case.condition)
        self.second = f"second/{{{self.number}}}"
        if self.case.is_spread:
            keys = [f"second/{self.number}/{n}" for n in range(30)]
            own, *shards = await done(kv.shards_of([self.key, *keys]))
            self.second = next(key for key, shard in zip(keys, shards, strict=True) if shard != own)

    async def write(self):
        kv, case, key = self.kv, self.case, self.key
        options = {"session": self.session}
        if case.is_idempotent:
            options["idempotency_key"] = f"request {self.number}"
        if case.consistency:
            options["consistency"] = case.consistency
        put = Put(key, self.new, self.if_version, case.ttl)
        match case.method:
            case "put":
                call = kv.put(key, self.new, if_version=self.if_version, ttl=case.ttl, **options)
            case "append":
                call = kv.append(key, self.new[5:], ttl=case.ttl, **options)
            case "delete":
                call = kv.delete(key, if_version=self.if_version, **options)
            case "add":
                call = kv.add(key, 2, ttl=case.ttl, **options)
            case "batch":
                call = kv.batch([put, Put(self.second, "1")], **options)
            case "txn":
                call = kv.txn([Version(key)], [put, Add(self.second, 1)], **options)
        return await done(call)

    async def write_in(self, lock):
        async with AsyncExitStack() as stack:
            if lock:
                await stack.enter_async_context(locked(self.kv))
            if lock == "lost":
                await break_lock(self.kv)
            if self.case.in_transaction:
                return await transact(self.kv, lambda t: self.write())
            return await self.write()

    async def state(self):
        value, version, remaining = await done(self.kv.get_with_ttl(self.key))
        return hash(value), ttl_units(remaining), await done(self.kv.get(self.second)), version

    async def check(self):
        await self.prepare()
        before, token, errors = await self.state(), str(self.session), possible_errors(self.case)
        try:
            result = await self.write_in(self.case.lock)
        except ShardKVError as error:
            assert type(error) in errors, f"raised {error!r}"
            assert await self.state() == before, "a failed write changed something"
            if type(error) is InvalidArgument:
                assert "idempotency" in str(error), f"the refusal gives no reason: {error}"
            return
        assert not errors, f"did not raise one of {errors}"
        await self.check_effect(result)
        assert self.session is None or str(self.session) != token, "the session missed the write"
        if self.case.is_idempotent:
            await self.check_retries(result)

    async def check_effect(self, result):
        case = self.case
        *state, version = await self.state()
        ttl = 1 if case.ttl is KEEP else ttl_units(case.ttl)
        second = b"1" if case.method in ("batch", "txn") else None
        assert state == [hash(self.new), ttl, second], f"wrong value, TTL or second key: {state}"
        if case.method in ("add", "delete"):
            assert result == (7 if case.method == "add" else None), f"returned {result}"
        else:
            versions = getattr(result, "versions", result)
            returned = versions if isinstance(versions, int) else versions[0]
            assert returned < 0 if case.in_transaction else returned == version, f"gave {result}"
        if case.unique:
            owners = await done(self.kv.view("user/").where(email=self.email).keys())
            assert owners == [self.key.removeprefix("user/")], f"the index has {owners}"

    async def check_retries(self, result):
        """Retry with and without a lock, before and after another write to the key."""
        for is_overwritten in (False, True):
            if is_overwritten:
                await done(self.kv.put(self.key, record(f"later {self.number}", 60)))
            before = await self.state()
            for lock in (None, "held"):
                retried = await self.write_in(lock)
                assert retried == result, f"a retry with lock={lock} gave {retried}, not {result}"
                assert await self.state() == before, f"a retry with lock={lock} was applied"


async def faults_of(kind, cases):
    faults = []
    async with opened(kind) as kv:
        users = kv.view("user/")
        await done(users.create_index("email", unique=True))
        await done(users.put("owner", {"email": "taken"}))
        for number, case in enumerate(cases):
            trial = Trial(kv, case, number)
            try:
                await trial.check()
            except (AssertionError, ShardKVError) as error:
                faults.append(f"{case}: {type(error).__name__}: {str(error).splitlines()[0]}")
            await done(kv.delete(trial.key))
    return faults


def check(kind, cases):
    faults = run(kind, faults_of(kind, cases))
    assert not faults, "\n".join([f"{len(faults)} of {len(cases)} cases failed", *faults[:20]])


def pairs_of(case):
    return set(combinations(enumerate(case), 2))


def covering_pairs(cases):
    """Return a subset that still has every pair of option values."""
    chosen, covered = [], set()
    for case in Random(1).sample(cases, len(cases)):
        if not (pairs := pairs_of(case)) <= covered:
            chosen.append(case)
            covered |= pairs
    return chosen


@pytest.mark.long_except("put-blocking")
@pytest.mark.parametrize(
    "kind",
    [
        "blocking",
        pytest.param("asyncio", marks=pytest.mark.long),
        CLUSTER,
    ],
)
@pytest.mark.parametrize("method", NOT_OFFERED)
def test_every_pair_of_options_works_or_is_refused(kind, method):
    cases = [case for case in CASES if case.method == method]
    working = [case for case in cases if not possible_errors(case)]
    failing = [case for case in cases if len(possible_errors(case)) == 1 and not case.is_large]
    check(kind, covering_pairs(working) + covering_pairs(failing))


@pytest.mark.long
@pytest.mark.timeout(600)
@pytest.mark.parametrize("kind", [*EMBEDDED, CLUSTER])
@pytest.mark.parametrize("method", NOT_OFFERED)
def test_every_combination_of_options_works_or_is_refused(kind, method):
    cases = [case for case in CASES if case.method == method]
    for start in range(0, len(cases), 200):  # A new store frees the large values in the log.
        check(kind, cases[start : start + 200])

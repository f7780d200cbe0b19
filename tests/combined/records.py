"""Indexed records, workers that change them, and a model of every acknowledged write."""

import json
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from functools import partial
from heapq import merge
from itertools import count
from random import Random
from threading import Event
from typing import Any, Final, NamedTuple

import pytest

import shardkv
from tests.support.processes import wait_for

Record = dict[str, Any]
Writes = dict[str, Record | None]
"""A deleted key maps to None."""

USERS: Final = "user/"
SEATS: Final = "seat/"
GUESTS: Final = f"{USERS}guest-"
TEAM_SIZE: Final = 50
CREW: Final = -1
GUEST_TEAM: Final = -2
CAPACITY: Final = 5
"""The limit on seats and on the crew. Only the check of a range keeps two workers within it."""
LONG_TTL: Final = 86_400
SHORT_TTL: Final = 2
LARGE_NOTE: Final = 3_000
"""A value above 2 KiB is stored in a file, outside LevelDB."""
LOAD_KEYS: Final = 10_000
SAMPLE: Final = 100
PAUSE: Final = 0.05
EXPIRY_SECONDS: Final = 90
"""docs/ttl.md allows a restore to extend a TTL by a minute."""


class Step(NamedTuple):
    """One acknowledged call, with times from `time.time()`.

    Attributes:
        decided: When it last read. That is after the commit of every step that it depends on.
    """

    writes: Writes
    decided: float
    ended: float


def key_of(number: int) -> str:
    return f"{USERS}{number:08}"


def is_trial(number: int) -> bool:
    """Return whether `expire_trials` removes this record. No worker touches it."""
    return number % 200 == 7


def ttl_of(record: Record) -> int | None:
    return LONG_TTL if record.get("leased") else None


class Records:
    """The model: `size` computed records, and each worker's steps.

    A worker stores its number of steps in `steps/NAME`, which tells what a restored point contains.
    No call may fail.
    """

    def __init__(self, size: int) -> None:
        self._size, self._teams = size, size // TEAM_SIZE
        self._workers: dict[str, Callable[[shardkv.Store, str], Iterator[None]]] = {
            "seats-a": partial(self._keep_capacity, self._seats, SEATS),
            "seats-b": partial(self._keep_capacity, self._seats, SEATS),
            "crew-a": partial(self._keep_capacity, self._crew, USERS),
            "crew-b": partial(self._keep_capacity, self._crew, USERS),
            "editor": self._edit,
            "guests": self._admit_guests,
        }
        self._steps: dict[str, list[Step]] = {name: [] for name in self._workers}
        self._running: list[Future[None]] = []
        self._rounds = Counter[str]()
        self.longest: dict[str, float] = {}

    def _original(self, number: int) -> Record:
        note = Random(number).randbytes(LARGE_NOTE // 2).hex() if number % 101 == 0 else ""
        email, team = f"{number}@example.org", number % self._teams
        return {"email": email, "team": team, "note": note, "leased": number % 53 == 0}

    def load(self, kv: shardkv.Store) -> None:
        for first in range(0, self._size, LOAD_KEYS):
            by_ttl: dict[int | None, dict[str, str]] = {None: {}, LONG_TTL: {}}
            for number in range(first, min(first + LOAD_KEYS, self._size)):
                record = self._original(number)
                by_ttl[ttl_of(record)][key_of(number)] = json.dumps(record)
            for ttl, values in by_ttl.items():
                kv.put_many(values, ttl=ttl)

    def create_indexes(self, kv: shardkv.Store) -> None:
        kv.view(USERS, "json").create_index("team")
        kv.view(USERS, "json").create_index("email", unique=True)

    def expire_trials(self, kv: shardkv.Store) -> None:
        """Make many of the loaded records expire at once. `verify` expects this."""
        trials = filter(is_trial, range(self._size))
        values = {key_of(number): json.dumps(self._original(number)) for number in trials}
        with self._timed("put_many"):
            kv.put_many(values, ttl=SHORT_TTL)

    # Workers

    @contextmanager
    def working(self, kv: shardkv.Store) -> Iterator[None]:
        stop = Event()

        def work(name: str) -> None:
            for _ in self._workers[name](kv, name):
                self._rounds[name] += 1
                if stop.wait(PAUSE):
                    break

        with ThreadPoolExecutor(len(self._workers)) as threads:
            self._running = [threads.submit(work, name) for name in self._workers]
            try:
                yield
            finally:
                stop.set()
        for worker in self._running:
            worker.result()

    def wait_for_rounds(self, rounds: int) -> None:
        """Wait until every worker has made this many more rounds."""
        before = self._rounds.copy()

        def are_done() -> bool:
            for worker in self._running:
                if worker.done():
                    worker.result()
            return all(self._rounds[name] >= before[name] + rounds for name in self._workers)

        wait_for(are_done, "progress of the workers", 120, pause=0.1)

    def summary(self) -> dict[str, Any]:
        return {"rounds": dict(self._rounds), "longest": dict(self.longest)}

    @contextmanager
    def _timed(self, call: str) -> Iterator[None]:
        began = time.monotonic()
        try:
            yield
        finally:
            seconds = round(time.monotonic() - began, 2)
            self.longest[call] = max(seconds, self.longest.get(call, 0))

    def _seats(self, kv: shardkv.Store, t: shardkv.Transaction) -> list[str]:
        return [row.key.decode() for row in t.list(SEATS)]

    def _crew(self, kv: shardkv.Store, t: shardkv.Transaction) -> list[str]:
        names = kv.view(USERS, "json").within(t).where(team=CREW).keys()
        return [USERS + name for name in names]

    def _keep_capacity(
        self, members: Callable[..., list[str]], prefix: str, kv: shardkv.Store, name: str
    ) -> Iterator[None]:
        """Add a member if there is space, and otherwise remove one."""
        steps, rng = self._steps[name], Random(name)

        def change(t: shardkv.Transaction) -> tuple[int, Writes, float]:
            found = members(kv, t)
            if len(found) < CAPACITY:
                key = f"{prefix}{name}-{len(steps)}"
                writes: Writes = {key: {"email": key, "team": CREW}}
                t[key] = json.dumps(writes[key])
            else:
                key = rng.choice(found)
                writes = {key: None}
                del t[key]
            t[f"steps/{name}"] = str(len(steps) + 1)
            return len(found), writes, time.time()

        was_full = False
        while True:
            with self._timed(f"transact on {prefix}"):
                seen, writes, decided = kv.transact(change)
            steps.append(Step(writes, decided, time.time()))
            assert (CAPACITY - 1) * was_full <= seen <= CAPACITY, f"{name} saw {seen} members"
            was_full = was_full or seen == CAPACITY
            yield

    def _edit(self, kv: shardkv.Store, name: str) -> Iterator[None]:
        """Change or delete a loaded record with a plain write, and look for it in both indexes."""
        steps, rng, users = self._steps[name], Random(name), kv.view(USERS, "json")
        for number in rng.sample(range(self._size), min(self._size, 100_000)):
            if is_trial(number):
                continue
            key, old, began = key_of(number), self._original(number), time.time()
            new = None
            with self._timed("put or delete"):
                if rng.random() < 0.2:
                    kv.delete(key)
                else:
                    new = {
                        "email": f"{number}@example.com",
                        "team": (old["team"] + 1) % self._teams,
                        "note": "x" * rng.choice((0, LARGE_NOTE)),
                        "leased": rng.random() < 0.3,
                    }
                    kv.put(key, json.dumps(new), ttl=ttl_of(new))
            steps.append(Step({key: new}, began, time.time()))
            with self._timed("add"):
                assert kv.add(f"steps/{name}") == len(steps)

            for field in ("email", "team"):
                for record in filter(None, (old, new)):
                    with self._timed("query"):
                        found = dict(users.where(**{field: record[field]}).items())
                    expected = new if record is new else None
                    assert found.get(key.removeprefix(USERS)) == expected, f"{key} by {field}"
            if new:
                with self._timed("duplicate"), pytest.raises(shardkv.UniqueViolation):
                    users["duplicate"] = new
            yield

    def _admit_guests(self, kv: shardkv.Store, name: str) -> Iterator[None]:
        """Reuse a few unique values, each as soon as its record has expired."""
        holders: dict[str, tuple[str, float]] = {}
        for number in count():
            key, email, began = f"{GUESTS}{number}", f"guest-{number % 10}", time.monotonic()
            record = {"email": email, "team": GUEST_TEAM, "note": "x" * (number % 2 * LARGE_NOTE)}
            try:
                with self._timed("put with a TTL"):
                    kv.put(key, json.dumps(record), ttl=SHORT_TTL)
            except shardkv.UniqueViolation:
                assert email in holders, f"{email} was never taken"
                assert began < holders[email][1] + EXPIRY_SECONDS, f"{email} is never freed"
            else:
                if email in holders:
                    holder, written = holders[email]
                    assert holder not in kv, f"{holder} and {key} share a unique value"
                    assert time.monotonic() > written + SHORT_TTL, f"{holder} expired early"
                holders[email] = key, began
            yield

    # Checks

    def rewind(self, kv: shardkv.Store, earliest: float, latest: float) -> None:
        """Forget what followed a restored point, which must be one instant between the times."""
        kept, dropped = [], []
        for name, steps in self._steps.items():
            number = int(kv.get(f"steps/{name}") or 0)
            if name == "editor":  # It counts a step only afterward.
                ((key, record),) = steps[number].writes.items()
                number += json.loads(kv.get(key) or "null") == record
            kept += steps[:number]
            dropped += steps[number:]
            del steps[number:]
        assert kept and dropped
        after, before = max(step.decided for step in kept), min(step.ended for step in dropped)
        assert after <= before, "the point has a write, but lacks one that preceded it"
        assert after <= latest, "the point has a later write"
        assert before >= earliest, "the point lacks an earlier write"

    def _changes(self) -> Writes:
        steps = [step for steps in self._steps.values() for step in steps]
        steps.sort(key=lambda step: step.decided)
        return {key: record for step in steps for key, record in step.writes.items()}

    def _expected(self, changes: Writes, numbers: range) -> Iterator[tuple[str, Record]]:
        """Return the untouched records among `numbers` and all changed ones, in key order."""
        untouched = (
            (key_of(number), self._original(number))
            for number in numbers
            if not is_trial(number) and key_of(number) not in changes
        )
        changed = [(key, one) for key, one in changes.items() if one and key.startswith(USERS)]
        return merge(untouched, sorted(changed))

    def verify(self, kv: shardkv.Store) -> dict[str, int]:
        """Compare every record, and samples of the TTLs, queries and unique values."""
        trials = [key_of(number) for number in range(self._size) if is_trial(number)]
        wait_for(
            lambda: not kv.count(GUESTS) and not any(kv.get_many(trials).values()),
            "the expiry of guests and trials",
            EXPIRY_SECONDS,
            pause=0.5,
        )
        changes, records = self._changes(), 0
        rows = kv.list(USERS, values=True)
        for row, expected in zip(rows, self._expected(changes, range(self._size)), strict=True):
            assert (row.key.decode(), json.loads(row.value)) == expected
            records += 1
        seats = sorted(key for key, one in changes.items() if one and key.startswith(SEATS))
        assert kv.transact(partial(self._seats, kv)) == seats

        first = kv.transact(lambda t: t.list(USERS, end=key_of(1_000)))
        expected = [one for one in self._expected(changes, range(1_000)) if one[0] < key_of(1_000)]
        assert [(row.key.decode(), json.loads(row.value)) for row in first] == expected

        self._verify_teams(kv, changes)
        self._verify_emails_and_ttls(kv, changes)
        return {"records": records, "changed": len(changes)}

    def _verify_teams(self, kv: shardkv.Store, changes: Writes) -> None:
        teams = Random(0).sample(range(self._teams), min(self._teams, SAMPLE))
        for team in (CREW, GUEST_TEAM, *teams):
            members = range(team, self._size, self._teams) if team >= 0 else range(0)
            expected = [one for one in self._expected(changes, members) if one[1]["team"] == team]
            found = kv.view(USERS, "json").where(team=team).items()
            assert [(USERS + name, record) for name, record in found] == expected, f"team {team}"

    def _verify_emails_and_ttls(self, kv: shardkv.Store, changes: Writes) -> None:
        users = kv.view(USERS, "json")
        records = list(self._expected(changes, range(0, self._size, 53 * self._size // 5_000)))
        for key, record in Random(0).sample(records, min(len(records), SAMPLE)):
            found = users.where(email=record["email"]).items()
            assert list(found) == [(key.removeprefix(USERS), record)]
            with pytest.raises(shardkv.UniqueViolation):
                users["duplicate"] = record
            remaining = kv.remaining(key)
            if ttl_of(record):
                assert LONG_TTL / 2 < remaining <= LONG_TTL, f"{key}: TTL {remaining}"
            else:
                assert remaining is None, f"{key} has a TTL"

        edited = [int(key[len(USERS) :]) for step in self._steps["editor"] for key in step.writes]
        for number in (*edited[-10:], *filter(is_trial, range(2_000))):
            users["successor"] = self._original(number)  # Its former address must be free.
        del users["successor"]

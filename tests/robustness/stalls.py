"""Generates the steps in which a call or a background job is stalled while others run."""

from collections.abc import Iterator
from typing import Final

from tests.robustness.calls import FORMATS, NO_VIEW, CallGenerator, may_overlap
from tests.robustness.redis_model import read_all
from tests.robustness.steps import KEYS, Call, Event, Stall, StallPoint, Step

_PASSED_MAX: Final = {
    "write_file": {"request": 9, "write": 3, "commit": 0},
    "read_file": {"request": 3},
    "import_": {"request": 14, "write": 8, "commit": 0},
    "export": {"request": 6},
    "redis": {"request": 4, "commit": 0},
    "txn": {"request": 5, "commit": 1},
    "move_shard": {"request": 3},
    "sweep": {"request": 12, "write": 1},
    "collect_files": {"request": 7, "write": 1},
    "expire_keys": {"request": 0},
}
"""Roughly how many RPCs of each kind a call or job sends before its last one."""


class StallGenerator(CallGenerator):
    """Makes sequences of steps. The caller must `note` each step before it takes the next."""

    def _fill(self, key: str, kind: str = "") -> Iterator[Step]:
        """Write a value that takes several rows: a large collection, or a file with chunks."""
        kind = kind or self._rng.choice(
            [*self._kinds[1:], *["file"] * 3 * ("files" in self._on), ""]
        )
        yield Step.of(self._large_write(key, kind, replaces=True))

    def _large_write(self, key: str, kind: str, *, replaces: bool) -> Call:
        if kind == "file":
            content = f"f{next(self._numbers)}*{self._rng.choice([50, 3000, 5000])}"
            return self._native(NO_VIEW, "write_file", key, content, None, user="admin")
        if kind in ("", "string"):
            return Call("python", "admin", "put", (key, self._value(), self._ttl(), None))
        adds = [self._typed_commands(key, key, kind)[0] for _ in range(4)]
        return self._redis(*[("DEL", key)] * replaces, *adds, user="admin")

    def _disturbance(self, key: str) -> Call:
        """Return a call that probably changes the key."""
        rng, entry = self._rng, self._guess.entries.get(key)
        kind = entry.kind if entry else rng.choice(self._kinds)
        makers = [
            *[lambda: self._call(key)] * 3,
            lambda: self._call(self._key()),
            lambda: self._large_write(key, kind, replaces=False),
            lambda: self._large_write(key, kind, replaces=True),
            lambda: next(self._fill(key)).actions[0][1],
            lambda: self._write_at_level(key),
            lambda: self._native(NO_VIEW, "txn", (), self._writes(self._some_keys(key), ["put"])),
            lambda: self._native(NO_VIEW, "expire", key, self._seconds()),
        ]
        call = rng.choice(makers)()
        assert isinstance(call, Call)
        return call

    def _point(self, name: str) -> StallPoint:
        kind, passed_max = self._rng.choice([*_PASSED_MAX.get(name, {"request": 4}).items()])
        return StallPoint(kind, self._rng.randint(0, passed_max))

    # Stalled calls

    def _stalled_call(self, *wanted: str) -> Iterator[Step | Stall]:
        """Stall a call of one of the wanted kinds, or of any kind."""
        rng, key = self._rng, self._key()
        subjects = ["range", "transaction"] + ["redis"] * 2 * bool(self._gateways)
        subjects += ["export", "export", "import_"] * ("exports" in self._on)
        subjects += ["write_file", "write_file", "read_file"] * ("files" in self._on)
        subject = rng.choice([each for each in wanted if each in subjects] or subjects)
        is_file = subject == "export" and "files" in self._on and rng.random() < 0.3
        if subject == "read_file" or is_file:
            yield from self._fill(key, "file")
        elif subject in ("redis", "import_") and rng.random() < 0.8:
            yield from self._fill(key, rng.choice(self._kinds[1:] or ["string"]))
        elif rng.random() < (0.3 if subject == "write_file" else 0.85):
            yield from self._fill(key)
        if "ttl" in self._on and subject == "transaction" and rng.random() < 0.7:
            yield Step.of(Call("python", "admin", "put", (key, "1", 0.1, None)))
        elif "ttl" in self._on and not is_file and rng.random() < 0.3:
            yield Step.of(Call("python", "admin", "expire", (key, self._seconds())))
        prefix = rng.choice([key, key, key[:4], key[:4], ""])
        arguments = prefix, rng.choice(["native", "native", rng.choice(FORMATS)]), True
        export = Call("python", "admin", "export", arguments)
        import_ = Call("python", "admin", "import_", ("",))
        listed = self._guess.entries.get(key) if subject in ("export", "import_") else None
        if subject == "import_":
            yield Step.of(export)
        call = {"export": export, "import_": import_}.get(subject) or self._long_call(subject, key)
        call = call._replace(via="python2") if call.via == "python" else call

        meanwhile: list[Step] = []
        for _ in range(
            rng.choice([0, 1, 2] if subject in ("write_file", "import_") else [1, 2, 3])
        ):
            meanwhile += [Step.of(Event("advance", (call.process, 1)))] * bool(meanwhile)
            meanwhile.append(self.note(Step.of(self._during(call, key))))
        jobs = (
            self._collectors(call) if rng.random() < (0.2 if subject == "export" else 0.8) else []
        )
        job = rng.choice(jobs) if jobs else ""
        is_race = bool(job) and rng.random() < 0.4  # The collector stalls too, and finishes last.
        if job:
            event = self._stall_event(job, key) if is_race else Event(job)
            is_first = subject not in ("read_file", "export") and rng.random() < 0.8
            meanwhile.insert(0 if is_first else len(meanwhile), Step.of(event))
        yield Stall(call, self._point(call.op), tuple(meanwhile))

        if is_race:
            yield Step.of(Event("resume", (job,)))
        if subject == "export":
            yield Step.of(import_)
        if listed is not None and listed.kind != "file":  # The guess ignores imports.
            yield Step.of(self._redis(read_all(key, listed.kind), user="admin"))
        yield from self._read_back(key)

    def _long_call(self, subject: str, key: str) -> Call:
        while True:
            if subject == "range":
                call = self._range_call("admin", key)
            elif subject == "transaction":
                keys = list(dict.fromkeys([key, *self._rng.sample(KEYS, 2)]))  # In both groups.
                spread = (), self._writes(keys, ("put", "add"))
                arguments = self._rng.choice([spread, spread, self._transaction(key)])
                call = self._native(NO_VIEW, "txn", *arguments)
            elif subject == "read_file":
                call = self._native(NO_VIEW, "read_file", key)
            elif subject == "write_file":
                call = self._large_write(key, "file", replaces=True)
            else:
                kind = self._kind(key)
                read, write = self._redis(read_all(key, kind)), self._redis(self._command(key))
                grow = self._large_write(key, kind, replaces=self._rng.random() < 0.3)
                call = self._rng.choice([read, write, grow, grow])
            if may_overlap([call]) and call.op != "put":
                return call

    def _collectors(self, call: Call) -> list[str]:
        """Return the enabled collectors that could take what a call has written or is reading."""
        names = ["collect_files"] * (call.op in ("export", "write_file", "read_file"))
        names += ["sweep"] * (call.op in ("export", "import_", "redis"))
        return [name for name in names if name in self._on]

    def _during(self, stalled: Call, key: str) -> Call | Event:
        rng = self._rng
        if "move_shard" in self._on and rng.random() < 0.08:
            return Event("move_shard", (key,))
        entry = self._guess.entries.get(key)
        if (
            entry
            and entry.deadline
            and entry.deadline.latest < self._now + 1
            and rng.random() < 0.7
        ):
            return Event("sleep", (round(max(entry.deadline.latest - self._now, 0) + 0.35, 3),))
        if "ttl" in self._on and rng.random() < 0.05:
            return Event("sleep", (rng.choice(self._short_ttls) + 0.3,))
        while True:
            is_range = stalled.keys is not None and rng.random() < 0.1
            call = self._range_call(key=key) if is_range else self._disturbance(key)
            if call.via == stalled.via and call.via.startswith("redis"):
                call = call._replace(via="redis1" if call.via == "redis0" else "redis0")
            is_checkable = call.op != "renew" and may_overlap([stalled, call])
            if call.process != stalled.process and is_checkable:
                return call

    # Stalled background jobs

    def _stall_event(self, job: str, key: str) -> Event:
        return Event("stall", (job, self._point(job), key))

    def _stalled_job(self, *wanted: str) -> Iterator[Step]:
        """Run a move or a collector one request at a time, with calls between the requests."""
        rng, key = self._rng, self._key()
        names = ("move_shard", "move_shard", "move_shard", "sweep", "sweep", "collect_files")
        jobs = [name for name in names if name in self._on] + ["expire_keys"] * ("ttl" in self._on)
        if not jobs:
            return
        job = rng.choice([each for each in wanted if each in jobs] or jobs)
        if job == "expire_keys":
            yield Step.of(self._stall_event(job, key))
            yield Step.of(Call("python", "admin", "expire", (key, 0.05)))
            yield Step.of(Event("sleep", (0.4,)))
        else:
            for _ in range(1 if job == "move_shard" else 2):  # The first value becomes garbage.
                yield from self._fill(key, "file" if job == "collect_files" else "")
            yield Step.of(self._stall_event(job, key))
        for _ in range(rng.choice([2, 4, 6])):
            choice = rng.random()
            if job == "move_shard" and choice < 0.25:
                # The second client rarely writes, so it may have to open a session in the shard.
                call = self._write_at_level(key)
                yield Step.of(call._replace(via="python2") if choice < 0.1 else call)
            else:
                yield Step.of(self._range_call(key=key) if choice > 0.8 else self._disturbance(key))
            if rng.random() < 0.3:
                yield Step.of(self._native(NO_VIEW, "get", key, self._consistency()))
            if rng.random() < (0.25 if job == "move_shard" else 0.6):
                yield Step.of(Event("advance", (job, 1)))
        yield Step.of(Event("resume", (job,)))
        yield from self._read_back(key)

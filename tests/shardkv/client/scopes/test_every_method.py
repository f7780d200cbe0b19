"""Every public method obeys the enclosing transaction and the enclosing locks."""

import io
from contextlib import AsyncExitStack
from functools import cache
from typing import NamedTuple

import pytest

import shardkv
from shardkv import InvalidArgument, LockLost, ShardKVError
from tests.support.both_clients import (
    EMBEDDED,
    Rollback,
    break_lock,
    done,
    locked,
    opened,
    run,
    transact,
    without_versions,
    write_file,
)
from tests.support.public_calls import (
    SUBJECTS,
    Call,
    calls_of,
    fill,
    full_dump,
    prepare,
    subject_of,
)


def names(**members):
    return {f"{subject}.{name}" for subject, text in members.items() for name in text.split()}


# The laws hold for all members. These sets only pin what the manual says about today's members.
WRITES = names(
    store="put put_many append add delete delete_many delete_prefix delete_range batch txn merge"
    " transact expire persist import_file",
    view="put put_many put_if_absent setdefault pop popitem modify update delete delete_many clear"
    " expire persist create_index drop_index migrate import_file __setitem__ __delitem__",
    query="delete claim",
    files="open delete",
    writer="close",
    cache="put delete",
    lease="put delete",
    held="put append add delete batch txn transact",
)
REFUSED = names(
    store="list_page remaining get_with_ttl holder copies with_copies usage export_file import_file"
    " delete_prefix delete_range renew wait_for_replicas watch cache lock",
    view="clear list_page remaining watch create_index drop_index indexes migrate import_file",
    writer="write close",
    lease="put delete",
)
REFUSED_OPTIONS = ("idempotency_key", "delimiter", "mode")
ACCEPTED = (WRITES - REFUSED) | names(
    store="get get_row get_many __contains__ list count snapshot session view shards_of hot compact"
    " files",
    view="get get_row get_many contains count keys items values scan where __getitem__ __contains__"
    " __len__ __iter__ __aiter__ __reversed__",
    query="first count items keys values __iter__ __aiter__",
    files="stat list",
    cache="get",
)
STATISTICS = names(store="hot compact", cache="hits misses", held="sure_until")
"""Their results change without a change of the data."""


class Outcome(NamedTuple):
    result: object = None
    error: Exception | None = None


async def attempt(make):
    try:
        return Outcome(await make())
    except (ShardKVError, KeyError, TypeError, StopIteration, io.UnsupportedOperation) as error:
        return Outcome(error=error)


class Trial(NamedTuple):
    """What a call did in one scope."""

    outcome: Outcome
    has_trace: bool
    state: dict


async def try_all(kind, subject, scope, directory, calls=None):
    """Make each call in the scope, on a store in its initial state."""
    trials, initial = {}, None
    async with AsyncExitStack() as stack:

        async def new_store():
            await stack.aclose()
            kv = await stack.enter_async_context(opened(kind))
            await fill(kv)
            return kv, await full_dump(kv)

        kv, initial = await new_store()
        if calls is None:
            async with subject_of(kv, subject) as target:
                calls = list(calls_of(subject, target))
        state = initial
        for call in calls:
            if state != initial or subject == "lease":  # A lease deletes its key at its end.
                kv, initial = await new_store()
            async with subject_of(kv, subject) as target:
                before = await full_dump(kv) if subject == "lease" else initial
                outcome = await scope(kv, await prepare(kv, target, call, directory))
                state = await full_dump(kv)
            trials[call] = Trial(outcome, state != before, without_versions(state))
    return trials


async def plainly(kv, make):
    return await attempt(make)


async def rolled_back(kv, make):
    async def function(t):
        raise Rollback(await attempt(make))

    with pytest.raises(Rollback) as raised:
        await transact(kv, function)
    return raised.value.args[0]


async def committed(kv, make):
    return await transact(kv, lambda t: attempt(make))


async def under_a_lock(kv, make):
    async with locked(kv):
        return await attempt(make)


async def under_a_lost_lock(kv, make):
    async with locked(kv):
        await break_lock(kv)
        return await attempt(make)


async def under_a_lost_outer_lock(kv, make):
    async with locked(kv), locked(kv, "inner"):
        await break_lock(kv)
        return await attempt(make)


async def rewrite_everything(kv):
    await done(kv.put_many({f"d/{key}": "11" for key in ("plain", "number", "expiring", "absent")}))
    await write_file(kv, "d/file", b"the rival's file")
    blue, red = {"color": "blue"}, {"color": "red"}
    await done(kv.view("v/").put_many({"plain": blue, "expiring": blue, "absent": red}))


async def delete_everything(kv):
    await done(kv.delete_prefix("d/"))
    await done(kv.delete_prefix("v/"))


def against(rival):
    """Return a scope whose result is true if a transaction committed with an outdated result."""

    async def scope(kv, make):
        outcomes = []

        async def function(t):
            outcomes.append(await attempt(make))
            if len(outcomes) == 1:
                with shardkv.outside():
                    await rival(kv)
            t["marker"] = "written"

        await transact(kv, function)
        return Outcome(repr(outcomes[-1]) != repr(await rolled_back(kv, make)))

    return scope


class Survey:
    """The trials of one subject. The plain ones are the reference for all others."""

    def __init__(self, kind, subject, directory):
        self.kind, self.subject, self.directory = kind, subject, directory
        self._trials = {}

    @property
    def plain(self):
        return self.trials(plainly)

    def trials(self, scope, calls=None):
        if scope not in self._trials:
            trials = try_all(self.kind, self.subject, scope, self.directory, calls)
            self._trials[scope] = run(self.kind, trials)
        return self._trials[scope]

    def compare(self, scope):
        """Yield each call with its plain trial and its trial in the scope."""
        for call, trial in self.trials(scope).items():
            yield call, self.plain[call], trial


@pytest.fixture(scope="module")
def survey_of(tmp_path_factory):
    return cache(lambda kind, subject: Survey(kind, subject, tmp_path_factory.mktemp("calls")))


@pytest.fixture
def survey(request, survey_of):
    return survey_of(*request.param)


def each_subject(ordinary=()):
    """Run a test on every subject of both clients. Only the named subjects are not `long`."""

    def case(kind, subject):
        marks = [] if subject in ordinary else [pytest.mark.long]
        return pytest.param((kind, subject), id=f"{kind}-{subject}", marks=marks)

    cases = [case(kind, subject) for kind in EMBEDDED for subject in SUBJECTS]
    return pytest.mark.parametrize("survey", cases, indirect=True)


def assert_none(faults):
    assert not faults, "\n".join(["", *faults])


def is_refusal(trial):
    return isinstance(trial.outcome.error, InvalidArgument)


def has_same_effect(plain, trial):
    return (type(plain.outcome.error), plain.state) == (type(trial.outcome.error), trial.state)


@each_subject(ordinary=["store"])
@pytest.mark.parametrize("scope", [rolled_back, under_a_lost_outer_lock])
def test_no_call_leaves_a_trace_after_a_rollback_or_without_its_lock(survey, scope):
    trials = survey.trials(scope)
    assert trials
    assert_none([f"{call} left a trace" for call, trial in trials.items() if trial.has_trace])


@pytest.mark.long
@each_subject()
def test_the_generated_calls_succeed_and_the_writes_leave_a_trace(survey):
    faults = []
    for name in {call.name for call in survey.plain}:
        trials = [trial for call, trial in survey.plain.items() if call.name == name]
        errors = [trial.outcome.error for trial in trials]
        is_unsupported = isinstance(errors[0], io.UnsupportedOperation) or (
            "__" in name and name not in WRITES and isinstance(errors[0], TypeError)
        )
        if all(errors) and not is_unsupported:
            faults.append(f"{name} never succeeds: {errors[0]!r}")
        if name in WRITES and not any(trial.has_trace for trial in trials):
            faults.append(f"{name} leaves no trace")
    assert_none(faults)


@pytest.mark.long
@each_subject()
def test_a_transaction_refuses_only_the_documented_calls(survey):
    faults = []
    for call, plain, trial in survey.compare(rolled_back):
        error = trial.outcome.error
        must_refuse = call.name in REFUSED or (call.option or [None])[0] in REFUSED_OPTIONS
        if must_refuse and not is_refusal(trial):
            faults.append(f"{call} was not refused: {trial.outcome}")
        elif not must_refuse and type(error) is not type(plain.outcome.error):
            if call.name in ACCEPTED or not is_refusal(trial):
                faults.append(f"{call} gave {trial.outcome} instead of {plain.outcome}")
        elif call.name in REFUSED and call.subject == "store" and call.member not in str(error):
            faults.append(f"the refusal of {call} does not name it: {error}")
    assert_none(faults)


@pytest.mark.long
@each_subject()
def test_every_write_and_no_read_reports_a_lost_outer_lock(survey):
    check_lost_lock(survey, under_a_lost_outer_lock)


@pytest.mark.long
@each_subject()
def test_every_write_and_no_read_reports_a_lost_lock(survey):
    check_lost_lock(survey, under_a_lost_lock)


def check_lost_lock(survey, scope):
    faults = []
    for call, plain, trial in survey.compare(scope):
        is_lost = isinstance(trial.outcome.error, LockLost)
        may_write = call.name in WRITES or call.subject in ("writer", "held")
        if trial.has_trace:
            faults.append(f"{call} wrote without the lock")
        elif plain.has_trace and not is_lost:
            faults.append(f"{call} gave {trial.outcome} instead of LockLost")
        elif is_lost and call.name in ACCEPTED and not may_write:
            faults.append(f"the read {call} raised LockLost")
    assert_none(faults)


@pytest.mark.long
@each_subject()
def test_a_held_lock_does_not_change_the_effect_of_a_call(survey):
    assert_none(
        [
            f"{call} gave {trial} instead of {plain}"
            for call, plain, trial in survey.compare(under_a_lock)
            if not has_same_effect(plain, trial)
        ]
    )


@pytest.mark.long
@each_subject()
def test_a_committed_call_has_its_plain_effect_unless_it_is_refused(survey):
    assert_none(
        [
            f"{call} gave {trial} instead of {plain}"
            for call, plain, trial in survey.compare(committed)
            if (trial.has_trace if is_refusal(trial) else not has_same_effect(plain, trial))
        ]
    )


@pytest.mark.long
@each_subject()
def test_a_read_in_a_transaction_is_validated(survey):
    check_reads(survey, rewrite_everything)


@pytest.mark.long
@each_subject()
def test_a_read_in_a_transaction_is_validated_against_deletes(survey):
    check_reads(survey, delete_everything)


def check_reads(survey, rival):
    reads = [
        call
        for call, plain in survey.plain.items()
        if not plain.has_trace
        and call.name not in WRITES - {"files.open"}
        and call.name not in STATISTICS | REFUSED
        and call.subject not in ("reader", "writer")  # An open file does not change.
    ]
    trials = survey.trials(against(rival), reads)
    assert_none([f"{call} is unchecked" for call, trial in trials.items() if trial.outcome.result])


@pytest.mark.long
@pytest.mark.parametrize("kind", EMBEDDED)
def test_an_added_method_that_escapes_its_scope_is_caught(kind, tmp_path, monkeypatch):
    async def escape(call):
        with shardkv.outside():
            return await done(call())

    def adapt(coroutine):
        return run(kind, coroutine) if kind == "blocking" else coroutine

    def scribble(self, key, value):
        return adapt(escape(lambda: self.put(key, value)))

    def peek(self, key):
        return adapt(escape(lambda: self.get(key)))

    async def added_calls():
        async with opened(kind) as kv:
            monkeypatch.setattr(type(kv), "scribble", scribble, raising=False)
            monkeypatch.setattr(type(kv), "peek", peek, raising=False)
            return set(calls_of("store", kv))

    def trial(scope, call):
        return run(kind, try_all(kind, "store", scope, tmp_path, [call]))[call]

    write, read = Call("store", "scribble"), Call("store", "peek")
    assert {write, read} <= run(kind, added_calls())
    assert trial(rolled_back, write).has_trace
    assert trial(under_a_lost_lock, write).has_trace
    assert trial(against(rewrite_everything), read).outcome.result


def test_a_parameter_that_cannot_be_generated_is_reported(tmp_path, monkeypatch):
    monkeypatch.setattr(shardkv.Store, "paint", lambda self, shade: None, raising=False)
    with pytest.raises(AssertionError, match=r"'shade' of store\.paint"):
        run("blocking", try_all("blocking", "store", plainly, tmp_path, [Call("store", "paint")]))

"""A query returns what a Python filter over the decoded records returns, or raises.

A unique index likewise holds for the decoded values. A store that refused everything would keep
these laws, so it must also accept every step of an ordinary deployment.
"""

from contextlib import contextmanager, suppress
from itertools import combinations

import pytest
from hypothesis import note

import shardkv
from tests.shardkv.records.laws.budget import efforts, for_all
from tests.shardkv.records.laws.deployments import (
    DEEP,
    Ask,
    CreateIndex,
    ForeignPut,
    Modify,
    Put,
    Transaction,
    deployments,
)
from tests.shardkv.records.laws.field_types import subjects
from tests.shardkv.records.laws.models import Clock, contents
from tests.support.both_clients import Rollback, done, opened, run, transact

SUBJECTS = subjects(lambda field_type: field_type.is_storable)
PREFIX = "record/"
REFUSALS = (shardkv.InvalidArgument, shardkv.EncodeError, shardkv.DecodeError)


def collide(index, first, second):
    values = [[f.compared(contents(f.of(each))) for f in index.fields] for each in (first, second)]
    return None not in values[0] and values[0] == values[1]


class Run:
    """Takes the steps of a deployment, and checks the laws after each."""

    def __init__(self, kv, deployment):
        self.kv, self.models, self.is_ordinary = kv, deployment.models, deployment.is_ordinary
        self.views = [kv.view(PREFIX, model.codec) for model in self.models]
        self.index = None
        """The last `CreateIndex` that succeeded."""
        self.unvalidated = set()
        """The workers whose validators have not seen every indexed record."""

    async def take(self, step):
        Clock.ticks += 1
        match step:
            case Put() | Modify() | ForeignPut():
                await self.write(step)
            case CreateIndex():
                await self.create_index(step)
            case Ask():
                await self.delete_unreadable(step.worker)
                await self.ask(step)
            case Transaction():
                await self.delete_unreadable(step.ask.worker)
                await self.ask_in_transaction(step)

    @contextmanager
    def refusable(self):
        try:
            yield
        except REFUSALS as error:
            note(f"refused: {error!r}")
            # The older model's index requires a field that the newer one omits as its default.
            is_omitted = self.models[-1].options.get("omit_defaults") and "present" in str(error)
            is_expected = is_omitted and self.index and self.index.worker == 0
            assert is_expected or not self.is_ordinary, "an ordinary step was refused"

    async def keys(self):
        return [row.key.decode().removeprefix(PREFIX) for row in await done(self.kv.list(PREFIX))]

    async def readable(self, worker):
        """Return the records that a worker can decode. Values other than objects are no records."""
        found = {}
        for key in await self.keys():
            with suppress(shardkv.DecodeError):
                found[key] = await done(self.views[worker].get(key))
        return {key: record for key, record in found.items() if not isinstance(record, list)}

    async def delete_unreadable(self, worker):
        readable = await self.readable(worker)
        for key in await self.keys():
            if key not in readable:
                await done(self.kv.delete(PREFIX + key))

    async def duplicates(self, index):
        records = (await self.readable(index.worker)).values()
        return [pair for pair in combinations(records, 2) if collide(index, *pair)]

    async def check_uniqueness(self):
        if self.index and self.index.is_unique and self.index.worker not in self.unvalidated:
            assert not await self.duplicates(self.index), "a unique index has duplicates"

    async def write(self, step):
        with self.refusable():
            try:
                await self.apply(step, PREFIX)
            except shardkv.UniqueViolation as violation:
                await self.check_violation(step, violation)
                return
            # A shard cannot run validators, so the laws do not cover the writes of other programs.
            for worker, model in enumerate(self.models):
                is_other = worker != step.worker or isinstance(step, ForeignPut)
                normalizes = any(f.validator or f.type.has_other_forms for f in model.fields)
                if is_other and normalizes and not self.is_ordinary:
                    self.unvalidated.add(worker)
        await self.check_uniqueness()

    async def apply(self, step, prefix):
        model = self.models[step.worker]
        view = self.kv.view(prefix, model.codec)
        match step:
            case Put(_, key, record):
                await done(view.put(key, model.make(record)))
            case Modify(_, key, field, value) if key in await self.readable(step.worker):
                await done(
                    view.modify(key, lambda record: (field.assign(record, value), record)[1])
                )
            case ForeignPut(_, key, record):
                await done(self.kv.view("draft/", model.codec).put(key, model.make(record)))
                stored = step.distort(await done(self.kv.get(f"draft/{key}")))
                await done(self.kv.put(prefix + key, stored))
        note(f"{prefix}{step.key} is {await done(self.kv.get(prefix + step.key))}")

    async def check_violation(self, step, violation):
        """Repeat a rejected write under a prefix without indexes, and look for its duplicate."""
        assert self.index.is_unique
        if not self.is_ordinary:
            return
        if stored := await done(self.kv.get(PREFIX + step.key)):
            await done(self.kv.put(f"copy/{step.key}", stored))
        await self.apply(step, "copy/")
        copies = self.kv.view("copy/", self.models[self.index.worker].codec)
        rejected = await done(copies.get(step.key))
        others = await self.readable(self.index.worker)
        others.pop(step.key, None)
        assert any(collide(self.index, rejected, other) for other in others.values()), violation

    async def create_index(self, step):
        view, model = self.views[step.worker], self.models[step.worker]
        names = [step.spelling(model, field) for field in step.fields]
        pairs = [*zip(names, step.fields, strict=True)]
        folded = [name for name, field in pairs if field.type.ignores_case]
        # Only a model can declare a list.
        names = [name + "[]" * (f.type.name == "any list") for name, f in pairs]
        for is_repaired in (False, True):
            with self.refusable():
                try:
                    await done(view.create_index(*names, unique=step.is_unique, ignore_case=folded))
                except shardkv.UniqueViolation as violation:
                    assert not self.is_ordinary or await self.duplicates(step), violation
                else:
                    if not self.index or self.index.fields != step.fields:
                        self.unvalidated.discard(step.worker)
                    self.index = step
                    await self.check_uniqueness()
                    return
            if not is_repaired:
                await self.repair(step)
        is_indexable = all(field.type.supports and not field.validator for field in step.fields)
        is_typed = all(not field.type.name.startswith("any") for field in step.fields)
        # A model that allows extra members writes a field's former name again as one of them.
        keeps_names = "extra" in model.options and any(f.name == "renamed" for f in step.fields)
        assert keeps_names or not (is_indexable and is_typed), "refused after a repair"

    async def repair(self, index):
        """Write every record again, and delete the duplicates and those beyond repair."""
        view, kept = self.views[index.worker], []
        await self.delete_unreadable(index.worker)
        for key in await self.readable(index.worker):
            try:
                record = await done(view.modify(key, lambda record: record))
            except (*REFUSALS, shardkv.UniqueViolation) as error:
                note(f"deleting {key}: {error!r}")
                await done(view.delete(key))
                continue
            # `modify` keeps an unknown member even if it is nested too deeply for an index.
            is_deep = DEEP.encode() in await done(self.kv.get(PREFIX + key))
            if is_deep or (index.is_unique and any(collide(index, record, o) for o in kept)):
                await done(view.delete(key))
            kept.append(record)

    async def ask(self, step):
        view, model = self.views[step.worker], self.models[step.worker]
        records = dict(await done(view.items()))
        note(f"records: {records}")
        with self.refusable():
            try:
                found = await step.query.run(view, model)
            except shardkv.NoIndex:
                if self.index and all(field in model.fields for field in self.index.fields):
                    raise
                return  # The index was built for another definition of the fields.
            if step.worker not in self.unvalidated:
                step.query.check(found, records)

    async def ask_in_transaction(self, step):
        async def write_and_ask(t):
            for put in step.puts:
                with self.refusable():
                    await self.apply(put, PREFIX)
            await self.ask(step.ask)
            raise Rollback

        with suppress(Rollback):
            await transact(self.kv, write_and_ask)


async def check_deployment(deployment):
    Clock.ticks = 0
    async with opened(deployment.client, shards=2) as kv:
        state = Run(kv, deployment)
        for step in deployment.steps:
            note(f"step: {step}")
            await state.take(step)


@efforts
@pytest.mark.parametrize("subject", SUBJECTS)
def test_queries_and_unique_indexes_agree_with_the_decoded_records(subject, effort):
    def check(deployment):
        run(deployment.client, check_deployment(deployment))

    is_indexable = SUBJECTS[subject][0][1].supports
    for_all(deployments(SUBJECTS[subject]), check, (5 if is_indexable else 2) * effort, subject)

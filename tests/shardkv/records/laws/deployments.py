"""Generated histories of one prefix, which two versions of a program and a foreign one write."""

import json
from dataclasses import dataclass
from typing import Any

from hypothesis import strategies as st

from tests.shardkv.records.laws.models import Field, Model, Record, one_in, records, versions
from tests.shardkv.records.laws.queries import Query, Spelling, queries, spellings
from tests.support.both_clients import EMBEDDED

OLDER, NEWER = 0, 1
ABSENT = "absent"
DEEP = "[" * 70 + "]" * 70
FOREIGN_VALUES = (ABSENT, None, "36", 36, True, [36], {"a": 36})
ENCODINGS = {
    "plain": str.encode,
    "padded": lambda text: f" \n{text} ".encode(),
    "byte order mark": lambda text: text.encode("utf-8-sig"),
    "UTF-16": lambda text: text.encode("utf-16"),
    "UTF-16 without a mark": lambda text: text.encode("utf-16-be"),
    "deep": lambda text: f'{text[:-1]}, "deep": {DEEP}}}'.encode(),
    "NaN": lambda text: f'{text[:-1]}, "ratio": NaN}}'.encode(),
    "in a list": lambda text: f"[{text}]".encode(),
}


@dataclass(frozen=True)
class Put:
    worker: int
    key: str
    record: Record


@dataclass(frozen=True)
class Modify:
    worker: int
    key: str
    field: Field
    value: Any


@dataclass(frozen=True)
class ForeignPut:
    """Another program stores a variant of what a worker would store."""

    worker: int
    key: str
    record: Record
    members: tuple
    """Pairs of a stored path and the JSON that replaces its value."""
    encoding: str

    def distort(self, stored):
        document = json.loads(stored)
        for (*parents, name), value in self.members:
            holder = document.get(parents[0]) if parents else document
            if holder is not None and value is ABSENT:
                holder.pop(name, None)
            elif holder is not None:
                holder[name] = value
        return ENCODINGS[self.encoding](json.dumps({**document, "source": "import"}))


@dataclass(frozen=True)
class CreateIndex:
    worker: int
    fields: tuple[Field, ...]
    is_unique: bool
    spelling: Spelling


@dataclass(frozen=True)
class Ask:
    worker: int
    query: Query


@dataclass(frozen=True)
class Transaction:
    """A worker's query, after writes of the same transaction."""

    puts: tuple[Put, ...]
    ask: Ask


@dataclass(frozen=True)
class Deployment:
    client: str
    is_ordinary: bool
    """Whether it does only what the store must accept, apart from duplicates."""
    models: tuple[Model, Model]
    steps: tuple


keys = st.sampled_from("pqrstuv")


@st.composite
def writes(draw, models, worker, indexed, ordinary):
    model, key = models[worker], draw(keys)
    kind = draw(st.sampled_from([Put, Put, Put, Modify, ForeignPut, ForeignPut]))
    if kind is Modify and model.fields:
        field = draw(st.sampled_from(model.fields))
        return Modify(worker, key, field, draw(st.sampled_from(field.values)))
    if kind is not ForeignPut:
        return Put(worker, key, draw(records(model, ordinary)))
    record = draw(records(model, ordinary=True))
    if ordinary:
        return ForeignPut(worker, key, record, (), draw(st.sampled_from(["plain", "padded"])))
    if draw(one_in(3)):
        return ForeignPut(worker, key, record, (), draw(st.sampled_from(list(ENCODINGS))))
    field = draw(st.sampled_from(indexed))
    value = draw(st.sampled_from(field.type.foreign * 3 + FOREIGN_VALUES))
    return ForeignPut(worker, key, record, ((models[NEWER].stored_path(field), value),), "plain")


@st.composite
def deployments(draw, subject):
    """Generate a rolling deployment, in which the newer version creates an index."""
    ordinary = bool(subject[0][1].supports) and draw(one_in(3))
    older, newer = models = draw(versions(subject, ordinary))
    count = min(draw(st.sampled_from([1, 1, 2, 3])), len(newer.fields))
    positions = draw(st.permutations(range(count)))
    # An index has at most one list. Only the first field differs between the versions.
    lists = [at for at in range(count) if newer.fields[at].type.items]
    if older.fields and older.fields[0].type.items:
        lists = sorted({0, *lists})
    positions = [at for at in positions if at not in lists[1:]]
    indexes = {NEWER: tuple(newer.fields[at] for at in positions)}
    if len(older.fields) == len(newer.fields):
        indexes[OLDER] = tuple(older.fields[at] for at in positions)
    has_list = any(field.type.items for fields in indexes.values() for field in fields)
    is_unique, steps = draw(one_in(3)) and not has_list, []

    def write(workers, count):
        for _ in range(draw(st.integers(count // 2, count))):
            worker = draw(st.sampled_from(workers))
            steps.append(draw(writes(models, worker, indexes[NEWER], ordinary)))

    def ask(workers, count):
        written = [step.record for step in steps if isinstance(step, Put | ForeignPut)]
        for _ in range(draw(st.integers(count // 2, count))):
            worker = draw(st.sampled_from([each for each in workers if each in indexes]))
            step = Ask(worker, draw(queries(indexes[worker], written, ordinary)))
            if step.query.reader != "pages" and draw(one_in(4)):
                puts = st.builds(Put, st.just(worker), keys, records(models[worker], ordinary))
                step = Transaction(tuple(draw(st.lists(puts, max_size=2))), step)
            steps.append(step)

    write([OLDER], 4)
    if OLDER in indexes and draw(st.booleans()):
        steps.append(CreateIndex(OLDER, indexes[OLDER], is_unique, draw(spellings)))
        ask([OLDER, NEWER], 2)
    steps.append(CreateIndex(NEWER, indexes[NEWER], is_unique, draw(spellings)))
    write([NEWER, NEWER, OLDER], 6)
    ask([NEWER, NEWER, NEWER, OLDER], 8)
    return Deployment(draw(st.sampled_from(EMBEDDED)), ordinary, models, tuple(steps))

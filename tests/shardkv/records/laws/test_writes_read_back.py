"""A write comes back equal, or is refused."""

from functools import partial

import pytest
from hypothesis import note
from hypothesis import strategies as st

import shardkv
from tests.shardkv.records.laws.budget import efforts, for_all
from tests.shardkv.records.laws.field_types import subjects
from tests.shardkv.records.laws.models import Record, contents, models, records

SUBJECTS = subjects()
WRITERS = {
    "put": lambda kv, view, record: view.put("key", record),
    "put_many": lambda kv, view, record: view.put_many({"key": record}),
    "modify": lambda kv, view, record: view.modify("key", lambda _: record, default=None),
    "transaction": lambda kv, view, record: kv.transact(lambda t: view.put("key", record)),
}


@pytest.fixture(scope="module")
def kv():
    with shardkv.open(":memory:", shards=1) as kv:
        yield kv


@st.composite
def cases(draw, subject):
    """Generate a model, and writes of its records to one key."""
    model = draw(models(subject, ordinary=False))
    writes = st.tuples(st.sampled_from(list(WRITERS)), records(model, ordinary=False))
    drawn = draw(st.lists(writes, min_size=1, max_size=3))
    # Trying every odd value is cheap, and few examples would otherwise have a particular one.
    writer, record = drawn[0]
    for field in model.fields:
        drawn += [(writer, Record(record.values, True, ((field, v),))) for v in field.type.odd]
    return model, drawn


def check_writes(kv, case):
    model, writes = case
    is_ordinary = all(field.type.is_storable and not field.validator for field in model.fields)
    comparable = partial(contents, tuples_are_lists=model.library == "json")
    try:
        view = kv.view("record/", model.codec)
    except shardkv.InvalidArgument:
        assert not all(field.type.is_storable for field in model.fields), "the model was refused"
        return
    kv.delete("record/key")
    for writer, record in writes:
        written, before = model.make(record), kv.get("record/key")
        expected = comparable(written)
        note(f"{writer} {written!r}")
        try:
            WRITERS[writer](kv, view, written)
        except shardkv.EncodeError as error:
            assert record.assigned or not is_ordinary, "an ordinary write was refused"
            assert kv.get("record/key") == before, "a refused write changed the record"
            names_field = any(field.name in str(error).lower() for field in model.fields)
            assert names_field, "the error names no field"
        else:
            assert comparable(view["key"]) == expected, "the record came back changed"


@efforts
@pytest.mark.parametrize("subject", SUBJECTS)
def test_a_write_comes_back_equal_or_is_refused(kv, subject, effort):
    for_all(cases(SUBJECTS[subject]), partial(check_writes, kv), 4 * effort, subject)

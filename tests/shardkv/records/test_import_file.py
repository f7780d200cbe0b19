"""Tests for `View.import_file`."""

import asyncio
import csv
import io
import itertools
import json
import threading
import tracemalloc
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, time
from decimal import Decimal
from enum import Enum, IntEnum
from typing import Any, Literal
from uuid import UUID

import msgspec
import pydantic
import pytest

import shardkv
from shardkv import InvalidArgument, LockLost, MalformedFile, UniqueViolation, aio
from shardkv.common.limits import MIB
from shardkv.records.schema import Schema
from shardkv.transfer import import_export
from shardkv.transfer.formats.rows import ImportOptions
from shardkv.transfer.record_import import stage_records
from tests.support.both_clients import (
    TTL_UNIT,
    break_lock,
    done,
    locked,
    on_both_clients,
    transact,
    ttl_units,
)

Color = Enum("Color", {"RED": "red"})
Level = IntEnum("Level", "LOW HIGH")
KINDS = {
    "dataclass": lambda name, fields: make_dataclass(name, fields, kw_only=True),
    "msgspec": lambda name, fields: msgspec.defstruct(name, fields, kw_only=True),
    "pydantic": lambda name, fields: pydantic.create_model(
        name, **{each[0]: (*each[1:], ...)[:2] for each in fields}
    ),
}


@dataclass
class User:
    email: str
    age: int = 0


@pytest.fixture(params=KINDS)
def define(request):
    return lambda *fields: KINDS[request.param]("Model", fields)


@pytest.fixture(scope="module")
def store():
    with shardkv.open(":memory:") as kv:
        yield kv


@pytest.fixture
def write(tmp_path):
    def write(text, name="rows.csv"):
        (tmp_path / name).write_text(text, encoding="utf-8", newline="")
        return tmp_path / name

    return write


@pytest.fixture
def load(store, write):
    """Import a text into an empty view, and return its records. A failure must leave it empty."""

    def load(model, text, name="rows.csv", **options):
        view = store.view("r/", model)
        view.clear()
        try:
            count = view.import_file(write(text, name), **options)
        except MalformedFile:
            assert not view
            raise
        assert count == len(view) or options.get("keep_last")
        return dict(view.items())

    return load


def one_cell(cell):
    return 'id,x\na,"' + cell.replace('"', '""') + '"\n'


# Cells

CELLS = [
    (str, "007", "007"),
    (str, " a ", " a "),
    (str, "", ""),
    (str, "[1]", "[1]"),
    (int | str, "007", "007"),
    (Any, "1", "1"),
    (int, "007", 7),
    (int, " +12.0 ", 12),
    (int, "9007199254740993", 2**53 + 1),
    (float, "-.5e1", -5.0),
    (Decimal, "12345678901234567.890", Decimal("12345678901234567.890")),
    (bool, "TRUE", True),
    (bool, "no", False),
    (date, "2030-05-31", date(2030, 5, 31)),
    (date, "2030-05-31 00:00:00", date(2030, 5, 31)),
    (datetime, "2030-05-31 14:30", datetime(2030, 5, 31, 14, 30)),
    (datetime, "2030-05-31T14:30:00Z", datetime(2030, 5, 31, 14, 30, tzinfo=UTC)),
    (time, "14:30", time(14, 30)),
    (UUID, str(UUID(int=7)), UUID(int=7)),
    (Color, "red", Color.RED),
    (Level, "2", Level.HIGH),
    (Literal[1, 2], "2", 2),
    (Literal["a", None], "", None),
    (int | None, " ", None),
    (str | None, "", None),
    (list[int], "[1, 2]", [1, 2]),
    (frozenset[int], "[1]", frozenset({1})),
    (tuple[int, str], '[1, "a"]', (1, "a")),
    (dict[str, date], '{"a": "2030-05-31"}', {"a": date(2030, 5, 31)}),
    (User | None, '{"email": "e"}', User("e")),
]
BAD_CELLS = [
    *[(int, cell) for cell in ("", "x", "1.5", "1.000", "1,000", "1_000", "1.2E+15")],
    *[(float | None, cell) for cell in ("3,50", "nan", "1e999")],
    *[(Decimal, cell) for cell in ("3,50", "$3", "NaN")],
    *[(date, cell) for cell in ("01/02/2030", "45292", "2030-02-30", "2030-05-31 14:30")],
    *[(datetime, cell) for cell in ("45292", "1701011210000")],
    *[(list[int], cell) for cell in ("1;2", '["a"]', '[1],"id":"b"')],
    (bool, "2"),
    (Color, "blue"),
    (UUID, "7"),
]


def import_row(define, load, fields, cells):
    """Return the values that a row of cells gives fields, each a type and perhaps a default."""
    names = [f"f{at}" for at in range(len(fields))]
    model = define(*[(name, *each) for name, each in zip(names, fields, strict=True)])
    text = io.StringIO()
    csv.writer(text).writerows([["id", *names], ["a", *cells]])
    record = load(model, text.getvalue())["a"]
    return [getattr(record, name) for name in names]


def test_a_cell_is_converted_by_the_type_of_its_field(define, load):
    hints, cells, expected = zip(*CELLS, strict=True)

    found = import_row(define, load, [(hint,) for hint in hints], cells)

    assert [(type(each), each) for each in found] == [(type(each), each) for each in expected]


BLANKS = [" ", "   ", "\t", "\n", "\N{NO-BREAK SPACE}"]
TEXT_TYPES = [str, int | str, Any]
OTHER_TYPES = [
    (int, "7", 7),
    (float, "0.5", 0.5),
    (Decimal, "1.50", Decimal("1.50")),
    (bool, "true", True),
    (date, "2030-05-31", date(2030, 5, 31)),
    (datetime, "2030-05-31 14:30", datetime(2030, 5, 31, 14, 30)),
    (time, "14:30", time(14, 30)),
    (Level, "2", Level.HIGH),
    (tuple[int, ...], "[1]", (1,)),
]


def test_white_space_is_the_value_of_a_field_that_can_hold_text(define, load):
    fields = []
    for hint in TEXT_TYPES:
        fields += [(hint,), (hint, "default"), (hint | None,), (hint | None, "default")]

    for cell in [*BLANKS, " padded\t"]:
        cells = [cell] * len(fields)
        assert import_row(define, load, fields, cells) == cells


def test_any_other_field_ignores_white_space(define, load):
    table = []
    for blank, (hint, cell, value) in itertools.product(BLANKS, OTHER_TYPES):
        table += [
            ((hint,), blank + cell + blank, value),
            ((hint, value), blank, value),
            ((hint | None, value), blank, None),
        ]
    fields, cells, expected = zip(*table, strict=True)

    assert import_row(define, load, fields, cells) == list(expected)


def test_white_space_is_refused_where_it_is_neither_a_value_nor_a_default(define, load):
    required = [(hint,) for hint, _, _ in OTHER_TYPES]
    choices = [(Color, Color.RED), (Literal["a", "b"], "a")]

    for each in required + choices:
        with pytest.raises(MalformedFile, match=r"line 2: .*['.]f0\b"):
            import_row(define, load, [each], [" "])


@pytest.mark.long
def test_a_bad_cell_is_reported_with_its_line_and_field(define, load):
    for hint, cell in BAD_CELLS:
        with pytest.raises(MalformedFile, match=r"rows\.csv: line 2: .*['.]x\b") as caught:
            load(define(("x", hint)), one_cell(cell))
        assert caught.value.line == 2
        assert str(caught.value).endswith("; nothing was written")


def test_an_empty_cell_is_none_if_possible_and_otherwise_the_default(define, load):
    model = define(("a", int, 5), ("b", str, "new"), ("c", int | None, 5), ("d", int, 6))

    assert load(model, "id,a,b,c\nk,,,\n") == {"k": model(a=5, b="new", c=None, d=6)}


def test_a_validator_may_read_its_own_spelling_but_not_a_day_number(load):
    class Event(pydantic.BaseModel):
        x: datetime

        @pydantic.field_validator("x", mode="before")
        @classmethod
        def german(cls, text):
            return datetime.strptime(text, "%d.%m.%Y") if "." in str(text) else text

    assert load(Event, one_cell("31.05.2030"))["a"].x == datetime(2030, 5, 31)
    with pytest.raises(MalformedFile, match="'x' must be a time"):
        load(Event, one_cell("45292"))


def test_without_a_model_a_row_is_stored_whole_and_cells_stay_text(load):
    assert load("json", "id,n\n007,1\n") == {"007": {"id": "007", "n": "1"}}
    assert load("msgpack", '[{"id": 7, "n": [1]}]', "a.json", ignore=["id"]) == {"7": {"n": [1]}}


# Formats, names and keys


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.csv", "id,email,age\n007,a,1\n8,b,\n"),
        ("a.csv", "\ufeffOur users\r\n\r\nAge; ID; Email\r\n1;007;a\r\n;8;b\r\n;;\r\n"),
        ("a.tsv", "id\temail\tage\n007\ta\t1\n8\tb\t\n"),
        ("a.jsonl", '{"id":"007","email":"a","age":1}\n\n{"email":"b","id":8}'),
        ("a.json", '[\n {"id": "007", "email": "a", "age": 1},\n {"id": 8, "email": "b"}\n]\n'),
    ],
)
def test_every_format_gives_the_same_records(load, name, text):
    assert load(User, text, name) == {"007": User("a", 1), "8": User("b")}


def test_a_key_keeps_its_text_and_also_fills_a_field_of_that_name(define, load):
    model = define(("sku", int))

    assert load(model, "sku,note\n007,\n", key="sku", ignore=["note"]) == {"007": model(sku=7)}


def test_json_is_validated_as_a_read_is_and_decimals_keep_their_digits(define, load):
    model = define(("x", Decimal))
    rows = '[{"id": "a", "x": 12345678901234567.890},\n\n {"id": "b",\n "x": %s}]'

    assert str(load(model, rows % 1, "a.json")["a"].x) == "12345678901234567.890"
    with pytest.raises(MalformedFile, match=r"line 3: .*['.]x\b"):
        load(model, rows % "[]", "a.json")


def test_a_field_is_found_by_its_attribute_and_by_its_alias(load):
    class Struct(msgspec.Struct, rename="camel"):
        user_id: int

    class Model(pydantic.BaseModel):
        user_id: int = pydantic.Field(alias="userId")

    for model, column in itertools.product((Struct, Model), ("user_id", "userId")):
        assert load(model, f"id,{column}\na,07\n")["a"].user_id == 7
        with pytest.raises(MalformedFile, match="are both the field 'user_id'"):
            load(model, "id,user_id,userId\na,1,2\n")


def test_an_unknown_name_is_an_error_at_any_depth(define, load):
    model = define(("tier", str, "free"), ("users", list[User] | None, None))
    nested = '{"id": "a", "users": [{"email": "e"}, {"email": "f", "aeg": 3}]}'

    with pytest.raises(MalformedFile, match=r"line 1: Model has no field 'teir'; .* to 'tier'"):
        load(model, "id,teir\na,\n")
    with pytest.raises(MalformedFile, match=r"line 2: .* pass ignore=\['note'\]"):
        load(model, '{"id": "a"}\n{"id": "b", "note": 1}\n', "a.jsonl")
    with pytest.raises(MalformedFile, match=r"line 1: 'users\.1\.aeg' is not a field"):
        load(model, nested, "a.jsonl")


def test_a_model_that_allows_extras_keeps_them_unless_one_looks_misspelled(load):
    class Open(pydantic.BaseModel, extra="allow"):
        tier: str = "free"

    assert load(Open, "id,note\na,1\n") == {"a": Open(note="1")}
    with pytest.raises(MalformedFile, match="rename it to 'tier'"):
        load(Open, "id,teir\na,gold\n")


@pytest.mark.parametrize(
    ("name", "text", "message"),
    [
        ("a.csv", "id,email\na,1\nb,2\na,3\n", r"line 4: .* on line 2; .* keep_last=True"),
        ("a.csv", "id,email\na,1\n,2\n", "line 3: the key 'id' is empty"),
        ("a.csv", f"id,email\n{'k' * 4095},1\n", "line 2: key must be 1 to 4096 bytes"),
        ("a.csv", f"id,email\na,{'e' * MIB}\n", "line 2: .* value must be at most"),
        ("a.csv", "id,age\na,1\n", "line 2: .* required field `email`"),
        ("a.csv", "email,age\na,1\n", "line 1: there is no column 'id'"),
        ("a.jsonl", '{"email": "a"}\n', "line 1: .* select the key with key=;"),
        ("a.jsonl", '{"id": null, "email": "a"}\n', "line 1: .* must be a string or a number"),
        ("a.json", '[{"id": 1, "email": "a"},\n{"id": 2, "ema', "line 2: .* truncated"),
        ("a.jsonl", '{"shardkv":"export","format":3,"prefix":""}\n', "the store's import_file"),
    ],
    ids=range(10),
)
def test_a_bad_file_writes_nothing(load, name, text, message):
    with pytest.raises(MalformedFile, match=message):
        load(User, text, name)


def test_a_key_that_looks_like_a_sibling_is_refused(store, write):
    with pytest.raises(MalformedFile, match=r"line 2: .* reserved form"):
        store.view("", User).import_file(write(f"id,email\n{{k}}/copy/{'0' * 16},a\n"))


def test_the_options_that_errors_name_are_accepted_and_no_others(load):
    assert load(User, "id,email\na,1\na,2\n", keep_last=True) == {"a": User("2")}
    assert load(User, "x:y\nid:email\na:1\n", "a.dat", separator=":", skip_lines=1, key="1")
    with pytest.raises(TypeError, match="'if_absent'"):
        load(User, "id,email\n", if_absent=True)
    with pytest.raises(InvalidArgument, match="key must name a column"):
        load(User, "id,email\n", key=None)


def test_the_output_of_a_query_loses_its_prefix_and_its_escapes(load):
    model = make_dataclass("Contact", [("phone", str | None)])
    table = "\ufeffkey,phone,escaped\r\nr/a,'+49 1,phone\r\nr/b,',phone\r\nr/c,,\r\nr/d,'x,\r\n"
    line = '{"key": "r/a", "record": {"phone": "+49 1"}}\n'

    records = load(model, table, key="key")

    assert records == {"a": model("+49 1"), "b": model(""), "c": model(None), "d": model("'x")}
    assert load(model, line, "a.jsonl", key="key") == {"a": model("+49 1")}


def test_the_output_of_a_query_may_have_fields_named_like_its_own_columns(load):
    model = make_dataclass("Record", [("key", str), ("escaped", bool), ("record", int)])
    table = "_key,key,escaped,record,_escaped\r\nr/a,'=1,true,2,key\r\n"
    line = '{"key": "r/a", "record": {"key": "=1", "escaped": true, "record": 2}}\n'

    assert load(model, table, key="_key") == {"a": model("=1", True, 2)}
    with pytest.raises(MalformedFile):  # It could be a row that fills the field `record`.
        load(model, line, "a.jsonl", key="key")


# Writes


def users(count):
    return "id,email\n" + "".join([f"{at},e{at}\n" for at in range(count)])


@on_both_clients
async def test_records_get_the_ttl_of_the_view_and_progress_is_reported(kv, write, monkeypatch):
    monkeypatch.setattr(import_export, "BATCH_ROWS", 2)
    view, seen = kv.view("u/", User, ttl=TTL_UNIT), []
    await done(view.put("0", User("old"), ttl=None))

    assert await done(view.import_file(write(users(3)), progress=seen.append)) == 3

    assert seen == [2, 3]
    assert await done(view.get("0")) == User("e0")
    assert [ttl_units(await done(view.remaining(key))) for key in "012"] == [1, 1, 1]


@on_both_clients
async def test_a_unique_index_allows_a_swap_and_a_violation_says_what_was_written(kv, write):
    view = kv.view("u/", User)
    await done(view.create_index("email", unique=True))
    await done(view.import_file(write(users(2))))
    await done(view.import_file(write("id,email\n0,e1\n1,e0\n")))

    with pytest.raises(UniqueViolation, match=r"^'u/3' would have .* as 'u/1'") as caught:
        await done(view.import_file(write("id,email\n2,e2\n3,e0\n4,e4\n")))

    assert await done(view.where(email__gte="").keys()) == ["1", "0", "2", "4"]
    assert caught.value.__notes__ == [
        "import incomplete: the first 3 rows were written (apart from 1 whose unique values were "
        "taken)"
    ]


@on_both_clients
async def test_an_import_is_refused_in_a_transaction_and_fenced_by_a_lock(kv, write):
    view, path = kv.view("u/", User), write(users(1))

    with pytest.raises(InvalidArgument, match="import_file cannot be part of a transaction"):
        await transact(kv, lambda t: done(view.import_file(path)))
    async with locked(kv):
        await break_lock(kv)
        with pytest.raises(LockLost):
            await done(view.import_file(path))

    assert await done(view.get("0")) is None


def test_only_the_validated_records_are_written(store, write, monkeypatch):
    monkeypatch.setattr(import_export, "BATCH_ROWS", 500)
    numbers = itertools.count()
    serial = ("serial", int, field(default_factory=numbers.__next__))
    view = store.view("changed/", make_dataclass("Model", [("email", str), serial]))

    assert view.import_file(write(users(2500)), progress=lambda _: write("id,x\n")) == 2500
    assert view["2499"].serial == 2499


def test_a_file_that_changes_during_the_validation_is_refused(load, write):
    @dataclass
    class Meddler:
        email: str

        def __post_init__(self):
            write(users(0))

    with pytest.raises(MalformedFile, match="changed while it was being read"):
        load(Meddler, users(2))


def test_the_event_loop_runs_during_the_validation(write):
    async def scenario():
        loop, has_run = asyncio.get_running_loop(), threading.Event()

        @dataclass
        class Waiting:
            email: str

            def __post_init__(self):
                loop.call_soon_threadsafe(has_run.set)
                assert has_run.wait(10)

        async with aio.open(":memory:") as kv:
            return await kv.view("u/", Waiting).import_file(write(users(1)))

    assert asyncio.run(scenario()) == 1


@pytest.mark.long
@pytest.mark.parametrize("name", ["a.csv", "a.json"])
def test_the_validation_keeps_no_rows_in_memory(write, tmp_path, name):
    options, schema = ImportOptions(key_field="id", value_field="*"), Schema("", User, None)
    rows = [{"id": at, "email": "e" * 4000} for at in range(2000)]
    table = "id,email\n" + "".join([f"{row['id']},{row['email']}\n" for row in rows])
    path = write(table if name == "a.csv" else json.dumps(rows, indent=0), name)

    with path.open("rb") as file, (tmp_path / "staged").open("wb") as staged:
        tracemalloc.start()
        try:
            stage_records(name, options, schema, (), staged, file)
            assert tracemalloc.get_traced_memory()[1] < 2 * MIB
        finally:
            tracemalloc.stop()

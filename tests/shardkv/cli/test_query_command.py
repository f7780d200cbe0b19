"""Tests for the formats, options and exit statuses of `shardkv query`."""

import csv
import io
import json
from dataclasses import make_dataclass

import pytest

from shardkv.cli import query
from shardkv.errors import Unavailable
from shardkv.records.lookups import Lookup
from shardkv.records.tables import COLUMNS_MAX
from tests.support.simulated_cli import simulated_cli

USERS = {
    "ada": {"name": "Ada", "tier": "gold", "id": 2**63 + 1, "address": {"city": "London"}},
    "bob": {"name": "Bob", "tier": "free", "id": -2, "address": None},
    "cy": {"name": "Cy", "tier": "gold", "id": 3, "late": True},
}


@pytest.fixture
def cli(capsys):
    with simulated_cli(capsys) as cli:
        users = cli.kv.view("user/")
        cli.wait(users.put_many(USERS))
        cli.wait(users.create_index("tier", "id"))
        yield cli


@pytest.fixture
def small_pages(monkeypatch):
    monkeypatch.setattr(query, "PAGE_ROWS_MAX", 2)


def csv_rows(text: str) -> list[list[str]]:
    assert text.startswith("\ufeff")
    return [*csv.reader(io.StringIO(text[1:], newline=""))]


def test_each_format_has_the_selected_records_and_columns(cli):
    line = "query user/ --where tier=gold --order -id --columns name,id,address.city"

    assert cli.run(line).out.splitlines() == [
        "key       name  id                   address.city",
        "user/ada  Ada   9223372036854775809  London",
        "user/cy   Cy    3",
    ]
    assert csv_rows(cli.run(f"{line} --csv").out) == [
        ["key", "name", "id", "address.city", "escaped"],
        ["user/ada", "Ada", "9223372036854775809", "London", ""],
        ["user/cy", "Cy", "3", "", ""],
    ]
    assert cli.run(f"{line} --json --limit 1").out == (
        '{"key":"user/ada","record":{"name":"Ada","id":9223372036854775809,'
        '"address.city":"London"}}\n'
    )
    assert cli.run("query user/ --where tier=gold --where id__lt=4 --count").out == "1\n"
    assert cli.json("query user/ --count") == {"count": 3}


def test_a_field_that_only_a_later_page_has_gets_a_column(cli, small_pages):
    assert csv_rows(cli.run("query user/ --csv").out) == [
        ["key", "name", "tier", "id", "address", "late", "escaped"],
        ["user/ada", "Ada", "gold", "9223372036854775809", '{"city":"London"}', "", ""],
        ["user/bob", "Bob", "free", "-2", "", "", ""],
        ["user/cy", "Cy", "gold", "3", "", "true", ""],
    ]
    assert [line.split()[-1] for line in cli.run("query user/").out.splitlines()] == [
        *("address", '{"city":"London"}', "null"),
        *("late", "true"),
    ]
    assert cli.run("query user/ --columns late --limit 3").err == ""


def test_every_key_is_listed_without_a_condition_even_if_it_holds_no_record(cli):
    cli.wait(cli.kv.put("user/note", "text"))

    lines = [*map(json.loads, cli.run("query user/ --json").out.splitlines())]

    assert [line["record"] for line in lines] == [*USERS.values(), None]


def test_cells_and_headings_stay_text(cli):
    record = {"=cmd()": "@SUM(A1)", "key": "a;=1", "\x1b[2J": "\x1b]0;x\x07\u202e\n\ud800"}
    cli.wait(cli.kv.put("=odd/\x1b", json.dumps(record)))

    header, row = csv_rows(cli.run("query =odd/ --csv").out)

    assert header == ["_key", "'=cmd()", "key", "base64:G1sySg==", "escaped"]
    assert row[:3] == ["base64:PW9kZC8b", "'@SUM(A1)", "'a;'=1"] and row[3].startswith("base64:")
    for option in ("", "--json"):
        assert all(map(str.isprintable, cli.run(f"query =odd/ {option}").out.split("\n")))
    assert cli.json("query =odd/")["record"] == record


@pytest.mark.parametrize("kind", ["csv", "json"])
def test_a_view_imports_the_output_unchanged(cli, kind, tmp_path):
    model = make_dataclass("Contact", [("phone", str | None), ("debt", int)])
    records = {f"{n}": model(each, -n) for n, each in enumerate(["+49 1", "", None, "'x", "a\n\0"])}
    view = cli.kv.view("contact/", model)
    cli.wait(view.put_many(records))
    path = tmp_path / ("out.csv" if kind == "csv" else "out.jsonl")
    path.write_bytes(cli.run(f"query contact/ --{kind}").out.encode())
    cli.wait(view.clear())

    cli.wait(view.import_file(path, key="key"))

    assert dict(cli.wait(view.list_page()).items) == records


def test_a_view_imports_columns_whose_names_are_escaped_or_contain_each_other(cli, tmp_path):
    records = {"a": {"@type": "@person", "home phone": "+49 1", "phone": "'x", "'quoted": "y"}}
    records["b"] = {"a": "=1", "b": "=2", "a b": "'3", 'x"y': "'4", "": "=5"}
    records["c"] = {"a": "'1", "b": "'2", "a b": "=3", 'x"y': "=4", "": "'5"}
    view = cli.kv.view("contact/")
    cli.wait(view.put_many(records))
    path = tmp_path / "out.csv"
    path.write_bytes(cli.run("query contact/ --csv").out.encode())
    cli.wait(view.clear())

    cli.wait(view.import_file(path, key="key"))

    imported = dict(cli.wait(view.list_page()).items)
    assert {key: {name: imported[key][name] for name in records[key]} for key in records} == records


def test_a_misspelled_column_and_an_empty_result_are_reported(cli):
    assert "'nmae'" in cli.run("query user/ --columns nmae,tier").err
    assert cli.run("query user/ --where tier=none --columns nmae") == (
        "",
        "shardkv query: no records match\n",
    )


def test_a_missing_index_is_a_failure_that_lists_the_indexes(cli):
    for option in ("", "--count", "--csv", "--csv --columns name"):
        out, err = cli.run(f"query user/ --where name=Ada {option}", 1)
        assert not out and "(tier, id)" in err


def test_a_failure_after_the_first_page_sets_the_status(cli, small_pages, monkeypatch):
    page = Lookup.page

    async def first_page(self, store, limit, token):
        if token is not None:
            raise Unavailable("the group has no leader")
        return await page(self, store, limit, token)

    monkeypatch.setattr(Lookup, "page", first_page)

    assert len(cli.run("query user/ --json", 3).out.splitlines()) >= 2


def test_invalid_options_are_usage_errors(cli):
    for words in (
        *("--where tier", "--where =a", "--where a..b=1", "--order -", "--columns a,,b"),
        *("--columns a,a", "--csv --json", "--count --csv", "--count --limit 1", "--limit 0"),
    ):
        cli.run(f"query user/ {words}", 2)


def test_records_with_too_many_fields_for_a_table_are_printed_only_as_json(cli):
    record = dict.fromkeys(map(str, range(COLUMNS_MAX + 1)), 0)
    cli.wait(cli.kv.put("wide/1", json.dumps(record)))

    assert "--columns" in cli.run("query wide/", 1).err
    assert not cli.run("query wide/ --csv", 1).out
    assert cli.json("query wide/")["record"] == record

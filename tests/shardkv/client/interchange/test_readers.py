"""Tests that CSV and JSON files are read correctly, or rejected with the cause and the line."""

import csv
import gzip
import io
import json
import re
import tracemalloc
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from shardkv.client.interchange import json_scanner
from shardkv.client.interchange.rows import ImportOptions, MalformedFile
from shardkv.client.interchange.source import Source
from shardkv.client.interchange.writers import WRITERS
from shardkv.errors import InvalidArgument
from shardkv.limits import KEY_BYTES_MAX, MIB, VALUE_BYTES_MAX
from shardkv.protocol.files import HEAD, is_head

STRAY_QUOTES = 'key\tvalue\na\t"Heavy\nb\tNut\nc\t12"\n'
Rows = list[tuple[bytes, bytes, float | None]]


def read(data: bytes | str, name: str = "", **options: Any) -> tuple[Rows, list[str]]:
    warnings: list[str] = []
    file = io.BytesIO(data.encode() if isinstance(data, str) else data)
    source = Source(file, name, b"", ImportOptions(**options), warnings.append)
    return [record[1:] for record in source], warnings


def pairs(data: bytes | str, name: str = "", **options: Any) -> dict[str, str]:
    return {key.decode(): value.decode() for key, value, _ in read(data, name, **options)[0]}


def written(kind: str, rows: Rows) -> bytes:
    writer = WRITERS[kind]()
    return writer.begin() + b"".join(writer.row(*row) for row in rows) + writer.end()


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be", "cp1252"])
@pytest.mark.parametrize("separator", ",;\t")
@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
def test_csv_as_spreadsheets_save_it(encoding: str, separator: str, newline: str) -> None:
    lines = ["Key|Value", "", "café|5 €", "|", 'b|"x,;\t""y""\r\nz"', "c|", ""]
    text = newline.join(lines).replace("|", separator)
    expected = {"café": "5 €", "b": 'x,;\t"y"\r\nz', "c": ""}

    assert pairs(text.encode(encoding)) == expected
    assert pairs(f"sep={separator}{newline}{text}".encode(encoding)) == expected
    assert bool(read(text.encode(encoding))[1]) == (encoding == "cp1252"), "a guess is reported"


@pytest.mark.parametrize(
    ("text", "options", "expected"),
    [
        ("value,key\n1,a", {}, {"a": "1"}),
        ('key, value\na, "1,5"', {}, {"a": "1,5"}),
        ("key,value\n a , 1 ", {}, {" a ": " 1 "}),
        ("key,value,,\na,1,,", {}, {"a": "1"}),
        ("key,value\n'=a,base64:AA==", {}, {"'=a": "base64:AA=="}),
        ("key;value\na;1,5", {}, {"a": "1,5"}),
        ("sep=|\nkey|value\na|1", {}, {"a": "1"}),
        ("a|1,5", {"separator": "|", "header": False}, {"a": "1,5"}),
        ("a\t1,5", {"name": "x.tsv", "header": False}, {"a": "1,5"}),
        ('"full\nname",city\nAda,London', {"header": True}, {"Ada": "London"}),
        ("key,value", {"header": False}, {"key": "value"}),
        ("id,name,city\n7,Ada,Rome", {"key_field": "ID", "value_field": "3"}, {"7": "Rome"}),
        ("id,n\n7,é", {"key_field": "id", "value_field": "*"}, {"7": '{"id":"7","n":"é"}'}),
        ("key,value\nŁódź,1".encode("cp1250"), {"encoding": "windows-1250"}, {"Łódź": "1"}),
        ('{"a": "1", "b": [1.10, {"c": "x y"}]}', {}, {"a": "1", "b": '[1.10,{"c":"x y"}]'}),
        (
            '{"a": 12345678901234567890.0, "b": null}',
            {},
            {"a": "12345678901234567890.0", "b": "null"},
        ),
        ('{"key": "a", "value": "1"}', {}, {"a": "1"}),
        ('{"key": "a", "value": "1"}', {"format": "json"}, {"key": "a", "value": "1"}),
        ('{"key": "a",\n"value": "1"}', {"name": "x.json", "format": "jsonl"}, {"a": "1"}),
        ("", {"name": "x.jsonl"}, {}),
        (STRAY_QUOTES, {"quotes": False}, {"a": '"Heavy', "b": "Nut", "c": '12"'}),
        (STRAY_QUOTES, {"quotes": True}, {"a": "Heavy\nb\tNut\nc\t12"}),
        ('key\tvalue\na\t"if x:\n\treturn"', {}, {"a": "if x:\n\treturn"}),
        ('{"key": 1,\r"value": 2}\r\r{"key":"b","value":""}', {}, {"1": "2", "b": ""}),
        ('[{"key": "a", "value_base64": "MQ=="}]', {}, {"a": "1"}),
        ('{"id": 7, "n": "A"}', {"key_field": "id", "value_field": "*"}, {"7": '{"id":7,"n":"A"}'}),
        ("", {"format": "jsonl"}, {}),
    ],
)
def test_layouts_that_need_no_guess(text: str, options: dict[str, Any], expected: object) -> None:
    assert pairs(text, **options) == expected
    assert read(text, **options)[1] == []


@pytest.mark.parametrize(
    ("text", "expected", "warning"),
    [
        ("user/1,Ada", {"user/1": "Ada"}, "read as data"),
        ("a;1,5\nb;2", {"a": "1,5", "b": "2"}, "split at ';'"),
        ("Prices;\n;\nkey;value\na;1", {"a": "1"}, "title above the header on line 3"),
        ("key,value\na\nb,2\nc", {"a": "", "b": "2", "c": ""}, "2 rows have fewer than 2 cells"),
        ("key,value,ttl\na,1", {"a": "1"}, "the first on line 2"),
        (STRAY_QUOTES.replace("\t", ","), {"a": "Heavy\nb,Nut\nc,12"}, "--no-quotes"),
        ("key,value,ttl,type\na,1,60,MX", {"a": "1"}, "ignored: 'ttl', 'type'; to make the keys"),
        ('{"key":"a","value":1,"ttl":60,"type":"MX"}', {"a": "1"}, "'ttl', 'type'"),
    ],
)
def test_every_guess_is_reported(text: str, expected: object, warning: str) -> None:
    rows, warnings = read(text)

    assert pairs(text) == expected
    assert warning in warnings[0]
    assert len(warnings) == len(set(warnings))
    assert all(ttl is None for _, _, ttl in rows)


def test_ttls_come_from_the_ttl_field_or_a_chosen_one() -> None:
    assert read("key,value,ttl\na,1,1.5\nb,2,")[0] == [(b"a", b"1", 1.5), (b"b", b"2", None)]
    assert read('{"key":"a","value":1,"s":60}', ttl_field="s")[0] == [(b"a", b"1", 60)]
    assert "no row has a TTL" in read('{"key":"a","value":1}', ttl_field="s")[1][0]


RECORD = '{"key":"a","value":"1"}\n'
REJECTED = [
    ('key,value\na,"1\n2"\n\nb,1,5', 5, "expected 2 columns but found 3"),
    ("sep=;\rkey;value\ra,1", 3, "expected 2 columns but found 1"),
    (written("csv", [(b"a", b"123", 60)])[:-7], 2, "export is truncated"),
    ("```csv\nkey,value\na,1\n```", 4, "remove the line"),
    ("key|value\na|1\n(1 row)", 3, "remove the line"),
    (STRAY_QUOTES, 2, "spans 3 lines that look like rows"),
    ('key\tvalue\n"a\t1\nb"\t2', 2, "spans 2 lines that look like rows"),
    ('key\tvalue\na\t"Heavy" duty', 2, "--no-quotes"),
    ("/srv/a:" * 100_000 + " b,c", 1, "key is 700002 bytes"),
    ('{\n"key": "a",\n"value": "1"\n}', None, "--format jsonl for one record"),
    ('key,value\na,"open\nb,2\n', 2, "invalid quoting"),
    ("key,value\n,1", 2, "key is empty.*--skip-empty-keys"),
    ("key,value\na,1\nkey,value", 3, "header is repeated"),
    ("key,value,ttl\na,1,-1", 2, "TTL '-1'"),
    ("key,value,ttl,escaped\na,base64:?,,value", 2, "not valid base64"),
    ("key,value\n" + "k" * (KEY_BYTES_MAX + 1) + ",1", 2, "key is 4097 bytes"),
    ("key,value\na," + "v" * (VALUE_BYTES_MAX + 1), 2, "value is 1048577 bytes"),
    (written("jsonl", [(b"a", HEAD, None)]), 1, "reserved for files"),
    ("a;1,5\nb;2,5", None, "--separator"),
    ("a|1,5\nb|2,5", None, "--separator"),
    ("name,city\nAda,London", 1, "--header or --no-header"),
    ("1,2,3", 1, "--key-field"),
    ("key,value,value\na,1,2", 1, "several columns"),
    ("key,value\r\na,Привет".encode("cp1251"), 2, "--encoding"),
    ("key,value\ra,Wałęsa".encode("cp1250"), 2, "--encoding"),
    ("key,value\na,Müller".encode("mac-roman"), 2, "--encoding"),
    ("key,value\na,Käse".encode("cp850"), 2, "--encoding"),
    ("key,value\na,日本語".encode("shift-jis"), 2, "--encoding"),
    ("key,value\na,é\n".encode() + b"b,\xe9", 3, "--encoding"),
    ("key,value\na,1".encode("utf-16")[:-1], 2, "not valid utf-16"),
    (gzip.compress(b"{}", mtime=0), None, "gunzip"),
    (b"PK\x03\x04", None, "save the sheet as CSV"),
    (" \n", None, "empty"),
    (RECORD + '{"key":"b","value":"2"\n' + RECORD, 2, "expected ',' or '}'"),
    (RECORD + '{"key":"b","value":"2\n' + RECORD, 2, "invalid JSON"),
    (RECORD * 2 + '{"key":"b"}', 3, "no field 'value'"),
    (RECORD * 2 + "7", 3, "expected a JSON object"),
    (RECORD + '{"key":null,"value":1}', 2, "string or a number"),
    (RECORD + '{"key":"a","key":"b","value":1}', 2, "appears twice"),
    ('{\n"a": 1,\n"b": NaN}', 3, "NaN"),
    ('{\n"a": "\\ud800"}', 2, "surrogate"),
    ('{\n"a": 1,\nb}', 3, "expected a name"),
    ('{\n"a": 1,\n}', 2, "trailing comma before '}'"),
    ('[\n{"key": "a", "value": 1},\n]', 2, "trailing comma before ']'"),
    ('{"a":\n[1,\n]}', 2, "trailing comma"),
    ('{"a": 1}\nx', 2, "after the end"),
    ('{"a": ' + "[" * 100_000, 1, "nested too deeply"),
]


@pytest.mark.parametrize(("data", "line", "cause"), REJECTED, ids=[case[2] for case in REJECTED])
def test_an_invalid_or_ambiguous_file_is_rejected(data: str, line: int | None, cause: str) -> None:
    with pytest.raises(MalformedFile, match=cause) as caught:
        read(data)

    assert caught.value.line == line


@pytest.mark.parametrize("more", ["", ', "ttl": 60', ', "note": "x"'])
def test_a_json_file_with_one_record_is_ambiguous(more: str) -> None:
    with pytest.raises(MalformedFile, match="--format json for one key per name"):
        read(f'{{"key": "a", "value": "1"{more}}}', "one.json")


def test_rows_with_an_empty_key_can_be_skipped() -> None:
    assert read("key,value\na,1\n,2\n,3", skip_empty_keys=True) == (
        [(b"a", b"1", None)],
        ["skipped 2 rows with an empty key, the first on line 3"],
    )


@pytest.mark.slow
def test_duplicates_are_counted_without_holding_the_keys_in_memory() -> None:
    file = io.BytesIO(b"".join(b"%01000d,v\n" % (number % 4000) for number in range(5000)))
    tracemalloc.start()
    try:
        source = Source(file, "", b"", ImportOptions(header=False), pytest.fail)
        assert tracemalloc.get_traced_memory()[1] < MIB
    finally:
        tracemalloc.stop()
    assert (source.rows, source.duplicates) == (5000, 1000)


@pytest.mark.parametrize(
    ("key", "value", "line"),
    [
        (b"a", b"-12", b"a,-12,,"),
        (b"-1", b"+0.75e-3", b"-1,+0.75e-3,,"),
        (b"a", b"-1+2", b"a,'-1+2,,value"),
        (b"a", b"-1\n", b'a,"\'-1\n",,value'),
        (b"-1", b"5+cmd|x!A0", b"'-1,5+cmd|x!A0,,key"),
    ],
)
def test_plain_numbers_are_not_escaped(key: bytes, value: bytes, line: bytes) -> None:
    assert WRITERS["csv"]().row(key, value, None) == line + b"\r\n"


@pytest.mark.parametrize(
    "options", [{"encoding": "base64"}, {"separator": ";;"}, {"format": "xml"}]
)
def test_an_invalid_option_is_rejected(options: dict[str, Any]) -> None:
    with pytest.raises(InvalidArgument, match=next(iter(options))):
        read("key,value", **options)


@pytest.mark.parametrize("cut", ['{"key":"b",', '{"key":"b","value":', '{"key":"b","value":[1,'])
@pytest.mark.parametrize("rest", ["", '{"key":"c","value":"3"}\n{"key":"d","value":"4"}\n'])
def test_a_truncated_json_line_is_reported_by_its_own_number(cut: str, rest: str) -> None:
    with pytest.raises(MalformedFile) as caught:
        read(f'{{"key":"a","value":"1"}}\n{cut}\n{rest}', "rows.jsonl")
    assert caught.value.line == 2


def test_json_tokens_may_span_reads(monkeypatch: pytest.MonkeyPatch) -> None:
    members = {"a" * 40: -1.5e300, "b": "\U0001f600" * 9, "c": [True, None] * 9, "d": 10**40}
    expected = {
        name: value if isinstance(value, str) else json.dumps(value, separators=(",", ":"))
        for name, value in members.items()
    }
    for size in range(1, 60):
        monkeypatch.setattr(json_scanner, "CHUNK", size)
        assert pairs(json.dumps(members, indent=1)) == expected


@pytest.mark.slow
@pytest.mark.parametrize("kind", WRITERS)
def test_readers_do_not_hold_the_file_in_memory(kind: str) -> None:
    data = written(kind, [(b"%d" % number, b"v" * 4000, None) for number in range(2000)])
    file = io.BytesIO(data.replace(b"\n", b"") if kind == "json" else data)
    tracemalloc.start()
    try:
        assert Source(file, "", b"", ImportOptions(), pytest.fail).rows == 2000
        assert tracemalloc.get_traced_memory()[1] < MIB
    finally:
        tracemalloc.stop()


TRICKY = st.lists(
    st.sampled_from([*"=+-@'\",;\t\r\n \\a\ufeff\u2028é", "base64:", "sep=", "key", "value"])
).map(lambda parts: "".join(parts).encode())
TEXT = TRICKY | st.text().map(str.encode)
CONTENT = TEXT | st.binary().filter(lambda data: not is_head(data))
TTL = st.none() | st.integers(1, 315_360_000_000).map(lambda ms: ms / 1000)
ROWS = st.lists(st.tuples(CONTENT.filter(bool), CONTENT, TTL), min_size=1, max_size=4)


@pytest.mark.slow
@settings(max_examples=200, deadline=None, derandomize=True)
@given(ROWS)
@example([(b"key", b"value", None), (b" ", b"", None), (b"\xfb", b"'=1", None)])
def test_export_then_import_is_exact(rows: Rows) -> None:
    for kind in ("csv", "jsonl"):
        assert read(written(kind, rows)) == (rows, [])


@pytest.mark.slow
@settings(deadline=None, derandomize=True)
@given(st.lists(st.tuples(TEXT.filter(bool), TEXT, st.none()), max_size=4))
def test_a_json_object_restores_text_exactly(rows: Rows) -> None:
    assert read(written("json", rows), format="json") == (rows, [])


@pytest.mark.slow
@settings(max_examples=300, deadline=None, derandomize=True)
@given(ROWS)
@example([(b"=1", b"a;=1", None), (b" +1", b"a\n@b", None), (b"\xfb", b'a\t"-1', None)])
def test_no_cell_is_a_formula_whichever_separator_a_spreadsheet_expects(rows: Rows) -> None:
    text = written("csv", rows).decode()
    for separator in ",;\t":
        for cells in csv.reader(io.StringIO(text, newline=""), delimiter=separator):
            signed = [cell for cell in cells if cell.lstrip().startswith(tuple("=+-@"))]
            assert all(re.fullmatch(r"[-+][0-9.eE+-]+(,[^(|!]*)?", cell) for cell in signed)


@pytest.mark.slow
def test_the_largest_values_are_restored() -> None:
    rows: Rows = [(b"k" * KEY_BYTES_MAX, byte * VALUE_BYTES_MAX, None) for byte in (b"\0", b'"')]

    for kind in WRITERS:
        assert read(written(kind, rows), f"x.{kind}")[0] == rows

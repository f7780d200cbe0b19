"""Tests that CSV and JSON files are read correctly, or rejected with the cause and the line."""

import csv
import gzip
import io
import json
import re
import tracemalloc
from contextlib import suppress
from operator import itemgetter
from typing import Any

import pytest
from hypothesis import example, given, settings
from hypothesis import strategies as st

from shardkv.common.limits import KEY_BYTES_MAX, MIB, VALUE_BYTES_MAX
from shardkv.errors import InvalidArgument
from shardkv.protocol.files import HEAD, is_head
from shardkv.transfer.formats import json_reader
from shardkv.transfer.formats.rows import ImportOptions, MalformedFile
from shardkv.transfer.formats.source import Source
from shardkv.transfer.formats.writers import WRITERS

STRAY_QUOTES = 'key\tvalue\na\t"Heavy\nb\tNut\nc\t12"\n'
ETCD = (
    '{"header":{"cluster_id":14841639068965178418,"member_id":10276657743932975437,"revision":3,'
    '"raft_term":2},"kvs":[{"key":"YXBwL2VtcHR5","create_revision":3,"mod_revision":3,"version":1},'
    '{"key":"YXBwL2hvc3Q=","create_revision":2,"mod_revision":2,"version":1,"value":"ZGIx"}],'
    '"count":2}\n'
)
"""The layout of `etcdctl get --prefix -w json` in etcd 3.4."""
CONSUL = json.dumps(
    [
        {"key": "app/empty", "flags": 0, "value": ""},
        {"key": "app/host", "flags": 0, "value": "ZGIx"},
    ],
    indent="\t",
)
DUMPED = {"app/empty": "", "app/host": "db1"}
TITLED = {"skip_lines": 1, "header": True}
VALUE = {"value_field": "value"}
TABLES = ("csv", "jsonl", "json")
Rows = list[tuple[bytes, bytes, float | None]]


def read(data: bytes | str, name: str = "", **options: Any) -> Rows:
    file = io.BytesIO(data.encode() if isinstance(data, str) else data)
    return [record[1:] for record in Source(file, name, b"", ImportOptions(**options))]


def pairs(data: bytes | str, name: str = "", **options: Any) -> dict[str, str]:
    return {key.decode(): value.decode() for key, value, _ in read(data, name, **options)}


def written(kind: str, rows: Rows) -> bytes:
    writer = WRITERS[kind]()
    return writer.begin() + b"".join(writer.row(*row) for row in rows) + writer.end()


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-be"])
@pytest.mark.parametrize("separator", ",;\t")
@pytest.mark.parametrize("newline", ["\n", "\r\n", "\r"])
def test_csv_as_spreadsheets_save_it(encoding: str, separator: str, newline: str) -> None:
    lines = ["Key|Value", "", "café|5 €", "|", 'b|"x,;\t""y""\r\nz"', "c|", ""]
    text = newline.join(lines).replace("|", separator)
    expected = {"café": "5 €", "b": 'x,;\t"y"\r\nz', "c": ""}

    assert pairs(text.encode(encoding)) == expected
    assert pairs(f"sep={separator}{newline}{text}".encode(encoding)) == expected


@pytest.mark.parametrize(
    ("text", "options", "expected"),
    [
        ("value,key\n1,a", {}, {"a": "1"}),
        ('key, value\na, "1,5"', {}, {"a": "1,5"}),
        ("key,value\n a , 1 ", {}, {" a ": " 1 "}),
        ("key,value,,\na,1,,", {}, {"a": "1"}),
        ("key,value\n'=a,base64:AA==", {}, {"'=a": "base64:AA=="}),
        ("key;value\na;1,5", {}, {"a": "1,5"}),
        ("a;1,5\nb;2", {"header": False}, {"a": "1,5", "b": "2"}),
        ("Prices;\n;\nkey;value\na;1", {}, {"a": "1"}),
        ("A;;\nB;;\nid;x;y\n7;1;2", {"key_field": "id", "value_field": "y"}, {"7": "2"}),
        (",key,value,note\n,a,1,", {}, {"a": "1"}),
        ('key,value\na,"x,1\ny,2"', {}, {"a": "x,1\ny,2"}),
        ('{\n"key": "a",\n"value": 1\n}\n{\n"key": "b",\n"value": 2\n}', {}, {"a": "1", "b": "2"}),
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


@pytest.mark.parametrize(
    ("text", "cause", "options", "expected"),
    [
        ("user/1,Ada", "--no-header", {"header": False}, {"user/1": "Ada"}),
        ("key,value\na,1\na,2", "line 3.*line 2.*--keep-last", {"keep_last": True}, {"a": "2"}),
        ("key,value,type\na,1,MX", "lose 'type'.*--value-field", VALUE, {"a": "1"}),
        (",key,value\n0,a,1", "lose '1'.*--value-field", VALUE, {"a": "1"}),
        ("key,value,ttl,type\na,1,60,MX", "'ttl', 'type'.*--ttl-field", VALUE, {"a": "1"}),
        ('{"key":"a","value":1,"ttl":60,"type":"MX"}', "'ttl', 'type'", VALUE, {"a": "1"}),
        ("As of,May\n\nkey,value\na,1", "title.*--skip-lines 2", {"skip_lines": 2}, {"a": "1"}),
        ("a,1\nkey,value,ttl\nb,2,", "title.*--skip-lines 1", {"skip_lines": 1}, {"b": "2"}),
        ("Prices,2026\nsku,name\nA,Tea", "--skip-lines 1 if it is a title", TITLED, {"A": "Tea"}),
        (ETCD.replace("1}", '1,"lease":7}', 1), "lose 'lease'", VALUE, DUMPED),
        (CONSUL.replace("0,", "42,", 1), "lose 'flags'", VALUE, DUMPED),
    ],
)
def test_the_error_names_the_option_that_reads_the_file(text, cause, options, expected) -> None:
    with pytest.raises(MalformedFile, match=cause):
        read(text)

    assert pairs(text, **options) == expected
    assert all(ttl is None for _, _, ttl in read(text, **options))


@pytest.mark.parametrize(
    "title", ["Prices", "Prices;", ";Prices", "Prices, 2030;\n;", "Prices;\nAs of;May"]
)
@pytest.mark.parametrize("options", [{"header": True}, {"key_field": "sku"}])
def test_a_title_is_skipped_or_named(title: str, options: dict[str, Any]) -> None:
    text = f"{title}\nsku;price\nA1;3,50\n"
    try:
        found = pairs(text, **options)
    except MalformedFile as error:
        assert "may be a title" in str(error) and "--skip-lines" in str(error)
        found = pairs(text, **options, skip_lines=title.count("\n") + 1)

    assert found == {"A1": "3,50"}


def _reversed(document: object) -> object:
    """Reverse the members of every object."""
    return json.loads(json.dumps(document), object_pairs_hook=lambda pairs: dict(pairs[::-1]))


@pytest.mark.parametrize("dump", [ETCD, CONSUL], ids=["etcd", "Consul"])
def test_the_dumps_of_other_stores_are_decoded(dump: str) -> None:
    document = json.loads(dump)
    records = document["kvs"] if dump is ETCD else document
    lines = "\n".join(map(json.dumps, records))

    for text in (dump, json.dumps(_reversed(document), indent=1), json.dumps(records), lines):
        assert pairs(text, "dump.json") == pairs(text) == DUMPED
    assert pairs('{"header":{"cluster_id":1,"revision":1}}', "empty.json") == {}


@pytest.mark.parametrize("kind", ["csv", "json"])
def test_a_truncated_export_has_no_wrong_value(kind: str) -> None:
    rows: Rows = [(b"a", b"12", None), (b"b", b'=1,"2"', None), (b"c", "é".encode(), None)]
    data = written(kind, rows)
    for size in range(len(data)):
        with suppress(MalformedFile):
            found = read(data[:size], f"cut.{kind}")
            assert found == rows[: len(found)], data[:size]


def test_ttls_come_from_the_ttl_field_or_a_chosen_one() -> None:
    assert read("key,value,ttl\na,1,1.5\nb,2,") == [(b"a", b"1", 1.5), (b"b", b"2", None)]
    assert read('{"key":"a","value":1,"s":60}', ttl_field="s") == [(b"a", b"1", 60)]
    with pytest.raises(MalformedFile, match="no record has the field 's'"):
        read('{"key":"a","value":1}', ttl_field="s")


RECORD = '{"key":"a","value":"1"}\n'
REJECTED = [
    ('key,value\na,"1\n2"\n\nb,1,5', 5, "expected 2 columns but found 3"),
    ("sep=;\rkey;value\ra,1", 3, "expected 2 columns but found 1"),
    (written("csv", [(b"a", b"123", 60)])[:-7], 2, "may be truncated"),
    ("```csv\nkey,value\na,1\n```", 4, "Remove the row"),
    ("key|value\na|1\n(1 row)", 3, "Remove the row"),
    (STRAY_QUOTES, 2, "spans lines that look like rows"),
    ('key\tvalue\n"a\t1\nb"\t2', 2, "spans lines that look like rows"),
    ('key\tvalue\na\t"Heavy" duty', 2, "--no-quotes"),
    ("key,value\na,1\nb", 3, "found 1 in 'b'"),
    ("key,value\na\nb,2", 2, "found 1 in 'a'"),
    ('{"a": 1,\n"b": 1,\n"a": 1}', 3, "duplicate of the one on line 1"),
    ('[{"key":1,"value":\n1},\n{"key":1,"value":1}]', 3, "duplicate of the one on line 1"),
    (ETCD.replace('"count"', '"more":true,"count"'), None, "--limit"),
    (ETCD.replace(',"value":"ZGIx"', ""), None, "--keys-only"),
    ("key,value\na,Dvo\u0159\u00e1k".encode("cp1250"), 2, "--encoding"),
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
    ("key,b,c", 1, "--header"),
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
    (RECORD + '{"key":"b","value":"2"\n' + RECORD, 2, "truncated"),
    (RECORD + '{"key":"b","value":"2\n' + RECORD, 2, "invalid JSON"),
    (RECORD + "\n" + '{"key":"b"}', 3, "no field 'value'"),
    (RECORD + "\n" + "7", 3, "expected a JSON object"),
    (RECORD + '{"key":null,"value":1}', 2, "string or a number"),
    (RECORD + '{"key":"a","key":"b","value":1}', 2, "appears twice"),
    ('{\n"a": 1,\n"b": NaN}', 3, "invalid character at 'NaN}"),
    ('{\n"a": "\\ud800\\u0041"}', 2, "surrogate"),
    ('{\n"a": 1,\nb}', 3, "invalid JSON: expected"),
    ('{\n"a": 1,\n}', 2, "trailing comma in object"),
    ('[\n{"key": "a", "value": 1},\n]', 2, "trailing comma in array"),
    ('{"a":\n[1,\n]}', 2, "trailing comma"),
    ("[]\nx", 2, "invalid character"),
    ('{"a": ' + "[" * 1_000_000, 1, "nested too deeply"),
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
    assert read("key,value\na,1\n,2\n,3", skip_empty_keys=True) == [(b"a", b"1", None)]


@pytest.mark.long
def test_duplicates_are_found_without_holding_the_keys_in_memory() -> None:
    file = io.BytesIO(b"".join(b"%01000d,v\n" % (number % 4000) for number in range(5000)))
    tracemalloc.start()
    try:
        with pytest.raises(MalformedFile, match=r"line 4001: .* on line 1;"):
            Source(file, "", b"", ImportOptions(header=False))
        assert tracemalloc.get_traced_memory()[1] < MIB
    finally:
        tracemalloc.stop()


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


@pytest.mark.parametrize("window", [1, 7, 64])
def test_an_array_is_streamed_wherever_its_pieces_end(window: int, monkeypatch) -> None:
    monkeypatch.setattr(json_reader, "_WINDOW_CHARACTERS", window)
    monkeypatch.setattr(json_reader, "_mapped", None)
    text = ' [\n{"key": "é",\n "value": [{"a": "},{"}]} ,\n\n {"key": "b", "value": 12}\n] \n'

    rows = [*Source(io.BytesIO(text.encode()), "rows.json", b"", ImportOptions())]

    assert rows == [(2, "é".encode(), b'[{"a":"},{"}]', None), (5, b"b", b"12", None)]


def test_json_values_keep_their_spelling() -> None:
    values = ["1.10", "1E5", "-0", "0.0000001", "9" * 5000, '["\\u00e9",{"a":1,"a":2}]']
    text = "{" + ",".join(f'"{at}": {value}' for at, value in enumerate(values)) + "}"

    assert [*pairs(text).values()] == values


@pytest.mark.long
@pytest.mark.parametrize("kind", TABLES)
def test_readers_do_not_hold_the_file_in_memory(kind: str, monkeypatch) -> None:
    # The search for an export's header reads one line, up to this limit.
    monkeypatch.setattr("shardkv.transfer.formats.encoding.RECORD_CHARACTERS_MAX", 100_000)
    data = written(kind, [(b"%d" % number, b"v" * 4000, None) for number in range(2000)])
    file = io.BytesIO(data.replace(b"\n", b"") if kind == "json" else data)
    tracemalloc.start()
    try:
        assert Source(file, "", b"", ImportOptions()).rows == 2000
        assert tracemalloc.get_traced_memory()[1] < MIB
    finally:
        tracemalloc.stop()


TRICKY = st.lists(
    st.sampled_from([*"=+-@'\",;\t\r\n \\a\ufeff\u2028é", "base64:", "sep=", "key", "value"])
).map(lambda parts: "".join(parts).encode())
TEXT = TRICKY | st.text().map(str.encode)
CONTENT = TEXT | st.binary().filter(lambda data: not is_head(data))
TTL = st.none() | st.integers(1, 315_360_000_000).map(lambda ms: ms / 1000)
KEY = itemgetter(0)
ROWS = st.lists(
    st.tuples(CONTENT.filter(bool), CONTENT, TTL), min_size=1, max_size=4, unique_by=KEY
)


@pytest.mark.long
@settings(max_examples=200, deadline=None, derandomize=True)
@given(ROWS)
@example([(b"key", b"value", None), (b" ", b"", None), (b"\xfb", b"'=1", None)])
def test_export_then_import_is_exact(rows: Rows) -> None:
    for kind in ("csv", "jsonl"):
        assert read(written(kind, rows)) == rows


@pytest.mark.long
@settings(deadline=None, derandomize=True)
@given(st.lists(st.tuples(TEXT.filter(bool), TEXT, st.none()), max_size=4, unique_by=KEY))
def test_a_json_object_restores_text_exactly(rows: Rows) -> None:
    assert read(written("json", rows), format="json") == rows


@pytest.mark.long
@settings(max_examples=300, deadline=None, derandomize=True)
@given(ROWS)
@example([(b"=1", b"a;=1", None), (b" +1", b"a\n@b", None), (b"\xfb", b'a\t"-1', None)])
def test_no_cell_is_a_formula_whichever_separator_a_spreadsheet_expects(rows: Rows) -> None:
    text = written("csv", rows).decode()
    for separator in ",;\t":
        for cells in csv.reader(io.StringIO(text, newline=""), delimiter=separator):
            signed = [cell for cell in cells if cell.lstrip().startswith(tuple("=+-@"))]
            assert all(re.fullmatch(r"[-+][0-9.eE+-]+(,[^(|!]*)?", cell) for cell in signed)


@pytest.mark.long
def test_the_largest_values_are_restored() -> None:
    rows: Rows = [(byte * KEY_BYTES_MAX, byte * VALUE_BYTES_MAX, None) for byte in (b"\0", b'"')]

    for kind in TABLES:
        assert read(written(kind, rows), f"x.{kind}") == rows


@pytest.mark.parametrize("repeated", ['\ufeff"key","value"', "Key,Value"])
def test_the_header_of_a_concatenated_file_is_not_imported(repeated: str) -> None:
    with pytest.raises(MalformedFile, match="header is repeated"):
        read(f"key,value\na,1\n{repeated}\nb,2\n")

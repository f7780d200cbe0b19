"""What `index-terms-1.txt` pins: the terms of JSON values, and the rows of indexes.

This module needs only msgpack, so that it runs on a Python that has no wheels for the other
dependencies yet. `python -m tests.formats.index_samples` prints the file's lines.
"""

from collections.abc import Iterator, Sequence
from hashlib import sha256
from random import Random

from raft.disk.overlay import Overlay
from shardkv.client.indexes.guards import guard_of, with_fingerprints
from shardkv.group.statemachine.indexes import PARSED_ROW_BYTES_MAX, ShardIndexes
from shardkv.group.statemachine.rows import ROW_OVERHEAD_BYTES, encode_row
from shardkv.protocol import indexes
from shardkv.protocol.index_terms import parse, term_at
from shardkv.protocol.indexes import Index, IndexState, row_head, shard_tags, with_kind

NUMBERS = """
    0 -0 0.0 -0.0 1 1.0 1e0 10E-1 -1 0.1 0.5 5e-324 2e-324 -1e-400 2.2250738585072011e-308
    9007199254740991 9007199254740992 9007199254740993 9007199254740993.0 9007199254740994
    -9007199254740992 -9007199254740993 9223372036854775807 9223372036854775808 1e22 1e23
    100000000000000000000000 1.7976931348623157e308 1.7976931348623159e308 1e309 -1e309
    1e99999999999999999999 0e99999999999999999999 NaN Infinity -Infinity
"""
TIMESTAMPS = """
    2026-03-04T05:06:07Z 2026-03-04T05:06:07 2026-03-04T05:06:07+00:00 2026-03-04T05:06:07-00:00
    2026-03-04T06:06:07+01:00 2026-03-04T05:06:07.5Z 2026-03-04T05:06:07.999999999Z
    2026-03-04T05:06:07.0000000001Z 2026-12-31T23:59:59-23:59 2024-02-29T00:00:00+23:59
    2026-02-29T00:00:00Z 2026-13-01T00:00:00Z 2026-03-04T24:00:00Z 2016-12-31T23:59:60Z
    0000-12-31T23:59:59-01:00 0001-01-01T00:00:00Z 0001-01-01T00:00:00+00:01 0999-01-01T00:00:00Z
    9999-12-31T23:59:59.999999Z 9999-12-31T23:59:59-00:01 2026-03-04T05:06:07+24:00
    2026-03-04t05:06:07z 2026-03-04T05:06:07,5Z 2026-03-04T05:06Z 2026-03-04 2026-W10-3T05:06:07Z
    2026-03-04T05:06:07Z\\n \\u0662026-03-04T05:06:07Z
"""
TEXTS = r"""
    a z { } \u0000 \u0001 \u0002 \" \\ \/ \b\f\n\r\t é \u00e9 \u00E9 e\u0301 \uffff 😀 \ud83d\ude00
    \ud83d \ude00 \ude00\ud83d \ud83d\u0041 \ud83d\ud83d\ude00 \ud83d\n
"""
LARGEST_INTEGER = 2**1024 - 2**970 - 1
"""The next one no longer rounds to a float."""
VALID = [
    *[b"null", b"false", b"true", b"[]", b"[1]", b"{}", b'{"x":1}', b'""'],
    *NUMBERS.encode().split(),
    *[b"%d" % each for each in (LARGEST_INTEGER, -LARGEST_INTEGER, LARGEST_INTEGER + 1)],
    *[b"9" * digits for digits in (310, 311, 641, 4301)],
    b"0." + b"3" * 5000,
    *[b'"%b"' % text for text in (TIMESTAMPS + TEXTS).encode().split()],
    *[b'"%b"' % text for text in (b"a" * 256, b"a" * 257, b"{" * 300, b"a" + "é".encode() * 128)],
]
INVALID = [
    *rb"01 1. .5 +1 - 1e 0x10 1_0 nan -NaN True 'a' [1,] 1, [ /**/1".split(),
    *rb'"a "\ "\" "\x41" "\u12" "\u+123" "\u1_23" "\ud83d\u12" "\U0001f600"'.split(),
    *[b"", "\u0661".encode(), "1\u0661".encode(), b'"\0"', b'"\n"', b"\x0c1", "\xa01".encode()],
    *[b'"%b"' % text for text in (b"\xff", b"\xc0\x80", b"\xed\xa0\x80", b"\xf4\x90\x80\x80")],
]
WHOLE_VALUES = [
    *[b"", b"{", b"{}", b"[]", b"7", b'"x"', b' \t\r\n{ "x" : 1 } \n', b'{"x":1}x', b'{"x":1}{}'],
    *[b'{"x":1}\0', b'\xef\xbb\xbf{"x":1}', '{"x":1}'.encode("utf-16-le"), b'{"X":1}', b"{x:1}"],
    *[b'{"x":1,"x":2}', b'{"x":1,"\\u0078":2}', b'{"x":1,"x":null}', b'{"x":1,"y":"\xff"}'],
    *[b'{"x":1,"y":%b}' % (b"[" * depth + b"]" * depth) for depth in (63, 64, 100_000)],
    *[b'{"x":1,"y":%b1%b}' % (b'{"y":' * depth, b"}" * depth) for depth in (63, 64)],
    b'{"x":1,"y":"%b"}' % (b"[" * 100),
    b'{"x":1,"y":"\\"%b"}' % (b"[" * 100),
    b'{"x":1,"y":["\\\\",%b]}' % (b"[" * 63 + b"]" * 63),
    b'{"x":1,"y":[%b]}' % b",".join([b"[]"] * 100),
]
NESTED = [
    *[b'{"x":{"y":1}}', b'{"x.y":1}', b'{"x":[{"y":1}]}', b'{"x":"y"}', b'{"x":7}'],
    b'{"x":{"y":1},"x":{"z":2}}',
]
FRAGMENTS = [*b'{ } [ ] " \\ \\\\ \\" , : \\u d800 e - 0 \xff'.split(), b" ", b"\0", b"[" * 63]
ID = b"0123456789abcdef"


def term(value: bytes, field: str = "x") -> bytes | None:
    """Return the term of a field, or None if the value is not a document."""
    document = parse(value)
    return None if document is None else term_at(document, field.split("."))


def with_field(literal: bytes) -> bytes:
    return b'{"x":%b}' % literal


class Fuzzer:
    """Generates values with `getrandbits` alone, which is the same in every version of Python."""

    def __init__(self, seed: int) -> None:
        self._bits = Random(seed).getrandbits

    def below(self, limit: int) -> int:
        return self._bits(limit.bit_length() + 8) % limit

    def pick[T](self, options: Sequence[T]) -> T:
        return options[self.below(len(options))]

    def number(self) -> bytes:
        sign, near = self.pick([b"", b"-"]), 2 ** self.pick([2, 53, 54, 63, 64, self.below(1026)])
        if self.below(3):
            return b"%b%d%b" % (sign, near + self.below(9) - 4, self.pick([b"", b"", b".0", b".5"]))
        return b"%b%d.%de%d" % (sign, self.below(10), self.below(10**20), self.below(660) - 330)

    def timestamp(self) -> bytes:
        year, month = self.pick([0, 1, 1999, 2000, 2100, 9999]), self.pick([1, 2, 12])
        day, hour = self.pick([1, 28, 29, 31]), self.pick([0, 1, 23])
        fraction = self.pick([b"", b".%d" % self.below(10 ** (1 + self.below(9)))])
        offset = b"%b%02d:%02d" % (self.pick([b"+", b"-"]), self.below(24), self.pick([0, 59]))
        time = b"%04d-%02d-%02dT%02d:%02d:59" % (year, month, day, hour, self.below(60))
        return b'"%b%b%b"' % (time, fraction, self.pick([b"", b"Z", offset, offset]))

    def text(self) -> bytes:
        pieces = TEXTS.encode().split()
        return b'"%b"' % b"".join(self.pick(pieces) for _ in range(self.below(4)))

    def scalar(self) -> bytes:
        return self.pick([self.number, self.timestamp, self.text, lambda: self.pick(VALID)])()

    def value(self) -> bytes:
        """Return a document with duplicate and deeply nested fields, which may then be damaged."""
        depth = self.pick([0, 0, 1, 62, 63, 64])
        nested = b"[" * depth + self.scalar() + b"]" * depth
        data = b'{"x":%b,"y":%b,"%b":%b}' % (
            self.scalar(), nested, self.pick([b"x", b"z"]), self.scalar(),
        )  # fmt: skip
        for _ in range(self.pick([0, 0, 1, 1, 3])):
            at = self.below(len(data))
            data = data[:at] + self.pick(FRAGMENTS) + data[at + self.below(3) :]
        return data


def fuzz_digest(seed: int, count: int) -> str:
    fuzzer, digest = Fuzzer(seed), sha256()
    for _ in range(count):
        digest.update(term(fuzzer.value()) or b"none")
    return digest.hexdigest()


def shown(data: bytes) -> str:
    """Return bytes as they are, or the start and a hash of long ones."""
    if len(data) <= 120:
        return repr(data)
    return f"{data[:60]!r}... ({len(data)} bytes, {sha256(data).hexdigest()[:32]})"


class _NoRows:
    def get(self, key: bytes) -> None:
        return None


def rows_of(index: Index, key: bytes, value: bytes) -> list[tuple[bytes, object]]:
    """Return the rows that shard 5 of 64 stores in an index for a record."""
    shard, rows = ShardIndexes(b""), Overlay(_NoRows())
    shard.tag = shard_tags(64)[5]
    shard.add(rows, [index], key, encode_row(9, value))
    return [*rows.writes()]


def _row_lines(prefix: bytes) -> Iterator[str]:
    index = Index(prefix, ID, ("team", "address.city"), True, IndexState.READY)
    tag = shard_tags(64)[5]
    yield f"catalog: {row_head(indexes.CATALOG, prefix) + tag!r}"
    yield f"progress: {with_kind(indexes.PROGRESS, index.head) + tag!r}"
    record = b'{"team":7,"address":{"city":"Oslo"}}'
    parsed = record.ljust(PARSED_ROW_BYTES_MAX - ROW_OVERHEAD_BYTES)
    for name, value in (
        (b"ada", record), (b"", b"{}"), (b"{z\0}", record), (b"k" * 300, record),
        (b"ada", parsed), (b"ada", parsed + b" "),
    ):  # fmt: skip
        for key, row in rows_of(index, prefix + name, value):
            yield f"record {shown(prefix + name)} of {len(value)} bytes: {key!r} = {row!r}"
    guard = b""
    for value in (record, b'{"team":8,"address":{"city":""}}', record):
        key, fingerprint = guard_of(index, index.terms(parse(value) or {}))
        guard = with_fingerprints(guard, fingerprint)
        yield f"guard of {value!r}: {key!r}, fingerprint {fingerprint.hex()}, row {guard.hex()}"


def lines() -> Iterator[str]:
    for value in (*map(with_field, VALID + INVALID), *WHOLE_VALUES, *NESTED):
        field = "x.y" if value in NESTED else "x"
        found = term(value, field)
        yield f"{field} of {shown(value)}: {'no document' if found is None else shown(found)}"
    yield f"digest of fuzzed values: {fuzz_digest(1, 1000)}"
    for prefix in (b"user/", b"t/{7}/"):
        yield from _row_lines(prefix)
    for state in (IndexState.BUILDING, IndexState.ENFORCED, IndexState.READY):
        catalog = [
            Index(b"user/", ID, ("email",), True, state),
            Index(b"user/", ID[::-1], ("é", "a.b"), False, IndexState.READY),
        ]
        yield f"catalog with an index that is {state}: {indexes.encode_catalog(catalog).hex()}"
    yield f"size of a full guard: {indexes.GUARD_BYTES_MAX}"
    yield f"listed record: {indexes.join_record(b'user/ada', b'{}')!r}"
    for count in (1, 3, 16, 64):
        yield f"tags of {count} shards: {shown(b''.join(shard_tags(count)))}"


if __name__ == "__main__":
    print("\n".join(lines()))

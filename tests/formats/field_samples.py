"""What `index-fields-2.txt` pins: how definitions read records, and catalogs of format 2.

`python -m tests.formats.field_samples` prints the file's lines.
"""

import codecs
from collections.abc import Iterator
from hashlib import sha256
from sys import maxunicode

from shardkv.group.statemachine.indexes import PARSED_ROW_BYTES_MAX
from shardkv.protocol.case_folding import fold_case
from shardkv.protocol.index_fields import MISFIT, Field, Kind, Step, starts_like_an_object, term_for
from shardkv.protocol.index_terms import NULL, parse
from shardkv.protocol.indexes import Index, IndexState, encode_catalog
from tests.formats.index_samples import ID, VALID, WHOLE_VALUES, Fuzzer, rows_of, shown, with_field

KINDS = [*map(Kind, ("any", "boolean", "number", "text", "date", "uuid", "datetime", "time"))]
TEXTS = """
    2026-02-30 2026-3-4 20260304 2026-03-04\\n \\u0662026-03-04 2026-03-04\\u002005:06:07
    2026-03-04T05:06:07.123456Z 2026-03-04T05:06:07.123456000Z 2026-03-04T05:06:07.1234567Z
    2026-03-04T05:06:07+01:00:30 2026-03-04T05:06:07+0100
    05:06:07 05:06:07.0 05:06:07.5 05:06:07.123456000 05:06:07.1234567 05:06 24:00:00 23:59:60
    05:06:07Z 06:06:07+01:00 00:00:00+23:59 23:59:59.999999-23:59 05:06:07z
    0a1b2c3d-0000-4000-8000-00000000000f 0A1B2C3D-0000-4000-8000-00000000000F
    0a1b2c3d00004000800000000000000f urn:uuid:0a1b2c3d-0000-4000-8000-00000000000f
    0a1b2c3d-0000-4000-8000-00000000000f\\n 1 true
"""
LITERALS = [*VALID, *[b'"%b"' % text for text in TEXTS.encode().split()]]

SEVEN, EIGHT = term_for(Kind.NUMBER, 7), term_for(Kind.NUMBER, 8)
FIELDS = {
    "optional x": Field(Kind.NUMBER, (Step("x"),)),
    "x with a default": Field(Kind.NUMBER, (Step("x", SEVEN),)),
    "required x": Field(Kind.NUMBER, (Step("x", MISFIT),)),
    "x with aliases": Field(Kind.NUMBER, (Step("x", SEVEN, ("X", "z")),)),
    "x.y with defaults": Field(Kind.NUMBER, (Step("x", SEVEN), Step("y", EIGHT))),
    "required x.y": Field(Kind.NUMBER, (Step("x", MISFIT), Step("y", MISFIT))),
    "x.y with aliases": Field(Kind.NUMBER, (Step("x", NULL, ("X",)), Step("y", NULL, ("z",)))),
    "untyped x.y": Field(Kind.ANY, (Step("x"), Step("y"))),
}
RECORDS = b"""
    {} {"x":1} {"x":null} {"x":"1"} {"x":[]} {"x":{}} {"x":{"y":1}} {"x":{"y":null}} {"x":{"y":[]}}
    {"x":[{"y":1}]} {"X":1} {"x":1,"z":null} {"x":{"y":1,"z":2}} {"x.y":1} {"x__y":1} {"x__y":[]}
    {"x__y":1,"x":2} {"x__y":1,"x":{"y":2}} {"x__y":1,"x":{}} {"x":"1","x":1}
""".split()
ENCODINGS = ("utf-8-sig", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be")
MARKS = (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE, codecs.BOM_UTF32_LE, codecs.BOM_UTF32_BE)
VALUES = [
    *WHOLE_VALUES,
    *[text.encode(encoding) for text in (' {"x":1}', "[{}]") for encoding in ENCODINGS],
    *[mark + "{}".encode(encoding) for mark, encoding in zip(MARKS, ENCODINGS[1:], strict=True)],
    *[b"x{", b"\x0c{", b"\xef\xbb{", b" \xef\xbb\xbf{", b"\xef\xbb\xbf", b"\0\0\0", b"}"],
]


def index_of(*definitions: Field, state: str = "ready", readers: tuple[bytes, ...] = ()) -> Index:
    names = tuple([".".join(step.name for step in each.steps) for each in definitions])
    is_unique = not any(each.is_list for each in definitions)
    return Index(b"user/", ID, names, is_unique, IndexState(state), definitions, readers)


def field_of(kind: Kind, name: str = "x") -> Field:
    return Field(kind, (Step(name),))


OLD_INDEX = Index(b"user/", ID[::-1], ("x",), False, IndexState.READY)
CATALOGS = {
    "the plain kinds": [index_of(*[field_of(kind, kind.value) for kind in KINDS[:4]])],
    "the other kinds": [index_of(*[field_of(kind, kind.value) for kind in KINDS[4:]])],
    "defaults and aliases": [index_of(FIELDS["x with aliases"], FIELDS["required x.y"])],
    "readers": [index_of(FIELDS["optional x"], readers=(b"reader 1", b"\0\xff"))],
    "a replacement": [OLD_INDEX, index_of(FIELDS["optional x"], state="building")],
}

DECIMAL = field_of(Kind.DECIMAL)
DECIMALS = f"""
    0 -0 0.00 0E-7 -0E+9 1 1.0 1.00 +1 01 1. .5 -.5 10 1E+1 1e1 100E-1 19.99 -19.99 -1 -1.5 0.001
    1E+999999999999999999 -1E+999999999999999999 1E-1999999999999999997 1E+{"9" * 20}
    {"7" * 256} {"7" * 257} 1{"0" * 5000} 0.{"0" * 5000}1 Infinity -Infinity inf NaN sNaN -NaN
    . - e1 1e 1e+ 1.2.3 1,5 1_0 0x10 1\\n \\u00201 \\u0661
"""
NUMBERS = [*VALID, *[b'"%b"' % text for text in DECIMALS.encode().split()]]
FOLDED = [field_of(kind)._replace(ignores_case=True) for kind in (Kind.TEXT, Kind.ANY)]
CASED_TEXTS = [
    "Ada@Example.ORG", "Z{", "Straße", "ẞ", "İI\u0131", "ΌΣΟΣ ς", "ǅ", "ﬃ", "\u212a", "e\u0301É",
    "ᏸᎠꭰ", "\\ud800A", "\U00010d50", "\U00016ea0\ua7ce", "A" * 257, "ß" * 128, "ΐ" * 100,
]  # fmt: skip
"""U+10D50 has a folding from Unicode 16 on, and U+16EA0 and U+A7CE only from Unicode 17 on."""
CASED = [b"1", b"null", *[b'"%b"' % text.encode() for text in CASED_TEXTS]]
LISTS = {
    "list of text": Field(Kind.TEXT, (Step("x"),), is_list=True),
    "required folded list": Field(Kind.ANY, (Step("x", MISFIT),), True, True),
    "list with a default": Field(Kind.NUMBER, (Step("x", SEVEN + EIGHT),), is_list=True),
    "untyped list x.y": Field(Kind.ANY, (Step("x"), Step("y")), is_list=True),
}
LIST_RECORDS = [
    *b"""
    {} {"x":null} {"x":[]} {"x":[null]} {"x":"a"} {"x":{}} {"x":["b","a","b",null]} {"x":["A","a"]}
    {"x":[2,1.0,1]} {"x":[true,1,"1"]} {"x":["a",[]]} {"x":["a",{}]} {"x":{"y":[1]}} {"x__y":[1]}
    """.split(),
    *[b'{"x":[%b]}' % b",".join([b"1"] * length) for length in (256, 257)],
]
COMPOUND = index_of(
    field_of(Kind.ANY, "a"), LISTS["list of text"], DECIMAL._replace(steps=(Step("b"),))
)
CATALOGS["a decimal, a list and a folded field"] = [
    index_of(
        field_of(Kind.DECIMAL, "a"),
        LISTS["list with a default"],
        field_of(Kind.TEXT, "b")._replace(ignores_case=True),
    )
]


def term(field: Field, value: bytes) -> bytes | None:
    """Return the term of a field, or None if the value is not a document."""
    document = parse(value)
    return None if document is None else field.term_in(document)


def _shown_term(found: bytes | None) -> str:
    return "misfit" if found == MISFIT else shown(found or b"")


def lines() -> Iterator[str]:
    yield f"term of a misfit: {MISFIT!r}"
    for literal in LITERALS:
        terms = {kind: term(field_of(kind), with_field(literal)) for kind in KINDS}
        fitting = [f"{kind} {shown(each or b'')}" for kind, each in terms.items() if each != MISFIT]
        yield f"kinds that hold {shown(literal)}: {', '.join(fitting) or 'none'}"
    for name, field in FIELDS.items():
        for record in RECORDS:
            yield f"{name} in {record.decode()}: {_shown_term(term(field, record))}"
    for value in VALUES:
        start = "starts" if starts_like_an_object(value) else "does not start"
        verdict = "rejects" if OLD_INDEX.rejection_of(value, parse(value)) else "accepts"
        yield f"{shown(value)} {start} like an object, and an index of format 1 {verdict} it"
    fuzzer, digest = Fuzzer(2), sha256()
    for value in (fuzzer.value() for _ in range(500)):
        digest.update(b"".join([term(field_of(kind), value) or b"none" for kind in KINDS]))
    yield f"digest of fuzzed values: {digest.hexdigest()}"
    for name, catalog in CATALOGS.items():
        yield f"catalog with {name}: {encode_catalog(catalog).hex()}"
    for literal in NUMBERS:
        yield f"decimal {shown(literal)}: {_shown_term(term(DECIMAL, with_field(literal)))}"
    for literal in CASED:
        terms = [_shown_term(term(field, with_field(literal))) for field in FOLDED]
        yield f"folded {shown(literal)}: {', '.join(terms)}"
    for name, field in LISTS.items():
        for record in LIST_RECORDS:
            yield f"{name} in {shown(record)}: {_shown_term(term(field, record))}"
    for tags in (b"[]", b'["{z}","a"]'):
        record = b'{"a":1,"x":%b,"b":"1.5"}' % tags
        for value in (record, record.ljust(PARSED_ROW_BYTES_MAX)):
            for key, row in rows_of(COMPOUND, b"user/ada", value):
                yield f"{record!r} in {len(value)} bytes: {key!r} = {row!r}"


def folding_digest() -> str:
    """Return a digest of what every character folds to."""
    folded = fold_case(" ".join(map(chr, range(maxunicode + 1))))
    return sha256(folded.encode(errors="surrogatepass")).hexdigest()


if __name__ == "__main__":
    print("\n".join(lines()))

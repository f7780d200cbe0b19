"""Every replica must extract the same terms from a value, and must store the same rows for it.

`index-terms-1.txt` and `index-fields-2.txt` are never modified.
"""

import calendar
import inspect
import json
import re
import sys
import unicodedata
from decimal import Decimal, localcontext
from fractions import Fraction
from itertools import pairwise
from pathlib import Path
from random import Random

import pytest

from shardkv.protocol.case_folding import fold_case
from shardkv.protocol.index_fields import MISFIT, Kind, term_for
from shardkv.protocol.index_terms import DEPTH_MAX, NULL, parse
from shardkv.protocol.indexes import CATALOG, Index, decode_catalog, encode_catalog, row_head
from simulator.index_model import indexes_in
from tests.formats import field_samples, index_samples
from tests.formats.index_samples import LARGEST_INTEGER, Fuzzer, term, with_field

GOLDEN = Path(__file__).with_name("index-terms-1.txt").read_text().splitlines()
GOLDEN_FIELDS = Path(__file__).with_name("index-fields-2.txt").read_text().splitlines()
TIMESTAMP = re.compile(
    r"(\d{4})-(\d\d)-(\d\d)T(\d\d):(\d\d):(\d\d)(?:\.(\d{1,9}))?(Z|([+-])(\d\d):(\d\d))?", re.ASCII
)


def test_terms_and_rows_match_the_golden_file():
    assert [*index_samples.lines()] == GOLDEN


def test_definitions_and_their_catalogs_match_the_golden_file():
    assert [*field_samples.lines()] == GOLDEN_FIELDS
    assert {*field_samples.KINDS, Kind.DECIMAL} == set(Kind), "a new kind is a new format"


def test_every_character_folds_as_in_unicode_16():
    assert (
        field_samples.folding_digest()
        == "6e2f85c4e09cc2459f5235f4f1d65de211956be1cda92a753b80e13faa70f159"
    )
    assert all(fold_case(chr(code)) == fold_case(chr(code) + "é")[0] for code in range(128))
    if unicodedata.unidata_version == "16.0.0":
        text = "".join(map(chr, range(0x20000)))
        assert fold_case(text) == text.casefold()


@pytest.mark.parametrize("seed", range(2))
def test_decimal_terms_sort_as_their_values_do_in_any_context(seed):
    rng = Random(seed)
    numbers = [Decimal("Infinity"), Decimal("-Infinity")]
    for _ in range(1000):
        digits = "".join(rng.choices("0019", k=rng.choice((1, 2, 3, 40))))
        exponent = rng.randint(-3, 3) + rng.choice((0, 0, 0, 15, -17, 10**17, -(10**18)))
        numbers.append(Decimal(f"{rng.choice('+-')}{digits}E{exponent}"))

    with localcontext(prec=1, Emax=1, Emin=-1, capitals=seed):
        ranked = sorted((number, term_for(Kind.DECIMAL, str(number))) for number in numbers)

    for (low, low_term), (high, high_term) in pairwise(ranked):
        assert MISFIT != low_term <= high_term and (low_term == high_term) == (low == high)


@pytest.mark.parametrize("name", field_samples.CATALOGS)
def test_golden_catalogs_of_format_2_decode(name):
    def attributes(indexes):
        return [[getattr(index, each) for each in Index.__slots__] for index in indexes]

    (line,) = [each for each in GOLDEN_FIELDS if each.startswith(f"catalog with {name}: ")]

    decoded = decode_catalog(b"user/", bytes.fromhex(line.rpartition(" ")[2]))

    assert attributes(decoded) == attributes(field_samples.CATALOGS[name])


def test_the_simulators_model_reads_the_samples_as_a_shard_does():
    cases = [(field_samples.OLD_INDEX, field_samples.VALUES)]
    for field in field_samples.FIELDS.values():
        cases.append((field_samples.index_of(field), field_samples.RECORDS))
    for kind in Kind:
        index = field_samples.index_of(field_samples.field_of(kind))
        cases.append((index, [*map(with_field, field_samples.LITERALS)]))
    for field in (field_samples.DECIMAL, *field_samples.FOLDED):
        literals = field_samples.NUMBERS + field_samples.CASED
        cases.append((field_samples.index_of(field), [*map(with_field, literals)]))
    for field in field_samples.LISTS.values():
        cases.append((field_samples.index_of(field), field_samples.LIST_RECORDS))
    cases.append((field_samples.COMPOUND, field_samples.LIST_RECORDS))

    for index, values in cases:
        (model,) = indexes_in(row_head(CATALOG, b"user/") + b"{0}", encode_catalog([index]))
        for value in values:
            document = parse(value)
            entries = [] if document is None else index.entries(b"user/a", document, b"{0}")
            assert model.entries(b"user/a", value) == entries, value
            assert index.entries_in_reverse(index.reverse_value(entries), b"{0}") == entries
            assert model.is_misfit(b"user/a", value) == bool(index.rejection_of(value, document))


def test_terms_do_not_depend_on_the_interpreters_limits():
    recursion, digits = sys.getrecursionlimit(), sys.get_int_max_str_digits()
    sys.setrecursionlimit(len(inspect.stack(0)) + DEPTH_MAX + 40)
    sys.set_int_max_str_digits(sys.int_info.str_digits_check_threshold)
    try:
        found = [*index_samples.lines(), *field_samples.lines()]
    finally:
        sys.setrecursionlimit(recursion)
        sys.set_int_max_str_digits(digits)

    assert found == GOLDEN + GOLDEN_FIELDS


def days_in(year, month):
    return calendar.mdays[month] + (month == 2 and calendar.isleap(year))


def normalized(text):
    """Return a timestamp in UTC without using `datetime`, and any other text as it is."""
    if not (found := TIMESTAMP.fullmatch(text)):
        return text
    year, month, day, hour, minute, second = map(int, found.groups()[:6])
    fraction, zone, sign, hours, minutes = found.groups("0")[6:]
    if not (year and 1 <= month <= 12 and 1 <= day <= days_in(year, month)):
        return text
    if max(hour, int(hours)) > 23 or max(minute, second, int(minutes)) > 59:
        return text
    offset = (int(hours) * 60 + int(minutes)) * (-1 if sign == "-" else 1)
    days, minute = divmod(hour * 60 + minute - offset, 24 * 60)
    day += days
    if day == 0:
        year, month = (year, month - 1) if month > 1 else (year - 1, 12)
        day = days_in(year, month)
    elif day > days_in(year, month):
        year, month, day = (year, month + 1, 1) if month < 12 else (year + 1, 1, 1)
    if not 1 <= year <= 9999:
        return text
    time = f"{minute // 60:02}:{minute % 60:02}:{second:02}.{fraction[:6]:0<6}"
    return f"{year:04}-{month:02}-{day:02}T{time}" + ("" if zone == "0" else "+00:00")


def rank(value):
    """Return a sort key for a JSON value."""
    if isinstance(value, bool):
        return 1, value
    if isinstance(value, int | float):
        return (2, Fraction(value)) if abs(value) <= LARGEST_INTEGER else (0, 0)
    if isinstance(value, str):
        return 3, [*map(ord, normalized(value))]
    return 0, 0


@pytest.mark.parametrize("seed", range(3))
def test_terms_sort_as_their_values_do(seed):
    fuzzer = Fuzzer(seed)
    literals = [each for each in (fuzzer.scalar() for _ in range(1500)) if len(each) < 400]
    ranked = sorted((rank(json.loads(each)), term(with_field(each)), each) for each in literals)

    for (low, low_term, first), (high, high_term, second) in pairwise(ranked):
        assert (low_term == high_term) == (low == high), (first, second)
        if len(first) <= 256 or low[0] != 3:  # Longer text keeps only equality.
            assert low_term <= high_term, (first, second)
        assert low_term.index(b"\0") == len(low_term) - 1 and b"{" not in low_term


def depth_of(value):
    return 1 + max(map(depth_of, value), default=0) if isinstance(value, list) else 0


@pytest.mark.parametrize("seed", range(2))
def test_a_damaged_value_is_a_document_exactly_if_it_is_shallow_json(seed):
    fuzzer, outcomes = Fuzzer(seed), set()
    for _ in range(500):
        value = fuzzer.value()
        try:
            parsed = json.loads(
                value.decode(),
                parse_int=float,
                object_pairs_hook=lambda pairs: [each for _, each in pairs],
            )
            expected = value.lstrip().startswith(b"{") and depth_of(parsed) <= DEPTH_MAX
        except ValueError:
            expected = False
        found = term(value)
        outcomes.add(found if found in (None, NULL) else found[:1])

        assert (found is not None) == expected, value
    assert outcomes >= {None, NULL, b"3", b"4"}

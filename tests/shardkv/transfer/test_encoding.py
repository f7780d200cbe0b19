"""Tests that an import obeys a byte order mark (BOM), else `--encoding`, and never guesses."""

import io

import pytest

from shardkv.transfer.formats.encoding import open_text
from shardkv.transfer.formats.rows import ImportOptions, MalformedFile

BOM = "\ufeff"
TEXT = "key,value\nKäse,1\n"
UNICODE = ("utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be")
LEGACY = ("windows-1252", "cp850", "mac-roman")


def decode(data: bytes, chosen: str | None) -> str:
    with open_text(io.BytesIO(data), ImportOptions(encoding=chosen)) as text:
        return text.read()


@pytest.mark.parametrize("actual", UNICODE)
def test_a_bom_overrides_every_chosen_encoding(actual: str) -> None:
    for chosen in (None, "utf-8-sig", "utf-16", "utf-32", *UNICODE, *LEGACY):
        assert decode((BOM + TEXT).encode(actual), chosen) == TEXT, chosen


@pytest.mark.parametrize("actual", UNICODE)
def test_without_a_bom_the_byte_order_is_detected(actual: str) -> None:
    family = actual[:6]
    for chosen in (None, actual, family, family.upper().replace("-", "")):
        assert decode(TEXT.encode(actual), chosen) == TEXT, chosen


def test_only_the_option_selects_a_legacy_code_page() -> None:
    for encoding in LEGACY:
        assert decode(TEXT.encode(encoding), encoding) == TEXT
        with pytest.raises(MalformedFile, match=r"line 2: .*--encoding"):
            decode(TEXT.encode(encoding), None)


@pytest.mark.parametrize("actual", UNICODE)
def test_a_truncated_character_is_reported_with_its_line(actual: str) -> None:
    for bom, chosen in ((BOM, None), (BOM, "windows-1252"), ("", actual)):
        with pytest.raises(MalformedFile, match=f"not valid {actual[:6].rstrip('-')}") as raised:
            decode(f"{bom}key,value\na,caf".encode(actual) + b"\xe9", chosen)
        assert raised.value.line == 2


def test_utf_16_needs_a_byte_order() -> None:
    with pytest.raises(MalformedFile, match="not valid utf-16"):
        decode("日本,1".encode("utf-16-le"), "utf-16")

"""Tests that an import obeys a byte order mark (BOM), else `--encoding`, else the first bytes."""

import io

import pytest

from shardkv.client.interchange.encoding import CHUNK, detect_encoding, open_text
from shardkv.client.interchange.rows import MalformedFile

BOM = "\ufeff"
TEXT = "key,value\nKäse,1\n"
UNICODE = ("utf-8", "utf-16-le", "utf-16-be", "utf-32-le", "utf-32-be")
LEGACY = ("windows-1252", "cp850", "mac-roman")


def decode(data: bytes, chosen: str | None) -> str:
    file = io.BytesIO(data)
    with open_text(file, detect_encoding(file, chosen, warn=pytest.fail)) as text:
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


def test_without_a_bom_the_chosen_encoding_overrides_detection() -> None:
    for chosen in LEGACY:
        for actual in (chosen, *UNICODE):
            data = TEXT.encode(actual)
            assert decode(data, chosen) == data.decode(chosen), (actual, chosen)


@pytest.mark.parametrize("actual", UNICODE)
def test_a_declared_encoding_is_never_replaced_by_a_guess(actual: str) -> None:
    for bom, chosen in ((BOM, None), (BOM, "windows-1252"), ("", actual)):
        with pytest.raises(MalformedFile, match=f"not valid {actual}") as raised:
            decode(f"{bom}key,value\na,caf".encode(actual) + b"\xe9", chosen)
        assert raised.value.line == 2


def test_utf_8_at_a_chunk_boundary_rules_out_windows_1252() -> None:
    for start in range(CHUNK - 2, CHUNK + 1):
        with pytest.raises(MalformedFile, match="cannot be determined"):
            decode(b"caf\xe9".ljust(start) + "é".encode(), None)

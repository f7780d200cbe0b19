"""Tests for escaping user-supplied bytes for display and parsing them back."""

from pathlib import Path
from random import Random

import pytest

from shardkv.util.pem import REDACTED
from shardkv.util.text import duration_text, one_line, shown, table_text, unescaped

ODD = ("\\", "\n", "\x1b", "\x85", "\u00a0", "\u202e", "\U000e0001", "é", "я", "n", "x", "4", "'")


def test_escaped_bytes_round_trip() -> None:
    """`\\x85` must not stand for both a byte and the two-byte character U+0085."""
    rng = Random("shown")
    for _ in range(2_000):
        characters = "".join(rng.choices(ODD, k=rng.randrange(1, 9))).encode()
        octets = characters + rng.randbytes(rng.randrange(4))

        text = shown(octets)

        assert text.isprintable()
        assert unescaped(text) == octets, text


@pytest.mark.parametrize("text", ["\\", "a\\q", "\\x4", "\\u12", "\\ud800", "\\U00110000"])
def test_invalid_escaped_text_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="contains an"):
        unescaped(text)


def test_one_line_redacts_private_keys() -> None:
    """A key can reach an error message if a shell splits it or it is given to the wrong option."""
    quotation = "'-----BEGIN PRIVATE KEY-----\\nMIGHAg...' must be a number"

    assert one_line(f"--timeout: {quotation}", 200) == (
        f"--timeout: '{REDACTED}...' must be a number"
    )


def test_a_long_path_keeps_its_last_component() -> None:
    path = Path("/var/lib", "backups" * 20, "nightly\n.partial")

    assert shown(path) == str(path).replace("\n", "\\n")
    assert shown(str(path)).endswith("...")
    assert shown(Path("x" * 100_000, "name")) == "..." + "x" * 251 + "/name"


def test_a_duration_has_its_two_largest_units() -> None:
    texts = [duration_text(seconds) for seconds in (0, 59, 60, 3599, 3661, 3 * 86_400 + 3599)]

    assert texts == ["0 s", "59 s", "1 min 0 s", "59 min 59 s", "1 h 1 min", "3 d 0 h"]


def test_a_table_aligns_its_columns_without_trailing_spaces() -> None:
    text = table_text(("n", "key", "state"), [("100", "a", "ok")], ">")

    assert text == "  n  key  state\n100  a    ok\n"

"""Tests for the progress line of long commands."""

import sys

import pytest

from shardkv.cli import terminal as module
from shardkv.cli.terminal import progress_line, progress_toward


def fail_after_showing(texts: dict[float, str], monkeypatch: pytest.MonkeyPatch) -> None:
    """Show each text at its time, in a command that then fails."""
    now = 0.0
    monkeypatch.setattr(module, "monotonic", lambda: now)
    with pytest.raises(KeyboardInterrupt), progress_line() as show:
        for now in texts:
            show(texts[now])
        raise KeyboardInterrupt


@pytest.mark.parametrize(
    ("is_terminal", "texts", "expected"),
    [
        (True, {0.5: "first", 0.6: "too soon", 1.0: "2nd"}, "\rfirst\r2nd  \r     \r"),
        (True, {0.1: "quick"}, ""),
        (False, {0.5: "first"}, ""),
    ],
)
def test_the_line_appears_only_on_a_terminal_and_is_erased(
    is_terminal: bool,
    texts: dict[float, str],
    expected: str,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setattr(sys.stderr, "isatty", lambda: is_terminal)
    fail_after_showing(texts, monkeypatch)
    assert capsys.readouterr() == ("", expected)


@pytest.mark.parametrize(
    ("total", "expected"),
    [(1000, "20% of 1,000 keys, 100 keys/s, about 8 s left"), (0, "200 keys, 100 keys/s")],
)
def test_a_known_total_gives_an_estimate(
    total: int, expected: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    now = 0.0
    monkeypatch.setattr(module, "monotonic", lambda: now)
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    with progress_toward(total, "{:,} keys".format) as advance:
        advance(50)
        now = 2.0
        advance(150)

    assert capsys.readouterr().err.split("\r")[1] == expected

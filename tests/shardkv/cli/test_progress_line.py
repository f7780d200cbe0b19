"""Tests for the progress line of `count`, `du`, `ctl verify` and `export`."""

import sys

import pytest

from shardkv.cli import progress_line as module
from shardkv.cli.progress_line import progress_line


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

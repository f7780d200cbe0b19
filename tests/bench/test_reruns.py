"""Tests that publishing some rows of `make bench` keeps the others, and says so on the page."""

import pytest

from bench import report, reruns
from bench.__main__ import parse
from shardkv.common.version import __version__

OPTIONS = {"runs": 3, "rounds": 2, "seconds": 2, "kills": 20}


@pytest.fixture
def published(monkeypatch):
    results = dict(report.published())
    about = results["clients"]["about"] | {"version": __version__, "options": OPTIONS}
    results["clients"] = results["clients"] | {"about": about, "reruns": []}
    monkeypatch.setattr(report, "published", lambda: results)
    return results


def test_a_rerun_replaces_only_its_rows_and_names_its_commit(published):
    old = published["clients"]
    others = [row for row in old["rows"] if row["row"] != "t16"]
    rows = [row | {"row": "t16"} for row in old["rows"] if row["row"] == "p8"]
    new = old | {"about": old["about"] | {"commit": "0123abcd"}, "rows": rows}

    merged = reruns.merged(old, new)

    assert merged["rows"] == others + rows
    page = report.page(published | {"clients": merged})
    (line,) = [line for line in page.splitlines() if "0123abcd" in line]
    assert "--runs 3 --rounds 2 --seconds 2 --rows t16`" in line


@pytest.mark.usefixtures("published")
@pytest.mark.parametrize(
    ("arguments", "reason"),
    [
        ("--rows t16 --rounds 4", "measured with --rounds 2"),
        ("--rows p32 --rounds 2", "select both"),
        ("--rows p32-tls --rounds 2", "select both"),
        ("--rows t16 --rounds 2 --operations put", "needs complete results"),
    ],
)
def test_rows_that_do_not_fit_the_others_are_not_published(arguments, reason, capsys):
    with pytest.raises(SystemExit):
        parse(["--publish", *arguments.split()])

    assert reason in capsys.readouterr().err


def test_rows_are_not_published_beside_those_of_another_version(published, capsys):
    arguments = ["--publish", "--rows", "t16", "--rounds", "2"]
    assert parse(arguments).publish
    published["clients"]["about"]["version"] = "0.1.0"

    with pytest.raises(SystemExit):
        parse(arguments)

    assert "from shardkv 0.1.0" in capsys.readouterr().err

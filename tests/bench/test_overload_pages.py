"""Tests the overload benchmark's options, its result file, and the section and plot made of it."""

import json
import re
from pathlib import Path
from typing import Any

import pytest

from bench import report
from bench.builds import ROOT, BenchmarkError
from bench.overload.__main__ import earlier_results, parse
from bench.pages import overload, overload_plot


def phase(factor: float, useful: float, **changes: Any) -> dict[str, Any]:
    return {
        "factor": factor, "offered": factor, "attempts": 2 * factor, "useful": useful,
        "succeeded": useful / factor, "errors": {}, "recovery_seconds": 1.25,
        "generator_lag_seconds": 0.0, "light_succeeded": 0.995, "cores": {"generator": 0.3},
        **changes,
    }  # fmt: skip


def result(**changes: Any) -> dict[str, Any]:
    about = {**report.published()["clients"]["about"], "options": {}}
    row = {
        "commit": about["commit"], "capacity": 1000.0, "machine_speed": 1.0,
        "closed_loop": {"quota_used": 1.0, "memory_mb": {"n1": 100.0, "n2": 40.0}},
        "before": phase(0.5, 0.5), "spike": phase(4, 0.75), "after": phase(0.5, 0.5),
        "points": [phase(2, 0.9)], "probes": 60, "failed_probes": {}, "elections": 0,
        "lost": {"busy": [], "light": []}, "memory_mb": {"n1": 110.0, "n2": 60.0},
        **changes,
    }  # fmt: skip
    return {**earlier_results(None, parse([])), "about": about, "rows": {"http": row}}


def test_the_table_shows_the_spike_and_the_server_that_grew_most() -> None:
    table, *rest = overload.results(result())

    cells = [line.split("|")[2].strip() for line in table.splitlines()[2:]]
    assert cells[:5] == ["1,000", "4.0", "8.0", "75%", "1.25 s"]
    assert cells[5:] == ["100.0%", "0 of 60", "0", "0", "99.5%", "1.5 (60 MB)"]
    assert "Warning" not in "".join(rest)


@pytest.mark.parametrize(
    ("change", "text"),
    [
        ({"spike": phase(4, 1, offered=3.0)}, "could not keep up"),
        ({"spike": phase(4, 1, generator_lag_seconds=0.4)}, "could not keep up"),
        ({"points": [phase(2, 1, cores={"generator": 0.99})]}, "could not keep up"),
        ({"spike": phase(4, 1, errors={"generator out of sockets": 1})}, "ran out of sockets"),
        ({"spike": phase(4, 1, errors={"HTTP 503": 1234})}, "`HTTP 503` 1,234"),
        ({"closed_loop": {"quota_used": 0.5, "memory_mb": {"n1": 1, "n2": 1}}}, "only 50%"),
        ({"machine_speed": 0.6}, "ran at 60% of the speed"),
        ({"before": phase(0.5, 0.4)}, "only 80.0%"),
        ({"after": phase(0.5, 0, recovery_seconds=None)}, "| not in 8 s |"),
        ({"failed_probes": {"n1 /livez TimeoutError": 7}}, "| 7 of 60 |"),
        ({"lost": {"busy": ["lock"], "light": []}}, "| busy client's lock |"),
        ({"lost": None}, "| not measured |"),
        ({"commit": "0123abc"}, "0123abc"),
    ],
)
def test_failures_and_unreliable_figures_are_reported(change: dict[str, Any], text: str) -> None:
    assert text in "".join(overload.results(result(**change)))


def test_the_page_links_to_the_plot_only_if_there_are_results() -> None:
    results = {"clients": report.published()["clients"]}

    assert overload.PLOT_NAME not in report.page(results)
    assert f"]({overload.PLOT_NAME})" in report.page({**results, "overload": result()})


def test_the_published_plot_matches_the_result_file() -> None:
    found, path = report.published().get("overload"), report.OVERLOAD_PLOT
    expected = overload_plot.plot(found) if found else None

    assert (path.read_text() if path.exists() else None) == expected, "run `python -m bench.report`"


def test_the_plot_uses_the_load_that_was_really_offered() -> None:
    svg = overload_plot.plot(result(spike=phase(8, 0, offered=4.0), points=[phase(2, 1)]))

    circles = [(float(x), float(y)) for x, y in re.findall(r'cx="(.*?)" cy="(.*?)"', svg)]
    assert circles[1:] == [
        ((overload_plot.LEFT + overload_plot.RIGHT) / 2, overload_plot.TOP),
        (overload_plot.RIGHT, overload_plot.BOTTOM),
    ]


@pytest.mark.parametrize(
    ("arguments", "publishes"),
    [
        ([], True),
        (["--interfaces", "http"], True),
        (["--quick"], False),
        (["--tls"], False),
        (["--out", "elsewhere"], False),
        (["--checkout", str(ROOT)], False),
        (["--quota", "0.2", "--publish"], True),
    ],
)
def test_only_the_default_load_is_published_unasked(arguments: list[str], publishes: bool) -> None:
    assert parse(arguments).publish is publishes


@pytest.mark.parametrize(
    "arguments", ["--factor 0", "--tries 0", "--quota 0.01", "--value-bytes 0", "--checkout absent"]
)
def test_invalid_options_are_rejected(arguments: str) -> None:
    with pytest.raises(SystemExit):
        parse(arguments.split())


def test_a_run_adds_only_to_results_of_the_same_load(tmp_path: Path) -> None:
    path = tmp_path / "overload.json"
    path.write_text(json.dumps(result()))

    assert list(earlier_results(path, parse(["--interfaces", "grpc"]))["rows"]) == ["http"]
    assert earlier_results(path, parse(["--interfaces", "http", "--tls"]))["rows"] == {}
    with pytest.raises(BenchmarkError, match="different load"):
        earlier_results(path, parse(["--interfaces", "grpc", "--tls"]))

"""Tests that the performance page and the README match the benchmark result files."""

import json
from pathlib import Path
from typing import Any

import pytest

from bench import report
from bench.__main__ import parse
from bench.builds import BenchmarkError
from bench.clients import HEADLINE_ROWS, ROWS
from bench.failover import outage_seconds
from bench.measuring import CpuWatch, quantile, save
from bench.pages import features, headline
from tests.support.platforms import needs_linux


def rounds(*rates: float, **changes: Any) -> list[dict[str, Any]]:
    common = {
        "operations": 100, "errors": 0, "p50_ms": 1.0, "p99_ms": 2.0, "memory_mb": 50.0,
        "cpu_us": {"n1": 30.0, "n2": 20.0, "n3": 20.0, "client": 10.0}, "leader_changed": False,
    }  # fmt: skip
    return [{**common, "per_second": rate, **changes} for rate in rates]


def result(ours: list[dict[str, Any]], etcd: list[dict[str, Any]]) -> dict[str, Any]:
    """A complete result in which every row has the same rounds."""
    stores = {"shardkv": ours, "etcd": etcd}
    rows = [
        {"row": row, "operation": op, "stores": stores}
        for row in ROWS
        for op in ROWS[row].operations
    ]
    options = {"runs": 1, "rounds": len(ours), "seconds": 2}
    about = {"cores": 2, "version": "9.9.9", "options": options}
    about["load_before"] = 0.0
    return {"about": about, "etcd": "3.5", "etcd_client": "aetcd 1.0", "rows": rows}


def test_published_pages_match_the_result_files() -> None:
    results, advice = report.published(), "run `python -m bench.report`"

    assert report.PAGE.read_text() == report.page(results), advice
    assert report.SIZING_PAGE.read_text() == report.sizing_page(results), advice
    comparison = report.COMPARISON_PAGE.read_text()
    assert comparison == report.comparison(comparison, results), advice


def test_a_section_names_a_setup_that_differs_from_the_introduction() -> None:
    results = dict(report.published())
    assert "Python 3.99.0" not in report.page(results)

    about = {**results["shared"]["about"], "python": "3.99.0", "cores": 64}
    results["shared"] = {**results["shared"], "about": about}

    assert "Python 3.99.0, 64 cores" in report.page(results)


def test_the_terminal_shows_the_rows_that_the_page_omits() -> None:
    found, row = result(rounds(1), rounds(1)), f"| {ROWS['http32-tls'].title} |"

    assert row in "\n".join(headline.tables(found))
    assert row not in "\n".join(headline.clients(found))


def test_every_result_file_has_a_section() -> None:
    sections = {*report.SECTIONS, *report.SIZING_SECTIONS}

    assert {path.stem for path in report.RESULTS.glob("*.json")} <= sections


def test_the_ratio_is_the_median_of_the_ratios_within_rounds() -> None:
    text = "\n".join(headline.clients(result(rounds(1000, 2000, 9000), rounds(4000, 1000, 3000))))

    assert (
        "| 32 processes | 2,000 | 2.0 | 70 (10) | 3,000 | 2.0 | 70 (10) | 2.00 [0.25, 3.00] |"
    ) in text
    assert "Warning" not in text
    assert "may have limited" not in text


def test_the_gateway_is_compared_with_each_client_including_the_nodes() -> None:
    pipelined = {
        "gateway": {"own": 30.0, "n1": 30.0},
        "asyncio": {"own": 10.0, "n1": 20.0},
        "redis": {"own": 5.0},
    }
    plain = {**pipelined, "blocking": {"own": 40.0, "n1": 80.0}}
    rows = [
        {"kind": "get", "depth": 1, "rounds": [plain]},
        {"kind": "get", "depth": 16, "rounds": [pipelined]},
    ]

    text = "\n".join(features.gateway({"rows": rows}))

    assert "| GET | 1 | 60 (30) | 30 (10) | 120 (40) | 5.0 | 12.0 |" in text
    assert "| GET | 16 | 60 (30) | 30 (10) |  | 5.0 | 12.0 |" in text


def test_the_readme_table_also_shows_a_loss() -> None:
    stores = {"shardkv": [{"seconds": 2.0}], "etcd": [{"seconds": 1.0}]}
    outages = {"about": {"version": "0.7.0"}, "stores": stores}
    results = {
        **report.published(),
        "clients": result(rounds(500), rounds(1000)),
        "failover": outages,
    }

    text = report.readme(f"a\n{report.GENERATED_BEGIN}stale\n{report.GENERATED_END}b\n", results)

    assert "| 32 processes | 500 | 0.5 | 500 | 0.5 |" in text
    assert "writes resume in 2.0 s (etcd: 1.0 s)" in text
    assert text.startswith("a\n") and text.endswith("b\n") and "stale" not in text


@pytest.mark.parametrize(
    ("change", "warning"),
    [
        ({"errors": 7}, "7 operations failed"),
        ({"operations": 0}, "a round completed no operation"),
        ({"leader_changed": True}, "the leader changed"),
    ],
)
def test_an_unreliable_round_is_reported(change: dict[str, Any], warning: str) -> None:
    found = result(rounds(1, 1, 1), [*rounds(1, 1), *rounds(1, **change)])

    assert f"**Warning:** etcd, puts, 16 threads: {warning}" in "\n".join(headline.clients(found))


def test_the_loads_where_etcd_wins_are_named() -> None:
    found = result(rounds(2000), rounds(1000))
    assert headline.etcd_wins(found).startswith("etcd won no row")

    rows = {(row["row"], row["operation"]): row for row in found["rows"]}
    rows["grpc32", "get"]["stores"] = {"shardkv": rounds(450), "etcd": rounds(1000)}
    rows["delay", "put"]["stores"] = {"shardkv": rounds(199, p99_ms=9.0), "etcd": rounds(200)}

    assert headline.etcd_wins(found).splitlines() == [
        "- 32 gRPC connections: gets",
        f"- {ROWS['delay'].title}: p99 of puts",
    ]


def test_the_readme_gives_the_range_of_separate_runs() -> None:
    stores = {"shardkv": [{"seconds": 2.0}], "etcd": [{"seconds": 1.0}]}
    outages = {"about": {"version": "0.7.0"}, "stores": stores}
    found = result(rounds(900, 900, 10), rounds(300, 300, 300))
    second = result(rounds(1200), rounds(600))
    found["rows"] += [row for row in second["rows"] if row["row"] in HEADLINE_ROWS]

    readme = "\n".join(headline.readme(found, outages))
    page = "\n".join(headline.clients(found))

    assert "| 32 processes | 900 to 1,200 | 2.0 to 3.0 | 900 to 1,200 | 2.0 to 3.0 |" in readme
    assert ROWS["p8"].title not in readme
    assert "| 2.50 [0.03, 3.00] |" in page


def test_an_open_loop_is_shown_with_latencies_and_without_a_ratio() -> None:
    text = "\n".join(headline.clients(result(rounds(200, p50_ms=4.0, p99_ms=9.0), rounds(150))))

    assert f"| {ROWS['delay'].title}, gets | 200 | 4.0 | 9.0 | 150 | 1.0 | 2.0 |" in text
    assert f"| {ROWS['delay'].title} | 200 |" not in text


def test_the_method_describes_only_what_was_measured() -> None:
    found = result(rounds(1), rounds(1))
    assert "**CPU quota:**" in "\n".join(headline.clients(found))

    found["rows"] = [row for row in found["rows"] if row["row"] != "p16-quota"]
    found["skipped"] = {"p16-quota": "no cgroups"}
    text = "\n".join(headline.clients(found))

    assert "**CPU quota:**" not in text
    assert f"**Not measured:** {ROWS['p16-quota'].title}: no cgroups." in text
    assert "the gRPC stubs of aetcd 1.0" in text and "python-etcd3" not in text


def test_a_saturated_load_generator_is_reported() -> None:
    text = "\n".join(headline.clients(result(rounds(90_000), rounds(1000))))

    assert "at most 90% of one core" in text
    assert "may have limited these rates:** shardkv, puts, 32 HTTP connections;" in text


@pytest.mark.parametrize(
    ("arguments", "publishes"),
    [
        ("", True),
        ("--rounds 2", False),
        ("--venv other", False),
        ("--rows p8", False),
        ("--publish --rounds 2", True),
        ("--publish --rows failover", True),
    ],
)
def test_options_keep_a_run_from_publishing(arguments: str, publishes: bool) -> None:
    assert parse(arguments.split()).publish is publishes


@pytest.mark.parametrize("arguments", ["--venv x", "--no-etcd", "--operations get"])
def test_incomplete_results_cannot_be_published(
    arguments: str, capsys: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(SystemExit):
        parse(["--publish", *arguments.split()])

    assert "--publish needs complete results" in capsys.readouterr().err


def test_the_outage_is_the_longest_gap_that_ends_after_the_kill() -> None:
    # A response that was already in flight arrives just after the kill, before the real outage.
    assert outage_seconds([0.0, 5.0, 6.25, 8.25, 8.5], failed_at=6.0) == 2.0
    with pytest.raises(BenchmarkError, match="no write succeeded before the fault"):
        outage_seconds([7.0, 7.5], failed_at=6.0)


@pytest.mark.parametrize("given", ["found", "found.json"])
@needs_linux("/proc")
def test_a_result_is_written_to_any_path(tmp_path: Path, given: str) -> None:
    out = save(str(tmp_path / "new" / given), {"out": given}, rows=[1 / 3])

    assert out == tmp_path / "new" / "found.json"
    assert json.loads(out.read_text())["rows"] == [0.3333]


def test_cpu_time_is_interpolated_between_samples() -> None:
    watch = CpuWatch(dict)
    watch._samples = {"n1": [(10.0, 1.0), (11.0, 2.0), (12.0, 2.0)]}

    assert watch.between(10.5, 11.5) == {"n1": 0.5}
    assert watch.between(0.0, 99.0) == {"n1": 1.0}


def test_quantiles_are_observed_values() -> None:
    assert [quantile([3.0, 1.0, 2.0], share) for share in (0.0, 0.5, 0.99)] == [1.0, 2.0, 3.0]
    assert quantile([], 0.5) == 0.0

"""Tests that the benchmark of reports runs on real processes, and checks what they find."""

import json
from pathlib import Path

import pytest

from bench import cluster, reports
from bench.builds import BenchmarkError
from bench.pages import large_data
from tests.support.platforms import needs_linux
from tests.support.ports import free_base_port

pytestmark = [pytest.mark.long, pytest.mark.retryable, needs_linux("/proc")]


def test_a_second_run_reuses_the_data_and_notices_a_wrong_count(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cluster, "BASE_PORT", free_base_port(10))
    monkeypatch.setattr(reports, "QUIET_SECONDS", 0.1)
    out = tmp_path / "result.json"
    paths = ["--data", str(tmp_path / "data"), "--out", str(out)]

    reports.main(["--keys", "100", *paths])

    page = "\n".join(large_data.reports(json.loads(out.read_text())))
    assert all(f"| `{name}` |" in page for name in reports.TARGET_SECONDS)
    with pytest.raises(BenchmarkError, match="found 100 keys instead of 101"):
        reports.main(["--keys", "101", *paths])

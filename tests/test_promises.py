"""Tests that check the docs against the code: limits, versions, links and named tests.

These tests do not depend on the wording of a page. `tests/processes/test_readme.py` and
`tests/processes/test_documented_procedures.py` run the documented commands.
"""

import re
import tomllib
from pathlib import Path
from typing import Final

import pytest

from bench import report
from shardctrler.machine import GROUPS_MAX
from shardkv.cli import demo
from shardkv.client import watch_state
from shardkv.client.engine import shared_state
from shardkv.common import limits
from shardkv.common.version import __version__
from shardkv.frontend.limits import STREAMS_MAX
from shardkv.group.server import change_feed, session_expiry
from shardkv.group.statemachine import idempotency
from shardkv.grpc_api import service as grpc_kv
from shardkv.protocol import commands
from tests.support.makefiles import makefile_text
from tools import create_venv

ROOT: Final = Path(__file__).parents[1]
README: Final = " ".join((ROOT / "README.md").read_text().split())


def test_each_guarantee_names_tests_that_exist() -> None:
    page = (ROOT / "tests/guarantees.md").read_text()
    table = re.search(r"(?m)^\| Guarantee \|.*\n\|[-| ]+\n((?:\|.*\n)+)", page)
    assert table, "tests/guarantees.md has no table whose first column is Guarantee"

    for row in table[1].splitlines():
        tests = re.findall(r"`([^`]+)::([^`]+)`", row)
        assert tests, f"this guarantee names no test: {row}"
        for file, name in tests:
            source = (ROOT / file).read_text()
            assert re.search(rf"\n(async )?def {name}\(", source), f"no such test: {file}::{name}"


def numbers(text: str) -> list[str]:
    """Return the numbers in a text, with their binary units, in sorted order."""
    return sorted(re.findall(r"-?\d+(?:[,.]\d+)*(?: [KMG]iB)?", text))


def test_the_readme_has_the_limits_versions_and_license_of_the_code() -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    versions = re.findall(r"version=(3\.\d+)", (ROOT / ".ci" / "bindings").read_text())
    sizes = [f"{limits.KEY_BYTES_MAX:,}", f"{limits.VALUE_BYTES_MAX // limits.MIB} MiB"]

    assert project["requires-python"] == f">={versions[0]}"
    assert (ROOT / ".python-version").read_text() == f"{versions[0]}\n"
    for path in ("pyproject.toml", "client/pyproject.toml"):
        assert re.findall(r"Python :: (3\.\d+)", (ROOT / path).read_text()) == versions
    assert "{}.{}".format(*create_venv.NEWEST_TESTED) == versions[-1]
    assert {*sizes, *versions} <= set(numbers(README))
    assert "MIT" in README and (ROOT / "LICENSE").read_text().startswith("MIT License")


def test_the_table_of_limits_has_those_of_the_code() -> None:
    """Only the numbers of each row are compared."""
    number, day = f"{limits.INTEGER_MAX:,}", 24 * 3600
    most, pending = limits.VALUE_BYTES_MAX, shared_state.OPERATIONS_BYTES_MAX
    assert session_expiry.SURPLUS_IDLE_SECONDS == 5, "five seconds"
    rows = {
        "a key": f"{limits.KEY_BYTES_MIN} to {limits.KEY_BYTES_MAX:,} bytes",
        "a value, also after an append": f"0 to {most:,} bytes ({most // limits.MIB} MiB)",
        "a `batch`": f"1 to {limits.BATCH_OPERATIONS_MAX} writes; "
        f"{limits.BATCH_BYTES_MAX // limits.KIB:,} KiB of keys and values",
        "a transaction": f"1 to {limits.LARGE_TRANSACTION_OPERATIONS_MAX:,} checks and writes; "
        f"{limits.LARGE_TRANSACTION_BYTES_MAX // limits.MIB} MiB of keys and values. For one key, "
        f"{limits.TRANSACTION_OPERATIONS_MAX} and "
        f"{limits.TRANSACTION_KEY_BYTES_MAX // limits.KIB:,} KiB",
        "appends": f"{limits.APPENDED_BYTES_MAX // limits.MIB} MiB, or "
        f"{limits.APPENDED_BYTES_MAX // limits.INDEXED_APPEND_FACTOR // limits.MIB} MiB if indexed",
        "ranges": f"{limits.RANGE_KEYS_MAX:,} keys; {limits.RANGE_BYTES_MAX // limits.MIB} MiB",
        "a snapshot of keys": f"{limits.TRANSACTION_OPERATIONS_MAX} keys of "
        f"{limits.TRANSACTION_BYTES_MAX // limits.KIB} KiB, or {limits.RANGE_KEYS_MAX:,} keys; "
        f"{limits.SNAPSHOT_BYTES_MAX // limits.MIB} MiB of values, "
        f"{grpc_kv.SNAPSHOT_BYTES_MAX // limits.MIB} MiB by gRPC",
        "a number for `add`": f"-{number} to {number}",
        "a `ttl`": f"{limits.TTL_SECONDS_MIN} s to {limits.TTL_SECONDS_MAX / day:,.0f} days",
        "a name for a write": f"1 to {commands.IDEMPOTENCY_KEY_BYTES_MAX} bytes; "
        f"{idempotency.IDEMPOTENCY_KEYS_MAX:,} names a shard",
        "a page of a list": f"{limits.PAGE_ROWS_MAX:,} keys, or about "
        f"{limits.PAGE_BYTES_MAX // limits.MIB} MiB; a larger `limit` counts as that",
        "keys that one watch follows": f"{watch_state.KEYS_MAX:,}",
        "long polls at a node": f"{change_feed.PENDING_REQUESTS_MAX:,}",
        "watches of other languages at a node": f"{STREAMS_MAX} by HTTP, {STREAMS_MAX} by gRPC",
        "operations in flight": f"{shared_state.OPERATIONS_MAX:,} of a client, or "
        f"{pending // limits.MIB} MiB",
        "clients that write to one shard within five seconds": f"{limits.SESSIONS_MAX:,}; those of "
        "HTTP and gRPC count as their node",
        "shards of a cluster": f"1 to {limits.SHARDS_MAX:,}; {limits.SHARDS_DEFAULT} where not "
        "given; fixed when it is made",
        "groups of a cluster": f"{GROUPS_MAX}",
    }
    page = (ROOT / "docs/data-model.md").read_text().partition("\n## Limits\n")[2]
    documented = re.findall(r"(?m)^\| [^|]+ \| ([^|]*\d[^|]*) \|$", page)

    assert sorted(map(numbers, documented)) == sorted(map(numbers, rows.values()))


def test_the_readme_has_the_figures_that_were_measured() -> None:
    text = report.README.read_text()

    assert text == report.readme(text, report.published()), "run `python -m bench.report`"


def test_version_is_the_same_everywhere() -> None:
    """`shardkv status` uses the version to show which nodes have been upgraded."""
    places = {
        "pyproject.toml": r'^version = "(.+)"$',
        "client/pyproject.toml": r'^version = "(.+)"$',
        "CHANGELOG.md": r"^## (\S+)$",  # the newest is the first
        "deploy/helm/shardkv/Chart.yaml": r'^appVersion: "(.+)"$',
        "deploy/kubernetes/shardkv.yaml": r'image: "shardkv:(.+)"$',
        "deploy/compose/compose.3.yaml": r"image: shardkv:(.+)$",
        "deploy/compose/compose.6.yaml": r"image: shardkv:(.+)$",
        "deploy/compose/redis.yaml": r"image: shardkv:(.+)$",
        "deploy/kubernetes/redis-sidecar.yaml": r'image: "shardkv:(.+)"$',
        "docs/deployment.md": r"--tag shardkv:(\S+) \.$",
    }
    for place, pattern in places.items():
        found = re.search(pattern, (ROOT / place).read_text(), re.MULTILINE)
        assert found and found[1] == __version__, place


def test_the_demo_has_six_nodes() -> None:
    assert demo.NODES == 6


def test_make_installs_only_into_the_venv() -> None:
    """Every `pip` in the Makefile belongs to the venv, and every `npm` installs locally."""
    lines = [line.strip() for line in makefile_text().splitlines() if "##" not in line]
    installs = [line for line in lines if re.search(r"\b(pip|npm) (install|ci)\b", line)]

    assert len(installs) >= 3, "they are found"
    for line in installs:
        assert re.search(r"\$\((BIN|VENV)\)\S*/python -m pip install|^cd web &&", line), line


def headings(page: Path) -> set[str]:
    """Return the anchors that a Markdown renderer generates for a page's headings."""
    text = re.sub(r"(?ms)^```.*?^```$", "", page.read_text())
    return {
        re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")
        for heading in re.findall(r"(?m)^#+ (.+)$", text)
    }


@pytest.mark.parametrize(
    "page", sorted([*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md")]),
    ids=lambda page: page.relative_to(ROOT).as_posix(),
)  # fmt: skip
def test_every_doc_link_resolves(page: Path) -> None:
    text = re.sub(r"(?ms)^```.*?^```$|`[^`\n]*`", "", page.read_text())
    for link in re.findall(r"\]\(([^)\s]+)\)", text):
        if "://" in link:
            continue
        file, _, anchor = link.partition("#")
        target = page.parent / file if file else page
        assert target.exists(), f"{page.name}: {link}"
        assert not anchor or anchor in headings(target), f"{page.name}: {link}"

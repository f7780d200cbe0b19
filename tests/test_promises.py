"""What the README and the pages promise, and the test that holds them to each: none goes without.

The words are the pages' own, so that who rewrites one is led here. Its commands and code are run
as they stand there by `tests/processes/test_readme.py`.
"""

import re
import tomllib
from pathlib import Path
from typing import Final

import pytest

from bench import report
from shardctrler.machine import GROUPS_MAX
from shardkv import limits
from shardkv.cli import demo
from shardkv.client import watch_state
from shardkv.client.engine import shared_state
from shardkv.http import limits as http
from shardkv.node import grpc_kv
from shardkv.protocol import commands
from shardkv.server import session_expiry
from shardkv.statemachine import idempotency
from shardkv.version import __version__

ROOT: Final = Path(__file__).parents[1]
README: Final = " ".join((ROOT / "README.md").read_text().split())
PAGES: Final = " ".join(
    " ".join(page.read_text().split())
    for page in (ROOT / "README.md", *(ROOT / "docs").rglob("*.md"))
)

PROMISES: Final = {
    "Reads are linearizable unless you ask for less, and every write is done exactly once": (
        "simulation/test_cluster.py::test_nothing_is_lost_doubled_or_stale",
        "processes/test_kills.py::test_the_leader_is_killed_again_and_again_under_load",
        "processes/test_kills.py::test_everything_is_killed_at_once_under_load_again_and_again",
    ),
    "a single node takes writes while the majority is away, and hands them over later": (
        "simulation/test_hinted_handoff.py::test_every_value_is_accounted_for",
        "processes/test_hinted_handoff.py::test_both_halves_are_written_to_and_every_value_is_accounted_for",
    ),
    "Every claim is tried, by simulation and by real processes that are killed": (
        "scorecard/test_scorecard.py::test_every_listed_safeguard_has_one_row_or_a_reason",
    ),
    "Shards move to new machines while you use them": (
        "simulation/test_cluster.py::test_shards_that_do_not_move_are_served_throughout",
        "processes/test_moves_under_fire.py::"
        "test_groups_leave_and_join_while_leaders_and_everything_are_killed",
    ),
    "The same servers run on a simulated network and disk, in virtual time": (
        "test_architecture.py::test_data_flows_one_way",
        "test_architecture.py::test_time_and_chance_are_handed_in",
    ),
    "each run repeats from its seed": (
        "simulation/test_cluster.py::test_a_seed_is_a_run_in_any_process",
    ),
    "a cluster grows from three nodes to six and meets kill -9; every byte checked at the end": (
        "shardkv/cli/test_demo.py::test_each_file_is_compared",
        "shardkv/cli/test_demo.py::test_a_log_that_is_not_so_fails",
        "test_promises.py::test_the_demo_has_six_nodes",
    ),
    "Nothing is installed outside the directory": (
        "test_promises.py::test_make_installs_into_the_venv_alone",
    ),
    "Every node has a web page: `up` prints the address of the first one's": (
        "processes/test_up.py::test_a_cluster_is_founded_used_stopped_and_found_again",
        "shardkv/http/test_page.py::test_a_node_answers_with_the_page",
    ),
    "raises VersionMismatch if somebody was faster": (
        "shardkv/client/test_clerk.py::test_a_conditional_put_tells_the_version_that_is_there",
    ),
    "A batch or a transaction is done whole, or not at all": (
        "shardkv/statemachine/test_batches.py::test_a_refused_batch_leaves_nothing",
        "simulation/test_transactions.py::"
        "test_transfers_keep_their_sum_and_their_order_under_faults",
        "simulation/test_transaction_scenarios.py::"
        "test_whoever_dies_after_a_step_leaves_all_of_it_or_nothing",
    ),
    "ends by itself in an hour": (
        "simulation/test_ttl.py::test_no_key_ends_too_early_and_each_ends",
    ),
    "refused if the lock has passed on": (
        "simulation/test_locks.py::test_what_is_written_through_a_lock_that_passed_on_is_not_done",
        "processes/test_locks.py::test_a_script_that_was_stopped_for_too_long_changes_nothing",
    ),
    "a file of any size": ("simulation/test_files.py::test_files_are_whole_whatever_crashes",),
    "A watch tells your program each key that changes": (
        "simulation/test_watch_runs.py::test_at_rest_a_watch_has_told_what_the_store_holds",
    ),
    "the whole store inside your process, on one directory": (
        "shardkv/node/test_embedded.py::test_what_was_written_is_there_after_closing",
    ),
    "Any node answers over HTTP, too": (
        "shardkv/http/test_keys.py::"
        "test_any_node_serves_any_key_and_a_session_sees_its_writes_everywhere",
    ),
    "read before you repeat it, or use `once`": (
        "shardkv/test_errors.py::test_an_unknown_outcome_is_told_apart_from_everything_else",
        "shardkv/client/test_clerk.py::test_a_write_that_left_and_was_never_answered_is_unknown",
    ),
    "of all writes with this name to this key one is done in 24 hours": (
        "shardkv/statemachine/test_idempotency.py::test_of_two_requests_of_one_name_one_is_done_whoever_carries_it",
        "shardkv/node/test_grpc_reads.py::test_a_named_write_that_comes_again_is_done_once",
    ),
    "A read says how new its answer must be": (
        "processes/test_reads.py::test_each_consistency_shows_what_was_written",
        "processes/test_reads.py::test_a_stale_read_that_nobody_is_new_enough_for_is_3",
        "processes/test_reads.py::test_keys_go_out_and_come_back_exactly",
    ),
    "No import runs the other way": ("test_architecture.py::test_data_flows_one_way",),
    "(nodes find each other by them)": (
        "processes/test_cluster_formation.py::test_nodes_that_are_killed_anywhere_in_their_birth_form_one_cluster",
    ),
    "the steps that would move n2's replicas to n7": (
        "processes/test_moving_nodes.py::test_a_dead_node_with_a_lost_disk_is_replaced_under_load",
    ),
    "while clients write; `backup verify`, `restore": (
        "processes/test_backup.py::test_a_cluster_is_backed_up_under_load_and_restored",
    ),
    "A test follows the procedures of these pages to the letter": (
        "processes/test_readme.py::test_the_start",
        "processes/test_readme.py::test_run_it_for_long",
    ),
    "Nodes that are gone for longer than a grace period are made up for by the others": (
        "processes/test_healing.py::test_a_node_killed_for_good_is_made_up_for",
    ),
    "leaderships go where they cost least": (
        "shardkv/healing/test_planner.py::test_leaderships_come_to_rest_whatever_the_load",
        "processes/test_leader_placement.py::test_four_busy_groups_cost_the_messages_and_syncs_of_one",
    ),
    "a disk that is slow loses its leaderships": (
        "processes/test_healing.py::test_a_slow_disk_gives_up_its_leaderships",
    ),
    "one that is nearly full refuses writes before it harms anything": (
        "processes/test_healing.py::test_on_a_full_disk_writes_are_refused_until_there_is_room",
    ),
    "lie in one group: always with the same `{tag}`": (
        "shardkv/statemachine/test_batches.py::test_each_write_sees_those_before_it",
        "shardkv/test_routing.py::test_the_first_tag_that_is_not_empty_is_hashed",
    ),
    "every official test of both editions": (
        "labs/test_catalog.py::test_every_official_test_has_a_counterpart_here",
    ),
    "Programs with tokens notice nothing": (
        "processes/test_users.py::test_programs_with_tokens_notice_nothing_of_a_live_change",
    ),
    "With TLS clients must show a certificate of the CA": (
        "processes/test_tls.py::test_a_command_that_is_not_let_in_says_why",
    ),
    "The old group serves a shard until less than 64 KiB are left to copy": (
        "shardkv/statemachine/test_live_transfer.py::test_a_shard_is_served_while_it_is_copied",
    ),
    "`apply` wants the cluster's id typed": (
        "processes/test_recover.py::test_two_of_three_nodes_are_lost_and_the_third_goes_on",
        "processes/test_recover.py::test_a_group_that_is_lost_whole_is_given_up",
    ),
}


@pytest.mark.parametrize("words", PROMISES)
def test_a_promise_is_made_and_held(words: str) -> None:
    assert words in PAGES, "the pages say it otherwise by now: see that a test still holds it"
    for test in PROMISES[words]:
        file, _, name = test.partition("::")
        source = (ROOT / "tests" / file).read_text()
        assert re.search(rf"^def {name}\(", source, re.MULTILINE), f"no such test: {test}"


def test_the_numbers() -> None:
    assert "Keys are 1 to 4,096 bytes, values up to 1 MiB" in README
    assert (limits.KEY_BYTES_MIN, limits.KEY_BYTES_MAX) == (1, 4096)
    assert limits.VALUE_BYTES_MAX == 1024 * 1024
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    assert "Python 3.11 or newer" in README and project["requires-python"] == ">=3.11"
    tried = (ROOT / ".ci" / "pythons").read_text()
    assert "with 3.11, 3.12 and 3.13" in README and "for version in 3.11 3.12 3.13;" in tried
    assert "MIT license" in README and (ROOT / "LICENSE").read_text().startswith("MIT License")


def test_the_table_of_limits_has_those_of_the_code() -> None:
    number, day = f"{limits.INTEGER_MAX:,}", 24 * 3600
    most, pending = limits.VALUE_BYTES_MAX, shared_state.OPERATIONS_BYTES_MAX
    assert session_expiry.SESSION_IDLE_SECONDS_WHEN_FULL == 120, "two minutes"
    rows = {
        "a key": f"{limits.KEY_BYTES_MIN} to {limits.KEY_BYTES_MAX:,} bytes",
        "a value, also after an append": f"0 to {most:,} bytes ({most // limits.MIB} MiB)",
        "a `batch`": f"1 to {limits.BATCH_OPERATIONS_MAX} writes; "
        f"{limits.BATCH_BYTES_MAX // limits.KIB:,} KiB of keys and values",
        "a transaction": f"1 to {limits.TRANSACTION_OPERATIONS_MAX} checks and writes; "
        f"{limits.TRANSACTION_BYTES_MAX // limits.KIB} KiB of keys and values",
        "a snapshot of keys": f"{limits.TRANSACTION_OPERATIONS_MAX} keys; "
        f"{limits.SNAPSHOT_BYTES_MAX // limits.MIB} MiB of values, "
        f"{grpc_kv.SNAPSHOT_BYTES_MAX // limits.MIB} MiB by gRPC",
        "a number for `add`": f"-{number} to {number}",
        "a `ttl`": f"{limits.TTL_SECONDS_MIN} s to {limits.TTL_SECONDS_MAX / day:,.0f} days",
        "a name for a write": f"1 to {commands.NAME_BYTES_MAX} bytes; "
        f"{idempotency.NAMES_MAX:,} names a shard",
        "a page of a list": f"{limits.PAGE_ROWS_MAX:,} keys, or about "
        f"{limits.PAGE_BYTES_MAX // limits.MIB} MiB; a larger `limit` counts as that",
        "keys that one watch follows": f"{watch_state.KEYS_MAX:,}",
        "watches of other languages at a node": f"{http.STREAMS_MAX} by HTTP, "
        f"{grpc_kv.WATCHES_MAX} by gRPC",
        "operations in flight": f"{shared_state.OPERATIONS_MAX:,} of a client, or "
        f"{pending // limits.MIB} MiB; {limits.NODE_OPERATIONS_MAX:,} at a node",
        "clients that write to one shard within two minutes": f"{limits.SESSIONS_MAX:,}; those of "
        "HTTP and gRPC count as their node",
        "shards of a cluster": f"1 to {limits.SHARDS_MAX:,}; {limits.SHARDS_DEFAULT} where not "
        "given; fixed when it is made",
        "groups of a cluster": f"{GROUPS_MAX}",
    }
    page = (ROOT / "docs/data-model.md").read_text().partition("\n## Limits\n")[2]

    assert dict(re.findall(r"(?m)^\| ([^|]+?) +\| ([^|]+?) +\|$", page)) == rows


def test_the_readme_has_the_figures_that_were_measured() -> None:
    text = report.README.read_text()

    assert text == report.readme(text, report.published()), "run `python -m bench.report`"


def test_one_version_stands_everywhere() -> None:
    """By it `shardkv status` tells upgraded nodes from others."""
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


def test_make_installs_into_the_venv_alone() -> None:
    """Every `pip` and `npm` of the Makefile is the venv's, or told to stay in the directory."""
    installs = [
        line.strip()
        for line in (ROOT / "Makefile").read_text().splitlines()
        if re.search(r"\b(pip|npm) (install|ci)\b", line) and "##" not in line
    ]

    assert len(installs) >= 4, "they are found"
    assert "\nFAST := $(VENV)/fast\n" in (ROOT / "Makefile").read_text()
    for line in installs:
        command = re.sub(r"^[A-Z_]+=\S+ ", "", line)
        inside = command.startswith(
            ("$(BIN)/python -m pip", "$(FAST)/bin/python -m pip", "$(VENV)/")
        )
        assert inside or "--prefix $(VENV)/" in line or line.startswith("cd web &&"), line


def headings(page: Path) -> set[str]:
    """The anchors of a page's headings, as they are made on the way to a browser."""
    text = re.sub(r"(?ms)^```.*?^```$", "", page.read_text())
    return {
        re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-")
        for heading in re.findall(r"(?m)^#+ (.+)$", text)
    }


@pytest.mark.parametrize(
    "page", [ROOT / "README.md", ROOT / "CONTRIBUTING.md", *sorted((ROOT / "docs").rglob("*.md"))],
    ids=lambda page: page.relative_to(ROOT).as_posix(),
)  # fmt: skip
def test_every_link_leads_somewhere(page: Path) -> None:
    text = re.sub(r"(?ms)^```.*?^```$|`[^`\n]*`", "", page.read_text())
    for link in re.findall(r"\]\(([^)\s]+)\)", text):
        if "://" in link:
            continue
        file, _, anchor = link.partition("#")
        target = page.parent / file if file else page
        assert target.exists(), f"{page.name}: {link}"
        assert not anchor or anchor in headings(target), f"{page.name}: {link}"

"""Tests that a run's HTML report is self-contained and that recording does not alter the run."""

import asyncio
import json
import re
from typing import Any

import pytest

from labrpc.sim.loop import run
from labs.harness.edition import Edition
from labs.harness.foreign import maker_of
from labs.harness.raft_cluster import MakeRaft, RaftCluster
from labs.raft import Raft
from simulator.page.page import render_page
from simulator.page.record import RECORDER, Finding, Recorder, Role

ABOUT = {"title": "</script><b>1 & 2", "seed": "1", "again": "python"}


def makers() -> dict[str, MakeRaft]:
    compact = maker_of("docs/examples/compact_raft.py:CompactRaft")
    return {"ours": Raft.make, "somebody else's": compact}


def run_raft(make: MakeRaft, recorder: Recorder | None, **given: Any) -> str:
    """Run with crashes, partitions and message loss. Return everything that the seed determines."""
    reported: list[object] = []

    async def main() -> None:
        cluster = RaftCluster(
            5, seed="7", edition=Edition.E2024, reliable=False, snapshots=True, make=make
        )
        loop = asyncio.get_running_loop()
        async with cluster:
            for number in range(40):
                reported.append(await cluster.one(number, 3, retry=True))
                victim = cluster.rng.randrange(5)
                if number % 8 == 3:
                    cluster.crash(victim)
                    await cluster.one(-number, 3, retry=True)
                    await cluster.restart(victim)
                elif number % 8 == 6:
                    cluster.disconnect(victim)
                    await cluster.one(-number, 3, retry=True)
                    cluster.connect(victim)
                reported.append((loop.time(), cluster.rpc_total, cluster.bytes_total))
            reported.append(cluster.logs)

    token = RECORDER.set(recorder)
    try:
        run(main())
    finally:
        RECORDER.reset(token)
    return repr(reported)


@pytest.mark.long
@pytest.mark.parametrize("whose", ["ours", "somebody else's"])
def test_recording_does_not_change_the_run(whose: str) -> None:
    recorder = Recorder()

    plain = run_raft(makers()[whose], None)
    drawn = run_raft(makers()[whose], recorder)

    assert drawn == plain
    (group,) = recorder.document(ABOUT, [])["groups"]
    leaders = {server for _, server, role, _ in group["roles"] if role == Role.LEADER}
    assert leaders, "the run must elect a leader"
    assert group["logs"] and group["applied"] and group["messages"]


@pytest.mark.parametrize("whose", ["ours", "somebody else's"])
def test_recorded_logs_match_the_applied_entries(whose: str) -> None:
    """The recorder must find the log of a student's Raft from its behavior alone."""
    recorder = Recorder()
    logs: list[dict[int, object]] = []

    async def main() -> None:
        cluster = RaftCluster(
            3, seed="1", edition=Edition.E2025, reliable=True, snapshots=False,
            make=makers()[whose],
        )  # fmt: skip
        async with cluster:
            for number in range(100, 120):
                await cluster.one(number, 3, retry=False)
            logs.extend(cluster.logs)

    token = RECORDER.set(recorder)
    try:
        run(main())
    finally:
        RECORDER.reset(token)

    (group,) = recorder.groups.values()
    for number, log in enumerate(logs):
        base, held = group.log_of(f"server {number}")
        assert base == 0
        assert [slot.text for slot in held] == [str(log[index]) for index in sorted(log)]
        assert all(slot.term > 0 for slot in held)


def test_page_is_self_contained_and_escapes_its_data() -> None:
    recorder = Recorder()
    recorder.group("g").record_role(0.5, "</script>", Role.LEADER, 1)
    text = render_page(recorder.document(ABOUT, [Finding(text="<!-- <script>", at=0.5)]))

    assert not re.search(r'(src|href)="(?!data:)', text)
    assert "default-src 'none'" in text
    found = re.findall(r'<script type="application/json" id="record">(.*?)</script>', text, re.S)
    assert json.loads(found[0])["findings"][0]["text"] == "<!-- <script>"
    assert text.count("</script>") == 2
    assert "<title>&lt;/script&gt;&lt;b&gt;1 &amp; 2</title>" in text

"""Models, indexes and queries under `shardkv_sim`, and how its reports show them."""

import subprocess
import sys
from contextlib import suppress
from dataclasses import dataclass

import pytest

import shardkv
from tests.support.processes import environment

pytestmark = pytest.mark.long

TRANSIENT = (shardkv.Unavailable, shardkv.OutcomeUnknown)
RACY = """\
import shardkv

def test_teams(shardkv_sim):
    users = shardkv_sim.kv.view("user/")
    users.create_index("email", unique=True)
    users.create_index("team")
    users["eve"] = {"email": "eve@x", "team": "web"}

    def blocking(kv):
        users = kv.view("user/")
        def join(t):
            users.within(t).where(team="web").first()
            with shardkv.unchecked_reads():
                is_free = not users.where(team="core")
            if is_free:
                users.within(t)["ada"] = {"email": "ada@x", "team": "core"}
        kv.transact(join, timeout=200)

    async def concurrent(kv):
        users = kv.view("user/")
        if not [key async for key, _ in users.where(team="core")]:
            await users.put("bob", {"email": "bob@x", "team": "core"}, timeout=200)

    try:
        shardkv_sim.run(blocking, concurrent)
    except shardkv.Unavailable:
        return  # A fault outlasted a query. Another seed finds the race.
    assert len([*users.where(team="core").keys()]) == 1
"""


@dataclass
class User:
    email: str
    team: str


@pytest.mark.shardkv_sim(seeds=4, cluster=True)
def test_both_clients_keep_unique_values_and_checked_queries(shardkv_sim):
    def blocking(kv):
        users = kv.view("user/", User)

        def join(t):
            if len([*users.within(t).where(team="core")]) < 1:
                users.within(t)["ada"] = User("ada@x", "core")

        with suppress(*TRANSIENT):
            users.create_index("email", unique=True)
            users.create_index("team")
            kv.transact(join)
            with suppress(shardkv.UniqueViolation):
                users["cy"] = User("same@x", "web")

    async def concurrent(kv):
        users = kv.view("user/", User)

        async def join(t):
            if await users.within(t).where(team="core").first() is None:
                users.within(t).put("bob", User("bob@x", "core"))

        with suppress(*TRANSIENT):
            await users.create_index("team")
            await users.create_index("email", unique=True)
            await kv.transact(join)
            with suppress(shardkv.UniqueViolation):
                await users.put("di", User("same@x", "web"))

    shardkv_sim.run(blocking, concurrent, restart=True)
    blocking(shardkv_sim.kv)

    users = shardkv_sim.kv.view("user/", User)
    assert len([*users.where(team="core")]) == 1
    assert [*users.where(team="web").values()] == [User("same@x", "web")]


def test_a_failure_shows_queries_and_their_records_but_no_rows_of_indexes(tmp_path):
    (tmp_path / "test_teams.py").write_text(RACY)
    command = [sys.executable, "-m", "pytest", "-q", "-W", "error", "-p", "no:schemathesis"]
    output = subprocess.run(
        command, cwd=tmp_path, env=environment(), capture_output=True, text=True, check=False
    ).stdout

    assert "assert 2 == 1" in output
    assert "kv.view('user/').within(t).where(team='web').first() -> ('eve', {" in output
    assert "bool(kv.view('user/').where(team='core')) -> False" in output
    assert "aiter(kv.view('user/').where(team='core')) -> []" in output
    assert "kv.view('user/').where(team='core').keys() -> ['ada', 'bob']" in output
    assert "\\x" not in output

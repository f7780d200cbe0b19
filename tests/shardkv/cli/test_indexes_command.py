"""Tests for `shardkv indexes`, and for what `du`, `import` and `export` do with indexes."""

import asyncio
import io
import json

import pytest

import shardkv
from shardkv.client.indexes.unique import UniqueWriter
from shardkv.protocol.access import Identity
from shardkv.protocol.index_advice import create_call, drop_command
from shardkv.protocol.indexes import CATALOG, INDEX_ROWS
from shardkv.records.indexes import builds
from shardkv.records.indexes.reports import measure_indexes
from tests.support.limited_users import with_users
from tests.support.simulated_cli import simulated_cli
from tests.support.users import user

USERS = {f"u{n}": {"email": f"{n}@example.org", "team": n % 3} for n in range(30)}


class Crash(Exception):
    """Stops a build or a drop from its progress callback."""


def crash(_: int) -> None:
    raise Crash


@pytest.fixture
def cli(capsys):
    with simulated_cli(capsys) as cli:
        cli.users = cli.kv.view("user/")
        cli.wait(cli.users.put_many(USERS))
        cli.wait(cli.users.put("large", {"email": "large", "text": "." * 3000}))
        cli.wait(cli.users.create_index("email", unique=True))
        cli.wait(cli.users.create_index("team", "email"))
        yield cli


async def index_rows(kv) -> list:
    return [row async for row in kv._internals.list_stored(INDEX_ROWS, values=True)]


def states(cli) -> list[tuple]:
    return [(each["fields"], each["state"]) for each in cli.json("indexes")["indexes"]]


@pytest.mark.long
def test_the_listing_has_every_index_with_its_entries_and_size(cli):
    cli.wait(cli.kv.view("{t}/").create_index("x"))

    found = cli.json("indexes")["indexes"]

    names = ("prefix", "fields", "unique", "state", "entries", "shards", "shards_left")
    assert [tuple(map(each.get, names)) for each in found] == [
        ("user/", ["email"], True, "ready", 31, 6, 0),
        ("user/", ["team", "email"], False, "ready", 31, 6, 0),
        ("{t}/", ["x"], False, "ready", 0, 1, 0),
    ]
    rows = [row for row in cli.wait(index_rows(cli.kv)) if not row.key.startswith(CATALOG)]
    size = sum(len(row.key) + len(row.value) for row in rows)
    assert sum(each["size"] for each in found) == size == cli.json("du")["index_size"]
    assert cli.json("indexes use")["indexes"] == found[:2]
    assert cli.run("indexes user/x").out == "no indexes\n"
    assert cli.run("indexes user/").out.splitlines()[2].split()[:5] == (
        ["user/", "team,", "email", "no", "31"]
    )
    usage = cli.json("du user/")
    assert (usage["keys"], usage["index_size"]) == (31, size)
    assert "Indexes take another" in cli.run("du").out
    assert "index_size" not in cli.json("du first")


@pytest.mark.long
def test_an_unfinished_build_shows_its_progress_and_how_to_continue(cli, monkeypatch):
    monkeypatch.setattr(builds, "FIRST_STEP_KEYS", 2)
    with pytest.raises(Crash):
        cli.wait(cli.users.create_index("team", progress=crash))

    building = cli.json("indexes")["indexes"][2]
    output = cli.run("indexes")

    assert building["state"] == "building" and 0 < building["entries"] < 31
    assert f"building, {building['shards_left']} of 6 shards left" in output.out
    cli.wait(eval(output.err.partition("continue with ")[2], {"kv": cli.kv}))
    assert states(cli)[2] == (["team"], "ready")


@pytest.mark.long
def test_lists_and_ignored_case_are_listed_advised_and_dropped(cli):
    with pytest.raises(Crash):
        cli.wait(cli.users.create_index("email", "tags[]", ignore_case="email", progress=crash))

    output = cli.run("indexes")
    cli.wait(eval(output.err.partition("continue with ")[2], {"kv": cli.kv}))

    assert "email (ignores case), tags[]" in output.out
    listed = cli.json("indexes")["indexes"][2]
    assert (listed["state"], listed["ignore_case"]) == ("ready", ["email"])
    assert cli.json("indexes user/ --drop email --drop tags[] --yes") == {"dropped": True}


@pytest.mark.long
def test_a_drop_needs_confirmation_and_leaves_the_records(cli, monkeypatch):
    for answer, status in (("", 2), ("n\n", 1), ("y\n", 0)):
        assert len(states(cli)) == 2
        monkeypatch.setattr("sys.stdin", io.StringIO(answer))
        output = cli.run("indexes user/ --drop email --unique", status)
        assert "duplicates will be accepted" in output.err
    assert cli.json("indexes user/ --drop team --drop email --yes") == {"dropped": True}

    assert cli.wait(index_rows(cli.kv)) == []
    assert cli.wait(cli.kv.count("user/")) == 31


def test_a_mistaken_drop_changes_nothing(cli, monkeypatch):
    for line, status, message in (
        ("user/ --drop email -y", 1, "add --unique"),
        ("user/ --drop email --drop team -y", 1, "does not exist"),
        ("user --drop email --unique -y", 1, "does not exist"),
        ("--drop email", 2, "requires a PREFIX"),
        ("--clean-up", 2, "requires a PREFIX"),
        ("user/ --unique", 2, "requires --drop"),
        ("user/ --drop a..b", 2, "a field must be"),
        (f"{'p' * 257} --clean-up", 2, "1 to 256 bytes"),
    ):
        assert message in cli.run(f"indexes {line}", status).err, line
    monkeypatch.setenv("SHARDKV_LOCK", "7:{job}/lock/0")
    assert "shardkv lock" in cli.run("indexes user/ --drop email --unique -y", 2).err

    assert len(states(cli)) == 2


@pytest.mark.long
@pytest.mark.parametrize("options", ["--clean-up", "--drop email --unique"])
def test_an_interrupted_drop_is_listed_and_can_be_finished(cli, monkeypatch, options):
    cli.wait(cli.users.drop_index("team", "email"))
    monkeypatch.setattr(builds, "FIRST_STEP_KEYS", 2)
    with pytest.raises(Crash):
        cli.wait(cli.users.drop_index("email", unique=True, progress=crash))
    assert states(cli) == [(None, "dropping")]
    assert "--clean-up" in cli.run("indexes").err

    assert cli.json(f"indexes user/ {options}")["cleaned_up"] == 1

    assert cli.wait(index_rows(cli.kv)) == []


@pytest.mark.long
@pytest.mark.parametrize("prefix", [b"it's \\ a/", b"-dash/", b"\xff\n/", "é/".encode()])
def test_the_advised_commands_work_for_any_prefix(cli, prefix):
    index = prefix, ("-a b", "c'"), True
    cli.wait(eval(create_call(*index), {"kv": cli.kv}))
    assert len(states(cli)) == 3

    cli.run(drop_command(*index).replace("shardkv indexes", "indexes --yes"))

    assert len(states(cli)) == 2


@pytest.mark.long
def test_a_user_sees_only_the_indexes_of_prefixes_that_it_may_read():
    reader = user("reader", reads=[b"app/", b"user/1"])

    async def scenario(world) -> None:
        world.change(reader)
        for prefix in ("app/a/", "app/", "ap/", "user/"):
            await world.ops.view(prefix).create_index("x")
        client = world.clerk(reader)._internals

        found = await measure_indexes(client, reader.reads, lambda _: None)

        assert [each.prefix for each in found] == [b"app/", b"app/a/"]
        for start in (b"", b"a", b"app", b"user/"):
            with pytest.raises(shardkv.PermissionDenied):
                await measure_indexes(client, [start], lambda _: None)
        with pytest.raises(shardkv.PermissionDenied):
            await builds.PrefixIndexes(client, b"app/").drop(["x"], False)

    with_users(scenario)


def test_without_a_prefix_a_restricted_user_gets_its_own_indexes(cli, monkeypatch):
    cli.wait(cli.kv.view("app/").create_index("x"))

    async def measure_as_reader(client, starts, progress):
        if not all(start.startswith(b"app/") for start in starts):
            raise shardkv.PermissionDenied("reader may read only app/")
        return await measure_indexes(client, starts, progress)

    async def identity(_):
        return Identity("reader", 0, (b"app/",), ())

    monkeypatch.setattr("shardkv.cli.indexes.measure_indexes", measure_as_reader)
    monkeypatch.setattr("shardkv.cli.login.current_identity", identity)

    assert states(cli) == [(["x"], "ready")]
    cli.run("indexes user/", 1)


@pytest.mark.long
@pytest.mark.parametrize("source", ["export/keys.jsonl", "files --prefix user/"])
def test_an_import_undoes_a_swap_of_unique_values(cli, tmp_path, source):
    cli.run(f"export user/ {tmp_path}/export")
    (tmp_path / "files").mkdir()
    for name in ("u1", "u2"):
        (tmp_path / "files" / name).write_text(json.dumps(USERS[name]))
    swapped = {"user/u1": USERS["u2"], "user/u2": USERS["u1"]}
    cli.wait(cli.kv.txn([], [shardkv.Put(key, json.dumps(swapped[key])) for key in swapped]))

    cli.run(f"import {tmp_path}/{source}")

    assert cli.wait(cli.users.get_many(USERS)) == USERS


@pytest.mark.long
def test_a_duplicate_stops_an_import_that_can_be_repeated(cli, tmp_path):
    rows = {f"user/new{n}": {"email": f"new{n}"} for n in range(20)}
    rows["user/new7"] = USERS["u3"]
    lines = [json.dumps({"key": key, "value": json.dumps(row)}) for key, row in rows.items()]
    (tmp_path / "users.jsonl").write_text("\n".join(lines))

    for options in ("", "--if-absent"):
        error = cli.run(f"import {tmp_path}/users.jsonl {options}", 1).err
        assert "'user/new7' would have the same email as 'user/u3'" in error
        assert "change or remove one" in error
    cli.run("delete user/u3")
    for _ in range(2):
        cli.run(f"import {tmp_path}/users.jsonl")

    assert cli.wait(cli.users.where(email="3@example.org").first())[0] == "new7"
    assert [each["entries"] for each in cli.json("indexes")["indexes"]] == [50, 50]


def test_a_misfit_stops_an_import_without_the_advice_to_repeat_it(cli, tmp_path):
    row = {"key": "user/new", "value": '{"email": []}'}
    (tmp_path / "users.jsonl").write_text(json.dumps(row))

    error = cli.run(f"import {tmp_path}/users.jsonl", 1).err

    assert "cannot index 'user/new', because its 'email'" in error and "again" not in error


@pytest.mark.long
@pytest.mark.parametrize("source", ["", "--from {}/backup"])
def test_no_entry_is_exported_and_an_import_verifies_them_in_batches(
    cli, tmp_path, monkeypatch, source
):
    cli.run(f"backup {tmp_path}/backup")
    assert "43 keys" in cli.run(f"backup verify {tmp_path}/backup").out
    cli.run(f"export '' {tmp_path}/all {source.format(tmp_path)}")
    assert len((tmp_path / "all/keys.jsonl").read_text().splitlines()) == 43 + 2
    cli.run("delete --prefix user/")
    cli.wait(asyncio.sleep(10))  # Bulk writes wait until the controller has the feature level.
    cli.wait(cli.kv._internals.engine.network.view(True, False))
    verified, commit = [], UniqueWriter._commit

    def counted(self, writes, found):
        verified.append(len(writes))
        return commit(self, writes, found)

    monkeypatch.setattr(UniqueWriter, "_commit", counted)

    cli.run(f"import {tmp_path}/all/keys.jsonl")

    assert 0 < len(verified) <= 2, "one transaction for each group"
    assert cli.wait(cli.users.where(email="3@example.org").first())[0] == "u3"
    with pytest.raises(shardkv.UniqueViolation):
        cli.wait(cli.users.put("other", USERS["u3"]))
    cli.run(f"import {tmp_path}/all/keys.jsonl --prefix copy/")
    assert len(states(cli)) == 4

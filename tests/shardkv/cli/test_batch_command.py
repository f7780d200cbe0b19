"""Tests that `batch`, `txn`, `add` and `merge` write what their command lines say, or nothing."""

import itertools
import json

import pytest

from shardkv.common.limits import MIB
from tests.support.simulated_cli import simulated_cli


@pytest.fixture
def cli(capsys):
    with simulated_cli(capsys) as cli:
        cli.wait(cli.kv.delete_prefix("", all_keys=True))
        yield cli


WRITES = {
    "--put KEY 7": lambda value: b"7",
    "--append=KEY 1": lambda value: (value or b"") + b"1",
    "--add KEY 5": lambda value: b"%d" % (int(value or 0) + 5),
    "-delete KEY": lambda value: None,
}


@pytest.mark.long
@pytest.mark.parametrize("command", ["txn", "batch"])
def test_writes_are_applied_in_the_order_of_the_command_line(cli, command):
    kinds = [kind for kind in WRITES if command == "txn" or "--add" not in kind]
    for number, writes in enumerate(itertools.product(kinds, repeat=3)):
        line, expected = " --timeout 9 ".join(writes).replace("KEY", f"k{number}"), None
        for write in writes:
            expected = WRITES[write](expected)

        cli.run(f"{command} {line.replace('--put', '') if command == 'batch' else line}")

        assert cli.wait(cli.kv.get(f"k{number}")) == expected, line


def test_words_that_look_like_options_do_not_change_the_order(cli):
    cli.run("txn --delete total --put --add --delete --json --add total 5")
    cli.run("batch a --delete b 1 --delete=-- -- --delete 2 -- 3")

    rows = cli.wait(cli.kv.snapshot(prefix=""))
    expected = {b"total": b"5", b"--add": b"--delete", b"a": b"1", b"--delete": b"2", b"--": b"3"}
    assert {key: row.value for key, row in rows.items()} == expected


def pairs(count, prefix="{u}", size=1):
    return " ".join(f"{prefix}{at} {'v' * size}" for at in range(count))


BATCHES = {
    "two shards": "{u}0 v k v",
    "many shards": pairs(129, "k"),
    "one shard": pairs(129),
    "many bytes": f"{pairs(9, 'k')} {pairs(3, size=MIB // 3)}",
}


@pytest.mark.long_except("many shards")
@pytest.mark.parametrize("name", BATCHES)
def test_batch_is_applied_completely_or_not_at_all(cli, name):
    words = BATCHES[name].split()

    refused = cli.run_words(["batch", *words, "--if-version", words[-2], "7"], status=1)
    assert f"'{words[-2]}': the key is absent" in refused.err
    assert cli.wait(cli.kv.count("")) == 0

    applied = cli.run_words(["batch", *words, "--if-version", words[-2], "0", "--json"])
    assert [write["key"] for write in json.loads(applied.out)["operations"]] == words[::2]
    assert cli.wait(cli.kv.count("")) == len(words) // 2


def test_condition_applies_to_the_first_write_of_its_key(cli):
    cli.run("batch --delete k k 1 --append k 2 --if-version k 0")

    assert cli.wait(cli.kv.get("k")) == b"12"


@pytest.mark.parametrize(
    "line", ["add k", "append k 1", "txn --add k 1", "txn --append k 1", "batch --append k 1"]
)
def test_adding_or_appending_keeps_the_ttl_that_a_put_removes(cli, line):
    cli.run("put k 1 --ttl 600")

    cli.run(line)
    assert cli.json("expire k")["ttl"] == pytest.approx(600, abs=10)

    cli.run("put k 1")
    assert cli.json("expire k")["ttl"] is None


@pytest.mark.parametrize("value", ["merged", "--as-it-is"])
def test_merge_deletes_only_siblings_that_were_seen(cli, value):
    cli.wait(cli.kv.put_many({"k": "own", f"{{k}}/copy/{1:016x}": "seen"}))
    seen = cli.json("get k --all")["seen"]
    cli.wait(cli.kv.put(f"{{k}}/copy/{2:016x}", "late"))

    assert "get KEY --all" in cli.run(f"merge k {value}", status=1).err
    cli.run(f"merge k {value} --seen {seen}", status=1)

    found = cli.json("get k --all")
    assert (found["own"]["value"], len(found["copies"])) == ("own", 2)
    assert cli.json(f"merge k {value} --seen {found['seen']}")["merged"] == 2
    assert cli.json(f"merge k {value}")["merged"] == 0

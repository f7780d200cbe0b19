"""Tests indexes in a shared store, whose clients read from shared memory, and the command on it."""

import json
import subprocess
from contextlib import closing
from pathlib import Path

import fsspec
import pytest

import shardkv
from tests.support.processes import PROGRAM, environment
from tests.support.shared_stores import without_leftovers

pytestmark = pytest.mark.long


def indexes(store: Path, *words: str) -> dict:
    line = [*PROGRAM, "indexes", *words, "--json", "--endpoints", str(store)]
    done = subprocess.run(line, capture_output=True, check=True, env=environment(), timeout=60)
    return json.loads(done.stdout)


def test_clients_of_a_shared_store_see_each_others_records_and_indexes(tmp_path: Path) -> None:
    store = tmp_path / "store"
    with without_leftovers(tmp_path):
        with shardkv.open(store, shards=4) as kv:
            kv.view("user/").create_index("email", unique=True)
        assert [each["entries"] for each in indexes(store)["indexes"]] == [0]
        with shardkv.open(store, shared=True) as one, shardkv.open(store, shared=True) as other:
            writer, reader = one.view("user/"), other.view("user/")
            for number in range(100):  # Repeated reads fill the shared memory.
                key, record = f"u{number % 7}", {"email": number}
                writer[key] = record
                assert reader[key] == record
                assert [*reader.where(email__gte=number)] == [(key, record)]
                assert reader.where(email=number - 7).first() is None
                assert len([*other.list()]) == other.count() == min(number + 1, 7)
                with pytest.raises(shardkv.UniqueViolation):
                    reader["duplicate"] = record
            assert other._wrapped._internals.cached_row(b"user/u1") is not None
            assert [each["entries"] for each in indexes(store)["indexes"]] == [7]

            assert indexes(store, "user/", "--drop", "email", "--unique", "--yes")["dropped"]

            with pytest.raises(shardkv.NoIndex):
                reader.where(email__gte=0).first()
            reader["duplicate"] = record


def test_fsspec_shows_no_row_of_an_index(tmp_path: Path) -> None:
    with shardkv.open(tmp_path / "store", shards=2) as kv:
        kv.view("user/").create_index("email", unique=True)
        kv.view("user/")["ada"] = {"email": "ada@example.org"}

    with closing(fsspec.filesystem("shardkv", path=str(tmp_path / "store"))) as files:
        files.pipe_file("user/photo", b"pixels")

        assert files.ls("", detail=False) == ["user"]
        assert files.find("") == ["user/photo"]

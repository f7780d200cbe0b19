"""Tests that cleanup code leaves alone what it does not own (`docs/design/deletions.md`)."""

import os
import signal
from collections.abc import Callable
from pathlib import Path
from random import Random

import pytest

from shardkv.access.tokens import Credential
from shardkv.cli import demo, users
from shardkv.cluster.backup import restore
from shardkv.cluster.backup.create import BackupFailed
from shardkv.datadir import node_directory
from shardkv.errors import InvalidArgument, LockLost
from shardkv.process.log_writer import FileSink
from shardkv.redis.data.pubsub_messages import MESSAGES
from shardkv.redis.data.pubsub_registrations import Topic
from shardkv.redis.subscriber_counts import LocalCounts, Registrar
from shardkv.testing import LocalCluster
from shardkv.util.output_files import _Replacement
from tests.support.one_node import in_virtual_time, one_node

NOTES = "the user's notes"


def notes_in(directory: Path) -> Path:
    directory.mkdir(exist_ok=True)
    (directory / "notes").write_text(NOTES)
    return directory / "notes"


@in_virtual_time
async def test_the_end_of_a_lease_spares_a_key_that_another_client_overwrote() -> None:
    async with one_node(1) as node:
        async with node.kv.lease() as lease:
            await lease.put("own", "leased")
            await lease.put("taken", "leased")
            await node.kv.put("taken", "permanent")

        assert await node.kv.get("own") is None
        assert await node.kv.get("taken") == b"permanent"


@in_virtual_time
async def test_releasing_a_lock_spares_a_claim_key_that_another_client_overwrote() -> None:
    async with one_node(1) as node:
        with pytest.raises(LockLost):
            async with node.kv.lock("job"):
                (claim,) = [row.key async for row in node.kv._internals.list_stored(b"{job}")]
                await node.kv.put(claim, "permanent")

        assert await node.kv.get(claim) == b"permanent"


@in_virtual_time
async def test_a_gateway_deletes_only_its_own_subscriber_registrations() -> None:
    async with one_node(1) as node:
        first, second = (Registrar(node.kv, LocalCounts(Random(seed))) for seed in (1, 2))
        for registrar in (first, second):
            registrar.add(Topic(b"news", False), 1)
            await registrar.wait_stored()

        counts = []
        for registrar in (first, second):
            await registrar.close()
            counts.append(len([row async for row in node.kv.list(MESSAGES)]))

        assert counts == [1, 0]


def test_a_restore_clears_its_temporary_directory_only_if_it_has_the_marker(tmp_path: Path) -> None:
    partial = tmp_path / "data.partial"
    notes = notes_in(partial)

    with pytest.raises(BackupFailed, match="not an unfinished restore"):
        os.close(restore.prepare_staging(partial))
    assert notes.read_text() == NOTES

    (partial / restore.RESTORE_LOCK).touch()
    os.close(restore.prepare_staging(partial))
    assert not notes.exists()


def test_creating_a_node_spares_the_directories_beside_it(tmp_path: Path) -> None:
    names = (".n1", ".n1.new", ".n1.partial", ".n1.tmp", "n1.new", "n1.partial", "n1.tmp")
    notes = [notes_in(tmp_path / name) for name in names]

    node_directory.create(tmp_path / "n1", cluster=bytes(16), settings={"node": "n1"})

    assert [file for file in notes if not file.exists()] == []


def test_log_rotation_replaces_only_the_configured_number_of_files(tmp_path: Path) -> None:
    (tmp_path / "node.log.3").write_text(NOTES)
    sink = FileSink(tmp_path / "node.log", bytes_max=1, files=2)
    for number in range(5):
        sink.write(b"%d" % number)
    sink.close()

    assert {file.name: file.read_text() for file in tmp_path.iterdir()} == {
        "node.log": "4",
        "node.log.1": "3",
        "node.log.2": "2",
        "node.log.3": NOTES,
    }


def test_a_failed_output_spares_the_temporary_file_of_another_one(tmp_path: Path) -> None:
    failed, other = [_Replacement(tmp_path / name, 0o600) for name in "ab"]
    other.write(b"complete")

    failed.discard()
    other.finish()
    other.discard()

    assert {file.name: file.read_bytes() for file in tmp_path.iterdir()} == {"b": b"complete"}


def test_a_failed_user_change_spares_a_token_file_that_it_did_not_create(tmp_path: Path) -> None:
    file, token = tmp_path / "token", Credential("web", bytes(32))

    with pytest.raises(FileExistsError), users._token_file(file, token) as write_token:
        file.write_text(NOTES)
        write_token()

    assert file.read_text() == NOTES


@pytest.mark.parametrize("is_kept", [True, False], ids=["keep", "temporary"])
def test_the_demo_deletes_only_a_directory_that_it_created(
    is_kept: bool, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    used: list[Path] = []

    async def succeed(directory: Path, base_port: int, say: Callable[[str], None]) -> int:
        """Stand in for the demo's cluster, which runs for minutes."""
        used.append(notes_in(directory))
        return 0

    monkeypatch.setattr(demo, "_run", succeed)
    monkeypatch.setattr(demo, "DISK_BYTES_MAX", -(2**60))  # The disk may be almost full.
    monkeypatch.setattr(signal, "signal", lambda *_: None)  # Keep pytest's handlers.

    assert demo.run(base_port=0, keep=tmp_path if is_kept else None, report=print) == 0
    assert [file.exists() for file in used] == [is_kept]


def test_a_test_cluster_rejects_a_directory_that_is_in_use_and_leaves_it(tmp_path: Path) -> None:
    notes = notes_in(tmp_path)

    with pytest.raises(InvalidArgument, match="is not empty"):
        LocalCluster(tmp_path)

    assert list(tmp_path.iterdir()) == [notes]

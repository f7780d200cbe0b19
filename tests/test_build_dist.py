"""Tests for the safeguards of `make dist`."""

import runpy
import subprocess
import tarfile
from pathlib import Path

import pytest

from tools import build_dist
from tools.build_dist import DistError, check_sdist_contents, export_commit, run


def test_the_client_distribution_has_no_server_code() -> None:
    root = Path(__file__).parents[1]
    files = runpy.run_path(str(root / "client/hatch_build.py"))["sources"](root)
    server = ("raft/core", "raft/disk", "shardkv/group", "shardkv/node", "shardkv/upgrade")

    assert Path("shardkv/sync.py") in files
    assert [file for file in files if file.as_posix().startswith(server)] == []


def test_only_committed_content_is_exported(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    repository = tmp_path / "repository"
    repository.mkdir()
    (repository / "module.py").write_text("committed")
    identity = ("-c", "user.name=test", "-c", "user.email=test@example.com")
    for command in ("init", "add module.py", "commit --no-gpg-sign --message first"):
        subprocess.run(["git", *identity, *command.split()], cwd=repository, check=True)
    (repository / "module.py").write_text("edited")
    (repository / "node.key").write_text("private")

    source = export_commit(repository, tmp_path)

    assert {file.name: file.read_text() for file in source.iterdir()} == {"module.py": "committed"}
    assert "without the uncommitted changes" in capsys.readouterr().out


def test_an_sdist_with_a_foreign_or_large_file_is_rejected(tmp_path: Path) -> None:
    source, sdist = tmp_path / "source", tmp_path / "shardkv-1.tar.gz"
    source.mkdir()
    (source / "small").touch()
    (source / "large").write_bytes(bytes(build_dist.FILE_BYTES_MAX + 1))
    with tarfile.open(sdist, "w:gz") as archive:
        archive.add(source / "large", "shardkv-1/large")
        for name in ("small", "PKG-INFO", "node.key"):
            archive.add(source / "small", f"shardkv-1/{name}")

    with pytest.raises(
        DistError, match=r"rejected: large is larger than 1 MiB; node\.key is not in the commit\."
    ):
        check_sdist_contents(sdist, source)


def test_the_callers_environment_cannot_select_other_code_or_another_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    names = {"PYTHONPATH", "SHARDKV_ENDPOINTS"}
    for name in names:
        monkeypatch.setenv(name, "1")

    lines = run("env", cwd=tmp_path).splitlines()

    assert names.isdisjoint(line.partition("=")[0] for line in lines)

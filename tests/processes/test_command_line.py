"""Tests for the CLI on a real cluster, as used from scripts and unusual terminals."""

import os
import shlex
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.processes import PROGRAM, Cluster, environment, running
from tests.support.terminal import Terminal

pytestmark = pytest.mark.long


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with running(tmp_path_factory.mktemp("line"), nodes=1, replicas=1, groups=2) as cluster:
        yield cluster


def typed(cluster: Cluster, line: str, **more: str) -> tuple[int, str, str]:
    """Run a shell line that contains `shardkv`, and return its status and output."""
    program = f'shardkv() {{ {shlex.join(PROGRAM)} "$@"; }}; '
    done = subprocess.run(
        ["bash", "-c", program + line],
        env=environment(SHARDKV_ENDPOINTS=",".join(cluster.endpoints), **more),
        capture_output=True, check=False, timeout=60,
    )  # fmt: skip
    return done.returncode, done.stdout.decode(errors="replace"), done.stderr.decode()


@pytest.mark.parametrize("encoding", ["ascii", "latin-1"])
def test_batch_and_list_succeed_in_any_output_encoding(cluster: Cluster, encoding: str) -> None:
    """A key that the output encoding cannot represent must not fail `batch` or cut `list` short.

    Exit status 1 would report a committed batch as definitely not applied.
    """
    status, out, err = typed(
        cluster, f"shardkv batch '{{ключ}}' {encoding} && shardkv list", PYTHONIOENCODING=encoding
    )

    assert (status, err) == (0, "")
    assert "put '{\\u043a\\u043b\\u044e\\u0447}'  version" in out
    assert "\n{\\u043a\\u043b\\u044e\\u0447}\n" in out
    assert typed(cluster, "shardkv get '{ключ}'")[1] == encoding


def test_list_piped_to_head_exits_141_silently(cluster: Cluster) -> None:
    """The output exceeds the pipe's capacity, and `head` exits before all of it is written."""
    for number in range(3):
        assert cluster.cli("put", f"long/{number}", "-", stdin=b"x" * 200_000).status == 0

    line = "shardkv list long/ --values | head -1 | wc -c; echo ${PIPESTATUS[@]}"

    assert typed(cluster, line) == (0, f"{len('long/0') + 200_002}\n141 0 0\n", "")


def test_escaped_keys_from_list_work_with_get_and_delete(cluster: Cluster) -> None:
    """`list` escapes bytes that are unsafe for a terminal, and `--escaped` accepts that form."""
    keys = [b"odd/a\xff", b"odd/b\n\\n", "odd/c\u202e\x85 '".encode()]
    for key in keys:
        assert cluster.cli("put", key, "v").status == 0

    status, out, _ = typed(
        cluster,
        'shardkv list odd/ | while read -r key; do shardkv get --escaped -- "$key"; done',
    )
    assert (status, out) == (0, "vvv")
    status, _, err = typed(cluster, 'shardkv get "$(shardkv list odd/a)"')
    assert status == 1 and "--escaped" in err

    every = "shardkv list odd/ | tr '\\n' '\\0' | xargs -0 "
    assert typed(cluster, every + f"{shlex.join(PROGRAM)} delete --escaped --")[0] == 0
    assert typed(cluster, "shardkv list odd/") == (0, "", "")


def test_several_keys_are_deleted_at_once(cluster: Cluster) -> None:
    assert typed(cluster, "shardkv put gone/1 a; shardkv put gone/2 b")[0] == 0

    assert typed(cluster, "shardkv delete gone/1 gone/2 gone/never") == (0, "", "")
    assert typed(cluster, "shardkv list gone/") == (0, "", "")


def test_get_does_not_print_binary_values_to_a_terminal(cluster: Cluster) -> None:
    """Arbitrary bytes can switch a terminal's character set, or do worse."""
    photo = b"\xff\xd8\xff\xe0\x00\x10JFIF\x1b(0"
    assert cluster.cli("put", "photo", "-", stdin=photo).status == 0
    assert cluster.cli("put", "letter", "-", stdin="süß\n".encode()).status == 0

    def shown(key: str) -> bytes:
        at = ["--endpoints", ",".join(cluster.endpoints)]
        with Terminal(["get", key, *at], columns=80, lines=24) as terminal:
            assert terminal.ends() == 0
            return terminal.output

    assert shown("letter") == "süß\r\n".encode()
    assert b"13 bytes of binary data not shown; use `shardkv get photo > FILE`" in shown("photo")
    assert b"JFIF" not in shown("photo")
    assert cluster.cli("get", "photo").out == photo


def test_oversized_value_error_shows_its_size(cluster: Cluster, tmp_path: Path) -> None:
    (tmp_path / "film").write_bytes(bytes(3_000_000))

    said = typed(cluster, f"shardkv put film - < {tmp_path}/film")[2]
    assert "value must be at most 1048576 bytes, not 3000000" in said


def test_a_bench_fits_a_terminal(cluster: Cluster) -> None:
    status, out, _ = typed(cluster, "shardkv bench --seconds 0.2 --clients 1 --clients 100")

    assert status == 0
    assert max(map(len, out.splitlines())) <= 79
    assert os.linesep + "   100 in flight" in out

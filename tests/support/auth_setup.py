"""Helpers that enable authentication and add users on a real cluster, through the CLI."""

from pathlib import Path

from tests.support.processes import Cluster, Ended


def protect(cluster: Cluster, *, keep_keys: bool = False, **env: str) -> Path:
    """Make the operator `ops`, and ask everybody who they are. Returns the file with its token.

    From then on `cluster.eyes()` and `as_ops` show that token. `cluster.cli` shows nothing, unless
    it gets `SHARDKV_TOKEN_FILE=...`.

    Args:
        env: What commands need besides, such as `SHARDKV_TLS_CA`.
    """
    cluster.token = add_user(cluster, "ops", "--operate", **env)
    as_ops(cluster, "access", "on", "--yes", *["--keep-keys"] * keep_keys, **env)
    return cluster.token


def add_user(cluster: Cluster, name: str, *rights: str, **env: str) -> Path:
    """Make a user, say with `"--write", "web/"`. Returns the file with its token."""
    file = cluster.directory / f"{name}.token"
    file.unlink(missing_ok=True)
    as_ops(cluster, "user", "add", name, *rights, "--token", str(file), **env)
    return file


def as_ops(cluster: Cluster, *words: str, stdin: bytes = b"", **env: str) -> Ended:
    """A command of the operator, which has to succeed."""
    if cluster.token is not None:
        env = {"SHARDKV_TOKEN_FILE": str(cluster.token), **env}
    ended = cluster.cli(*words, stdin=stdin, **env)
    assert ended.status == 0, (words, ended)
    return ended

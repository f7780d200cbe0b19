"""Helpers that enable authentication and add users on a real cluster, through the CLI."""

from pathlib import Path

from tests.support.processes import Cluster, ProgramResult


def protect(cluster: Cluster, *, keep_keys: bool = False, **env: str) -> Path:
    """Create the operator `ops`, enable authentication, and return the operator's token file.

    Afterwards, the status poller and `as_ops` use that token. `cluster.cli` is unauthenticated
    unless it gets `SHARDKV_TOKEN_FILE=...`. `env` has any other variables that commands need, such
    as `SHARDKV_TLS_CA`.
    """
    cluster.token = add_user(cluster, "ops", "--operate", *["--keep-keys"] * keep_keys, **env)
    return cluster.token


def add_user(cluster: Cluster, name: str, *rights: str, **env: str) -> Path:
    """Create a user with flags such as `"--write", "web/"`, and return its token file."""
    file = cluster.directory / f"{name}.token"
    file.unlink(missing_ok=True)
    as_ops(cluster, "user", "add", name, *rights, "--token", str(file), **env)
    return file


def as_ops(cluster: Cluster, *words: str, stdin: bytes = b"", **env: str) -> ProgramResult:
    """Run a command as the operator. It must succeed."""
    if cluster.token is not None:
        env = {"SHARDKV_TOKEN_FILE": str(cluster.token), **env}
    ended = cluster.cli(*words, stdin=stdin, **env)
    assert ended.status == 0, (words, ended)
    return ended

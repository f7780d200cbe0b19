"""Tests that `hinted_handoff_prefixes` is also accepted under its older name, `keep_writes`."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

from shardkv.cli.main import run
from shardkv.settings import sources
from shardkv.settings.backup_settings import settings_for_backup, validate_settings
from shardkv.settings.table import ConfigError

NEW, OLD = "hinted_handoff_prefixes", "keep_writes"
SOURCES = ("flag", "environment", "file")


def arguments(source: str, values: Mapping[str, str], directory: Path) -> dict[str, Any]:
    """Return the arguments of `sources.load` that supply the values through one source."""
    values = {"node": "n1", **values}
    if source == "flag":
        return {"flags": values}
    if source == "environment":
        return {"environment": {sources.variable(name): text for name, text in values.items()}}
    file = directory / "node.yaml"
    file.write_text(
        "".join(f"{name}: [{text}]\n" for name, text in values.items() if name != "node")
    )
    return {"file": file, "fallback": {"node": sources.RawValue("n1", "the test", "file")}}


@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.parametrize("values", [{NEW: "a/,b/"}, {OLD: "a/,b/"}, {NEW: "a/,b/", OLD: "b/,a/"}])
def test_every_source_accepts_both_names(
    tmp_path: Path, source: str, values: dict[str, str]
) -> None:
    settings = sources.load(**arguments(source, values, tmp_path))

    assert (settings.config.hinted_handoff_prefixes, settings.origins[NEW]) == (
        ("a/", "b/"),
        source,
    )
    assert settings.warnings == ()


@pytest.mark.parametrize("source", SOURCES)
@pytest.mark.parametrize("older", ["b/", ""])
def test_different_values_in_one_source_are_rejected(
    tmp_path: Path, source: str, older: str
) -> None:
    with pytest.raises(ConfigError, match=f"different values.*{OLD} is the older name of {NEW}"):
        sources.load(**arguments(source, {NEW: "a/", OLD: older}, tmp_path))


@pytest.mark.parametrize(("stored", "overriding"), [(OLD, NEW), (NEW, OLD)])
def test_precedence_does_not_depend_on_the_name(
    tmp_path: Path, stored: str, overriding: str
) -> None:
    settings = sources.load(
        **arguments("file", {stored: "a/"}, tmp_path),
        **arguments("environment", {overriding: "b/"}, tmp_path),
    )

    assert settings.config.hinted_handoff_prefixes == ("b/",)


def test_backups_store_the_older_name_and_restored_nodes_the_current_one() -> None:
    recorded = settings_for_backup(sources.load(flags={"node": "n1", NEW: "a/"}).config)

    assert recorded == {OLD: ("a/",)}
    assert (
        sources.render(validate_settings(recorded), "Restored.")
        == '# Restored.\nhinted_handoff_prefixes: ["a/"]\n'
    )


@pytest.mark.parametrize("command", ["up", "node", "auto"])
def test_help_shows_only_the_current_flag(command: str, capsys: pytest.CaptureFixture[str]) -> None:
    run([command, "--help"])

    text = capsys.readouterr().out
    assert "--hinted-handoff-prefixes" in text and "--keep-writes" not in text


def test_up_rejects_conflicting_flags_before_it_creates_anything(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    data = tmp_path / "data"

    status = run(["up", f"--data={data}", "--hinted-handoff-prefixes=a/", "--keep-writes=b/"])

    assert status == 2 and not data.exists()
    assert "give different values" in capsys.readouterr().err

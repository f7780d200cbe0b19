"""Tests that a misspelled variable stops a node, and that no legitimate variable does."""

import re

import pytest

from shardkv.settings import sources
from shardkv.settings.table import KEY_BY_NAME, ConfigError
from tests.support.processes import ROOT

COMMAND_VARIABLES = {
    name
    for file in (ROOT / "shardkv/cli").glob("*.py")
    for name in re.findall(r'envvar="(\w+)"', file.read_text())
}
VARIABLES = sorted({*map(sources.variable, KEY_BY_NAME), *COMMAND_VARIABLES})


def load(*names):
    return sources.load(flags={"node": "n1"}, environment=dict.fromkeys(names, "hunter2"))


@pytest.mark.parametrize(
    ("wrong", "right"),
    [
        ("ADMIN_PASSWORD", "ADMIN_PASSWORD_FILE"),
        ("ADMIN_PASWORD", "ADMIN_PASSWORD_FILE"),
        ("ADMIN_PASWORD_FILE", "ADMIN_PASSWORD_FILE"),
        ("ADMIN_PASSWORD_PATH", "ADMIN_PASSWORD_FILE"),
        ("admin_password_file", "ADMIN_PASSWORD_FILE"),
        ("NODE_SECRET", "NODE_SECRET_FILE"),
        ("TLS_CA_FILE", "TLS_CA"),
        ("RIGHTS_AGE_MAX", "RIGHTS_AGE_MAX_SECONDS"),
        ("REPLICA", "REPLICAS"),
        ("DATA_DIR", "DATA"),
        ("CONFIG_FILE", "CONFIG"),
    ],
)
def test_the_error_gives_the_right_spelling_but_not_the_value(wrong, right):
    with pytest.raises(ConfigError, match=rf"^SHARDKV_{wrong} .* mean SHARDKV_{right}\b") as caught:
        load(f"SHARDKV_{wrong}")

    assert "hunter2" not in str(caught.value)


@pytest.mark.long
def test_every_variable_is_refused_with_a_letter_missing_or_doubled():
    for name in VARIABLES:
        for at in range(len("SHARDKV_"), len(name)):
            for wrong in {name[:at] + name[at + 1 :], name[: at + 1] + name[at:]} - {*VARIABLES}:
                with pytest.raises(ConfigError, match=f"^{wrong} is not a setting"):
                    load(wrong)


@pytest.mark.parametrize("service", ["SHARDKV", "SHARDKV_NODES", "SHARDKV_HTTP", "SHARDKV_CLIENT"])
def test_the_variables_of_kubernetes_services_are_accepted(service):
    endings = ["SERVICE_HOST", "SERVICE_PORT", "SERVICE_PORT_CLIENT", "PORT", "PORT_7400_TCP"]
    endings += [f"PORT_7400_TCP_{part}" for part in ("PROTO", "PORT", "ADDR")]

    assert load(*(f"{service}_{ending}" for ending in endings)).warnings == ()


def test_the_variables_of_a_docker_link_are_accepted():
    assert load("SHARDKV_NAME", *(f"SHARDKV_ENV_{name}" for name in VARIABLES)).warnings == ()


def test_every_variable_that_the_project_mentions_is_accepted():
    patterns = ("shardkv/**/*.py", "docs/*.md", "deploy/**/*", "compose.yaml")
    files = [file for pattern in patterns for file in ROOT.glob(pattern) if file.is_file()]
    names = {
        name
        for file in files
        for name in re.findall(r"\bSHARDKV_\w*[A-Z]\b", file.read_text(errors="replace"))
    }

    assert {"SHARDKV_PASSWORD", "SHARDKV_TOKEN_FILE", "SHARDKV_KEY", *COMMAND_VARIABLES} <= names
    assert load(*names - {*map(sources.variable, KEY_BY_NAME)}).warnings == ()

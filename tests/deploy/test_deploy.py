"""Tests that the files in deploy/ match the program that they start.

`.ci/deploy` lints these files. These tests catch errors such as a misspelled setting, which
would be ignored.
"""

import json
import re
import tomllib
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import Any

import pytest
from click.testing import CliRunner
from ruamel.yaml import YAML

from shardkv.cli.backup import KEEP_DAYS_MAX
from shardkv.cli.main import COMMANDS
from shardkv.cli.nodes import auto
from shardkv.cli.redis import redis
from shardkv.client import credentials
from shardkv.cluster.backup.history.times import EVERY_SECONDS_MAX
from shardkv.http.login import LOGIN_SECONDS
from shardkv.process.auto import with_default_addresses
from shardkv.redis.flow_control import ALL_AHEAD_BYTES_MAX
from shardkv.redis.gateway import HELD_BYTES_MAX, UNSENT_BYTES_MAX
from shardkv.redis.transaction import ALL_QUEUED_BYTES_MAX
from shardkv.settings import sources, table

ROOT = Path(__file__).parents[2]
DEPLOY = ROOT / "deploy"
NAME = re.compile(r"\bSHARDKV_[A-Z_]+\b")
OF_THE_PROGRAM = {
    "SHARDKV_CONFIG", "SHARDKV_DATA", "SHARDKV_GROUPS", "SHARDKV_REPLICAS", "SHARDKV_ENDPOINTS"
}  # fmt: skip
"""Names that are no keys of a node's settings: of `shardkv auto`, and of commands in the pod."""
CREDENTIALS = {credentials.CLEAR, credentials.TOKEN, credentials.TOKEN_FILE}
KNOWN = {sources.variable(key) for key in table.KEY_BY_NAME} | OF_THE_PROGRAM | CREDENTIALS
FILES = sorted(
    path
    for path in DEPLOY.rglob("*")
    if path.is_file() and path.suffix in {".yaml", ".tpl", ".txt", ".service", ".conf", ""}
)


def yaml(path: Path) -> Any:
    return YAML(typ="safe").load(path.read_text())


def documents(path: Path) -> list[Any]:
    return [one for one in YAML(typ="safe").load_all(path.read_text()) if one]


@pytest.mark.parametrize("path", FILES, ids=lambda path: str(path.relative_to(DEPLOY)))
def test_every_setting_that_is_named_exists(path: Path) -> None:
    assert set(NAME.findall(path.read_text())) - {"SHARDKV_"} <= KNOWN


def test_non_setting_variables_appear_in_auto_help() -> None:
    help_text = CliRunner().invoke(auto, ["--help"]).output

    for name in OF_THE_PROGRAM - {"SHARDKV_ENDPOINTS"}:
        assert name in help_text


def test_the_image_runs_commands_that_exist() -> None:
    text = (DEPLOY / "Dockerfile").read_text()
    words = re.findall(r"^(?:CMD|ENTRYPOINT|HEALTHCHECK .*CMD) (\[.*\])$", text, re.MULTILINE)

    assert words == ['["shardkv", "probe", "ready"]', '["shardkv"]', '["auto"]']
    assert {"probe", "auto"} <= set(COMMANDS)
    assert "USER 65532:65532" in text and text.count("\nFROM ") + 1 >= 2


def test_the_image_has_the_pinned_packages_and_no_compiler() -> None:
    _, build, final = (DEPLOY / "Dockerfile").read_text().split("\nFROM ")
    copied = {name for line in re.findall(r"(?m)^COPY (.+) \S+$", build) for name in line.split()}
    in_context = set(re.findall(r"(?m)^!(.+)$", (ROOT / ".dockerignore").read_text()))

    assert "PIP_CONSTRAINT=/src/constraints.txt PIP_BUILD_CONSTRAINT=/src/constraints.txt" in build
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())
    packages = project["tool"]["hatch"]["build"]["targets"]["wheel"]["packages"]
    assert {"constraints.txt", *packages} <= copied == in_context
    assert re.findall(r"apt-get install (?:--\S+ )*(.*?) \\", final) == ["libleveldb1d"]


@pytest.mark.parametrize("nodes", [3, 6])
def test_compose_file_describes_a_cluster_that_can_bootstrap(nodes: int) -> None:
    file = yaml(DEPLOY / "compose" / f"compose.{nodes}.yaml")
    services, (network,) = file["services"], file["networks"]["shardkv"]["ipam"]["config"]

    assert len(services) == nodes
    hosts = {name: one["networks"]["shardkv"]["ipv4_address"] for name, one in services.items()}
    assert all(ip_address(host) in ip_network(network["subnet"]) for host in hosts.values())
    seeds = {service["environment"]["SHARDKV_SEEDS"] for service in services.values()}
    assert seeds == {",".join(f"{host}:7400" for host in hosts.values())}
    for name, service in services.items():
        settings, host = load(service["environment"]), hosts[name]
        assert (settings.node, settings.client) == (name, f"{host}:7400"), (
            "names resolve only inside the network, but outside clients receive this address"
        )
        assert settings.peer == f"{host}:7401" and settings.http == f"{host}:7402"
        assert service["hostname"] == name
        assert service["read_only"] and service["cap_drop"] == ["ALL"]
        data, shared = service["volumes"]
        assert data == f"{name}:/var/lib/shardkv"
        source, target, how = shared.split(":")
        assert (DEPLOY / "compose" / source).resolve() == ROOT / "config.yaml", "as people edit it"
        assert (target, how) == (service["environment"]["SHARDKV_CONFIG"], "ro")
        assert all(port.startswith("127.0.0.1:") for port in service.get("ports", ()))


@pytest.mark.parametrize("nodes", [3, 6])
def test_each_container_of_a_protected_cluster_gets_both_secrets(nodes: int) -> None:
    plain, more = (yaml(DEPLOY / "compose" / f"{n}.{nodes}.yaml") for n in ("compose", "protected"))

    for name, service in plain["services"].items():
        added = more["services"][name]
        settings = load(service["environment"] | added["environment"])
        mounted = [Path("/run/secrets", secret) for secret in added["secrets"]]
        assert [settings.admin_password_file, settings.node_secret_file] == mounted
        assert set(added["secrets"]) == set(more["secrets"])


def test_gateway_recipes_use_valid_flags_and_listen_only_locally() -> None:
    service = yaml(DEPLOY / "compose" / "redis.yaml")["services"]["redis"]
    pod = yaml(DEPLOY / "kubernetes" / "redis-sidecar.yaml")["spec"]["template"]["spec"]
    unit = (DEPLOY / "systemd" / "shardkv-redis.service").read_text()
    (started,) = re.findall(r"^ExecStart=\S+ (.*)$", unit, re.MULTILINE)

    for command, *flags in (service["command"], pod["initContainers"][0]["args"], started.split()):
        given = redis.make_context(command, flags).params
        assert (command, given["listen"]) == ("redis", "127.0.0.1:6379")
    node = yaml(DEPLOY / "compose" / "compose.3.yaml")["services"]["kv-0"]
    assert service["environment"]["SHARDKV_ENDPOINTS"] == node["environment"]["SHARDKV_SEEDS"]


def test_the_sidecar_has_memory_for_full_buffers() -> None:
    pod = yaml(DEPLOY / "kubernetes" / "redis-sidecar.yaml")["spec"]["template"]["spec"]
    limit = pod["initContainers"][0]["resources"]["limits"]["memory"]
    buffers = HELD_BYTES_MAX + UNSENT_BYTES_MAX + ALL_AHEAD_BYTES_MAX + ALL_QUEUED_BYTES_MAX

    # Python's objects, the caches and the scripts' processes need as much again.
    assert int(limit[:-2]) * {"Mi": 2**20, "Gi": 2**30}[limit[-2:]] >= 2 * buffers


def test_the_root_compose_file_and_the_recipes_are_one_project() -> None:
    root = yaml(ROOT / "compose.yaml")
    files = [*(ROOT / path for path in root["include"]), DEPLOY / "compose/compose.desktop.yaml"]

    assert {yaml(path)["name"] for path in files} == {root.get("name")}
    assert all(list(yaml(path)["volumes"]) == ["kv-0", "kv-1", "kv-2"] for path in files)


@pytest.mark.parametrize("name", ["redis.yaml", "compose.desktop.yaml"])
def test_a_shared_network_belongs_to_a_container_that_only_sleeps(name: str) -> None:
    """A restart replaces a container's network namespace, and cuts off all that share it."""
    services = yaml(DEPLOY / "compose" / name)["services"]

    (mode,) = {one["network_mode"] for one in services.values() if "network_mode" in one}

    owner = services.pop(mode.removeprefix("service:"))
    assert owner.get("entrypoint") == ["sleep", "infinity"]
    assert all("network_mode" in service for service in services.values())


def test_the_service_keeps_a_browser_at_one_pod_for_as_long_as_a_login_lasts() -> None:
    (service,) = (
        one["spec"]
        for one in documents(DEPLOY / "kubernetes" / "shardkv.yaml")
        if (one["kind"], one["metadata"]["name"]) == ("Service", "shardkv")
    )

    assert service["sessionAffinity"] == "ClientIP"
    assert service["sessionAffinityConfig"]["clientIP"]["timeoutSeconds"] >= LOGIN_SECONDS


def test_config_yaml_beside_the_compose_file_takes_effect(tmp_path: Path) -> None:
    edited = tmp_path / "config.yaml"
    edited.write_text((ROOT / "config.yaml").read_text() + "heal_grace_seconds: 77\n")
    service = yaml(DEPLOY / "compose" / "compose.3.yaml")["services"]["kv-0"]

    settings = load(service["environment"], edited)

    assert (settings.node, settings.heal_grace_seconds) == ("kv-0", 77)


def load(environment: dict[str, str], file: Path | None = None) -> table.NodeConfig:
    """As `shardkv auto` in the image has it."""
    image = {"SHARDKV_LISTEN_HOST": "0.0.0.0", "SHARDKV_LOG_TO": "stderr"}
    given = {**image, **environment}
    return sources.load(
        flags=with_default_addresses({}, given), environment=given, file=file
    ).config


def test_the_manifests_start_pods_that_find_each_other() -> None:
    found = {one["kind"]: one for one in documents(DEPLOY / "kubernetes" / "shardkv.yaml")}
    pods = found["StatefulSet"]["spec"]
    (container,) = pods["template"]["spec"]["containers"]
    headless = next(
        one["metadata"]["name"]
        for one in documents(DEPLOY / "kubernetes" / "shardkv.yaml")
        if one["kind"] == "Service" and one["spec"].get("clusterIP") == "None"
    )
    environments = [environment_of(container, f"shardkv-{n}") for n in range(pods["replicas"])]

    settings = [load(environment) for environment in environments]

    assert [one.client for one in settings] == list(settings[0].seeds)
    assert {one.seeds for one in settings} == {settings[0].seeds}
    assert settings[0].client == f"shardkv-0.{headless}.shardkv.svc:7400"
    assert pods["serviceName"] == headless
    assert all(one.tls and one.tls_client_auth and not one.insecure_listen for one in settings)
    for name, path in (("startup", "/livez"), ("liveness", "/livez"), ("readiness", "/readyz")):
        probe = container[f"{name}Probe"]["httpGet"]
        assert (probe["path"], probe["port"], probe["scheme"]) == (path, "http", "HTTPS")
    assert container["securityContext"]["readOnlyRootFilesystem"] is True
    assert found["PodDisruptionBudget"]["spec"]["maxUnavailable"] == 1


def environment_of(container: dict[str, Any], pod: str) -> dict[str, str]:
    """As the kubelet resolves it."""
    found: dict[str, str] = {}
    for entry in container["env"]:
        value = entry.get("value", pod)
        found[entry["name"]] = re.sub(r"\$\((\w+)\)", lambda match: found[match[1]], value)
    return found


def test_example_config_lists_every_setting_with_its_default(tmp_path: Path) -> None:
    text = (ROOT / "config.example.yaml").read_text()
    assert text == sources.example()

    for key in table.TABLE:
        assert re.search(rf"^#?{table.names_of(key)[0]}: ", text, re.MULTILINE), key
    everything = tmp_path / "node.yaml"
    everything.write_text(re.sub(r"^#(\w+: )", r"\1", text, flags=re.MULTILINE))
    assert sources.load(file=everything).config == table.NodeConfig(node="n1")


def test_the_backup_units_have_the_same_sandbox_and_separate_directories() -> None:
    daily, follow = (
        set(re.findall(r"(?m)^(\w+)=(.*)$", (DEPLOY / "systemd" / name).read_text()))
        for name in ("shardkv-backup.service", "shardkv-backup-follow.service")
    )

    assert {key for key, _ in daily - follow} == {
        "Description", "Type", "ExecStart", "Environment", "StateDirectory", "TimeoutStartSec",
        "Restart", "RestartSec",
    }  # fmt: skip
    assert {("Restart", "always"), ("StartLimitIntervalSec", "0")} <= follow


def test_the_chart_accepts_the_same_follow_limits_as_the_command() -> None:
    schema = json.loads((DEPLOY / "helm" / "shardkv" / "values.schema.json").read_text())
    follow = schema["properties"]["backup"]["properties"]["follow"]["properties"]

    assert follow["keepDays"]["maximum"] == KEEP_DAYS_MAX
    assert follow["everySeconds"]["maximum"] == EVERY_SECONDS_MAX

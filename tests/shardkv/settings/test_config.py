"""Tests for the settings table, its four sources, and errors that name value, rule and source."""

import json
from pathlib import Path

import pytest

from shardkv.cluster.healing.cluster_view import HealPolicy
from shardkv.process.node import heal_policy
from shardkv.settings import sources, table
from shardkv.settings import values as settings_values
from shardkv.settings.sources import load
from shardkv.settings.table import ConfigError
from shardkv.settings.yaml_file import FILE_BYTES_MAX
from shardkv.util.pem import REDACTED, Pem

ROOT = Path(__file__).parents[3]


def written(tmp_path: Path, text: str) -> Path:
    file = tmp_path / "node.yaml"
    file.write_text(text)
    return file


def refused(tmp_path: Path, text: str) -> str:
    with pytest.raises(ConfigError) as caught:
        load(file=written(tmp_path, text))
    message = str(caught.value)
    assert "\n" not in message
    return message


def test_precedence_is_flag_then_environment_then_file_then_default(
    tmp_path: Path,
) -> None:
    file = written(tmp_path, "node: n1\nheartbeat_ms: 50\nlog_level: error\nlog_files: 7\n")
    settings = load(
        flags={"log_level": "debug"},
        environment={"SHARDKV_LOG_LEVEL": "warning", "SHARDKV_LOG_FILES": "9", "PATH": "/bin"},
        file=file,
    )

    assert settings.config.log_level == "debug"
    assert settings.config.log_files == 9
    assert settings.config.heartbeat_ms == 50
    assert settings.config.election_max_ms == 1000
    picked = ("log_level", "log_files", "heartbeat_ms", "election_max_ms")
    origins = [settings.origins[key] for key in picked]
    assert origins == ["flag", "environment", "file", "default"]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        pytest.param("electon_min_ms: 1", "line 2: unknown key 'electon_min_ms'; did you mean "
                     "'election_min_ms'?", id="a key with a letter missing"),
        pytest.param("shards: 1\nshards: 2", "'shards' is set twice, on lines 2 and 3", id="twice"),
        pytest.param("node: n2", "'node' is set twice, on lines 1 and 2", id="the required twice"),
        pytest.param("heartbeat_ms: 0", "must be from 10 to 60000 ms", id="zero"),
        pytest.param("heartbeat_ms: 1e3", "must be a decimal integer", id="exponent"),
        pytest.param("heartbeat_ms: +100", "must be a decimal integer", id="plus sign"),
        pytest.param("heartbeat_ms: 1_00", "must be a decimal integer", id="underscore"),
        pytest.param("heartbeat_ms: 0x64", "must be a decimal integer", id="hexadecimal"),
        pytest.param("heartbeat_ms: .nan", "must be a decimal integer", id="not a number"),
        pytest.param("heartbeat_ms: \uff11\uff10", "must be a decimal integer", id="full-width"),
        pytest.param("heartbeat_ms: " + "9" * 400, "must be an integer", id="400 digits"),
        pytest.param("heartbeat_ms: [1]", "must be one integer, not a list", id="a list"),
        pytest.param("heartbeat_ms: {a: 1}", "must be integer, 10 to 60000", id="a mapping"),
        pytest.param("heartbeat_ms: 200", "at least 3 x heartbeat_ms", id="too near"),
        pytest.param("election_max_ms: 500", "must be greater than election_min_ms",
                     id="no spread"),
        pytest.param("heal_suspect_seconds: 31", "must not exceed heal_dead_seconds (30)",
                     id="dead before it is suspect"),
        pytest.param("log_level: loud", "must be one of debug, info", id="no such level"),
        pytest.param("insecure_listen: maybe", "must be true or false", id="no boolean"),
        pytest.param("peer: 127.0.0.1:7400", "three different addresses", id="peer's port"),
        pytest.param("client: 0.0.0.0:7400", "without TLS", id="public without TLS"),
        pytest.param("peer: 10.0.0.1:7401", "without TLS", id="a public peer port"),
        pytest.param("http: '[::]:7402'", "without TLS", id="a public HTTP port"),
        pytest.param("listen_host: 0.0.0.0", "without TLS", id="public ports"),
        pytest.param("client: localhost.example:7400", "without TLS", id="localhost of others"),
        pytest.param("client: 127.0.0.1.example:7400", "without TLS", id="no literal address"),
        pytest.param("listen_host: a b", "a host or an address", id="no host"),
        pytest.param("tls_cert: /c\ntls_key: /k", "tls_ca must also be set", id="no CA"),
        pytest.param("seeds: ['a:1', 'a:1']", "must not contain duplicates", id="a seed twice"),
        pytest.param("seeds: [[a]]", "a list of plain values", id="a list of lists"),
        pytest.param("a: [", "line 2: invalid YAML", id="cut short"),
        pytest.param("client: \"127.0.0.1:1\nseeds: []\nheal: true", "line 2: invalid YAML",
                     id="a quote that does not end is where it begins"),
        pytest.param("a: " + "[" * 500, "nested too deep", id="brackets without end"),
        pytest.param("{{ extra }}: 5", "line 2: a key must be a plain word; is `{{ ... }}` an "
                     "unrendered template placeholder?", id="a key of a template"),
        pytest.param("client: {{ client }}", "line 2: client must be address; is `{{ ... }}` an "
                     "unrendered template", id="a value of a template"),
        pytest.param("\x1b[31mred: 1", "invalid YAML", id="an escape in the file"),
    ],
)  # fmt: skip
def test_settings_file_error_names_the_problem(tmp_path: Path, text: str, expected: str) -> None:
    assert expected in refused(tmp_path, f"node: n1\n{text}\n")


@pytest.mark.parametrize("text", ["", "# nothing\n", "---\n"])
def test_empty_file_reports_missing_required_key(tmp_path: Path, text: str) -> None:
    assert "missing required key node" in refused(tmp_path, text)


def test_non_mapping_file_is_rejected(tmp_path: Path) -> None:
    assert "must be a mapping" in refused(tmp_path, "- n1\n")


def test_unreadable_file_error_includes_its_path(tmp_path: Path) -> None:
    (tmp_path / "bytes").write_bytes(b"node: \xff\xfe\n")
    cases = {
        "absent": "cannot be read: No such file",
        ".": "is a directory",
        "bytes": "line 1: is not UTF-8",
    }
    for name, message in cases.items():
        with pytest.raises(ConfigError) as caught:
            load(file=tmp_path / name)
        assert str(tmp_path) in str(caught.value)
        assert message in str(caught.value)


def test_a_huge_file_is_refused_before_it_is_parsed(tmp_path: Path) -> None:
    assert "longer than" in refused(tmp_path, "#" * (FILE_BYTES_MAX + 1))


def test_file_may_be_utf16_utf32_or_have_a_bom(tmp_path: Path) -> None:
    file = tmp_path / "node.yaml"

    for encoding in ("utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"):
        file.write_text("node: n1\r\n", encoding=encoding)
        assert load(file=file).config.node == "n1", encoding


@pytest.mark.parametrize(
    ("text", "cause"),
    [
        ("```yaml\nnode: n1\n```\n", "line 1 is a Markdown code fence"),
        ("node: n1\nseeds:\n\t- a:1\n", "line 3 is indented with a tab"),
        ("node:\xa0n1\nheal: false\n", "line 1 contains a no-break space"),
    ],
)
def test_a_syntax_error_from_pasting_names_its_cause(tmp_path: Path, text: str, cause: str) -> None:
    assert cause in refused(tmp_path, text)


def test_error_names_the_flag_or_variable_as_given() -> None:
    with pytest.raises(ConfigError, match=r"^--heartbeat-ms: 'x' must be a decimal integer"):
        load(flags={"node": "n1", "heartbeat_ms": "x"})
    with pytest.raises(ConfigError, match=r"^SHARDKV_NODE: '\\x1b\[1mn1' must be 1 to 63"):
        load(environment={"SHARDKV_NODE": "\x1b[1mn1"})


@pytest.mark.parametrize(
    "text",
    ["", "host", "host:", ":7000", "::1:7000", "http://h:1", "h" * 300 + ":1", "h.:1", "h:0",
     "h:-1", "h:65536", "h:abc", "h:0x50", "h:\uff18", "[::1:7000", "h:1\n", "h\x00:1", "a b:1"],
)  # fmt: skip
def test_invalid_address_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match="must be HOST:PORT"):
        settings_values.address(text)


def test_empty_location_means_off() -> None:
    """Kubernetes passes an empty string for it, and a node that rejected that would not start."""
    given = {"SHARDKV_NODE": "n1", "SHARDKV_LOCATION": ""}
    assert load(environment=given).config.location == "off"


def test_url_as_address_error_says_to_drop_the_scheme() -> None:
    with pytest.raises(ValueError, match=r"without 'http://'$"):
        settings_values.address("http://localhost:7402")


@pytest.mark.parametrize("text", ["host:1", "127.0.0.1:65535", "[::1]:7000", "a-b.c:80"])
def test_valid_address_is_accepted_unchanged(text: str) -> None:
    assert settings_values.address(text) == text


def test_election_timeout_below_recommended_ratio_warns(tmp_path: Path) -> None:
    settings = load(file=written(tmp_path, "node: n1\nheartbeat_ms: 150\n"))

    assert [w for w in settings.warnings if "below the recommended 5 x" in w] != []


def test_the_chart_knows_every_key() -> None:
    """The chart rejects the settings that it derives from its own values, since they could
    conflict."""
    schema = json.loads((ROOT / "deploy/helm/shardkv/values.schema.json").read_text())
    its_own = {
        *("node", "client", "peer", "http", "listen_host", "seeds", "insecure_listen", "shards"),
        *("location", "admin_password_file"),
        *("tls_cert", "tls_key", "tls_ca", "tls_client_auth", "log_to", "node_secret_file"),
        *("log_bytes_max", "log_files"),  # these apply to files, and a pod logs to stderr
    }
    free = [name for key in table.TABLE if key not in its_own for name in table.names_of(key)]

    assert schema["properties"]["settings"]["propertyNames"]["enum"] == free


def test_every_limit_holds_on_both_sides(tmp_path: Path) -> None:
    """Every numeric setting accepts low and high, and rejects low - 1 and high + 1."""
    for key, row in table.TABLE.items():
        if row.low is None or row.high is None:
            continue
        assert [row.read(str(row.low)), row.read(str(row.high))] == [row.low, row.high], key
        for beyond in (row.low - 1, row.high + 1):
            with pytest.raises(ValueError, match=f"must be from {row.low} to {row.high}"):
                row.read(str(beyond))


def test_the_defaults_pass_their_own_checks() -> None:
    settings = load(flags={"node": "n1"})

    assert settings.warnings == ()


def test_the_example_is_current_and_loads(tmp_path: Path) -> None:
    """`make config` regenerates the example."""
    text = (ROOT / "config.example.yaml").read_text()

    assert text == sources.example()
    assert load(file=ROOT / "config.example.yaml").config == load(flags={"node": "n1"}).config
    every = "\n".join(line.lstrip("#") for line in text.splitlines() if not line.startswith("# "))
    assert load(file=written(tmp_path, every)).config == load(flags={"node": "n1"}).config
    assert max(map(len, text.splitlines())) <= 120, "linters reject longer lines"


def test_rendered_settings_round_trip(tmp_path: Path) -> None:
    values = {"node": "n4", "client": "127.0.0.1:9000", "seeds": ("h:1", "[::1]:2"), "shards": 12,
              "insecure_listen": True}  # fmt: skip
    settings = load(file=written(tmp_path, sources.render(values, "for a test")))

    assert {key: getattr(settings.config, key) for key in values} == values


def test_insecure_listen_settings_produce_warnings() -> None:
    def warned(**flags: str) -> tuple[str, ...]:
        return load(flags={"node": "n1", **flags}).warnings

    tls = {"tls_cert": "/c", "tls_key": "/k", "tls_ca": "/a"}
    public = {"listen_host": "0.0.0.0"}
    assert warned() == warned(**tls) == warned(**tls, **public) == ()
    seen, reached = warned(insecure_listen="true", **public)
    assert "TLS is disabled: all traffic" in seen
    assert "anyone who can reach the ports" in reached and "`shardkv user add ops" in reached
    assert "has no effect" in warned(insecure_listen="true", **tls)[0]
    assert "tls_client_auth is off" in warned(tls_client_auth="false", **tls, **public)[0]


@pytest.mark.parametrize(
    ("listen_host", "bound"),
    [("off", "kv-0.kv:7400"), ("0.0.0.0", "0.0.0.0:7400"), ("::", "[::]:7400"),
     ("[::1]", "[::1]:7400")],
)  # fmt: skip
def test_ports_are_opened_at_listen_host(listen_host: str, bound: str) -> None:
    given = {"node": "n1", "client": "kv-0.kv:7400", "insecure_listen": "true"}
    settings = load(flags={**given, "listen_host": listen_host}).config

    assert settings.bind_address(settings.client) == bound
    assert settings.client == "kv-0.kv:7400"


def test_ports_at_one_host_must_differ() -> None:
    with pytest.raises(ConfigError, match="three different addresses"):
        load(flags={"node": "n1", "listen_host": "127.0.0.1", "client": "a:1", "peer": "b:1"})


def test_inline_private_key_is_accepted_and_redacted(tmp_path: Path) -> None:
    """CI systems store secrets as text, and a settings file can contain the key as a block
    scalar."""
    key = "-----BEGIN PRIVATE KEY-----\nMIGHAg//Eq\n-----END PRIVATE KEY-----\n"
    file = tmp_path / "node.yaml"
    block = "\n  ".join(key.splitlines())
    file.write_text(f"node: n1\ntls_cert: /n1.crt\ntls_ca: /ca.crt\ntls_key: |\n  {block}\n")

    by_variable = sources.load(environment={"SHARDKV_TLS_KEY": key}, file=file).config
    by_file = sources.load(file=file).config

    assert by_variable.tls_key == by_file.tls_key == Pem(key)
    assert "MIGH" not in repr(by_file)
    with pytest.raises(ConfigError) as caught:
        sources.load(environment={"SHARDKV_HTTP": key}, file=file)
    assert str(caught.value) == (
        f"SHARDKV_HTTP: {REDACTED} must be HOST:PORT, such as 127.0.0.1:7400 or [::1]:7400"
    )


def test_suspect_and_dead_thresholds_are_configurable(tmp_path: Path) -> None:
    given = {"node": "n1", "client": "127.0.0.1:1", "peer": "127.0.0.1:2", "http": "off"}
    times = {"heal_suspect_seconds": "10", "heal_dead_seconds": "90"}

    policy = heal_policy(load(flags=given | times, environment={}).config)

    assert (policy.suspect_seconds, policy.dead_seconds, policy.grace_seconds) == (10, 90, 600)
    assert heal_policy(load(flags=given, environment={}).config) == HealPolicy()

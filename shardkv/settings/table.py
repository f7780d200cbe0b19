"""The table of node settings and their validation.

Each setting is defined once, as a field of `NodeConfig` with its `_key(...)`. Error messages,
flags, `SHARDKV_...` variables and `config.example.yaml` are all generated from this table. A value
comes from the first source that has it: flag, environment, file or default. `Settings.origins`
records which.

Every source supplies text to the same parser, so `1e3` or `5_000` is rejected in a file just as it
is on the command line.
"""

import dataclasses
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, NamedTuple

from shardkv.common.limits import SHARDS_DEFAULT, SHARDS_MAX
from shardkv.settings.values import (
    ADDRESS,
    ADDRESS_OR_OFF,
    ADDRESSES,
    BOOLEAN,
    HOST_OR_OFF,
    INTEGER,
    LOCATION_OR_OFF,
    NAME,
    OFF,
    PATH_OR_OFF,
    PREFIXES,
    URL_OR_OFF,
    WORD,
    ValueType,
    boolean,
    choice,
    host_of,
    is_loopback,
    path_or_off,
)
from shardkv.settings.values import ConfigError as ConfigError
from shardkv.util.pem import REDACTED, Pem, is_text, parse_source
from shardkv.util.text import quoted

AUTH_HINT: Final = (
    "has full access until you enable authentication: `shardkv user add ops --operate "
    "--password`, then `shardkv user add NAME --write PREFIX --token FILE` for each program"
)
"""The suffix of warnings that apply only while authentication is disabled."""
NO_COMPRESSION: Final = "none"


def pem_or_off(text: str) -> Path | Pem | None:
    """Parse like `path_or_off`, but also accept PEM text, which is never displayed."""
    return parse_source(text, path_or_off)


PEM_OR_OFF: Final = ValueType("path, PEM text or off", pem_or_off)
SECRET_FILE: Final = ValueType(*PATH_OR_OFF)
"""A path that messages do not quote."""


class Key(NamedTuple):
    """The definition of one setting."""

    kind: ValueType
    help: str
    default: Any = None  # None means no default, or off
    low: int | None = None
    high: int | None = None
    unit: str = ""
    choices: tuple[str, ...] = ()
    required: bool = False

    def read(self, text: str | list[str]) -> Any:
        """Parse a value, or raise `ValueError` with the rule that it violates."""
        if self.kind.is_list:
            if isinstance(text, list):
                items = text
            elif text:
                items = text.split(",")
            else:
                items = []
            values = tuple(self.kind.read(item) for item in items)
            if len(dict.fromkeys(values)) != len(values):
                raise ValueError("must not contain duplicates")
            return values
        if isinstance(text, list):
            raise ValueError(f"must be one {self.kind.name}, not a list")
        value = self.kind.read(text)
        if self.low is not None and self.high is not None and not self.low <= value <= self.high:
            raise ValueError(f"must be from {self.low} to {self.high}{self.spaced_unit}")
        return choice(value, self.choices) if self.choices else value

    @property
    def spaced_unit(self) -> str:
        return f" {self.unit}" if self.unit else ""

    @property
    def rule(self) -> str:
        """A description of the accepted values."""
        if self.choices:
            return " | ".join(self.choices)
        if self.low is not None:
            return f"{self.kind.name}, {self.low} to {self.high}{self.spaced_unit}"
        return self.kind.name


def _key(key: Key) -> Any:
    """Return a dataclass field that carries its setting's definition."""
    if key.required:
        return dataclasses.field(metadata={"key": key})
    return dataclasses.field(default=key.default, metadata={"key": key})


PERMISSIONS_AGE_SECONDS_MIN: Final = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeConfig:
    """The settings of one node process. `load` creates it and checks cross-setting constraints."""

    node: str = _key(Key(NAME, "name of this node; must be unique in the cluster", required=True))
    location: str = _key(
        Key(LOCATION_OR_OFF, "failure domain of this node, from most general to most specific, "
        "such as eu/zone-a/host-7, or off if unspecified. The replicas of a group are "
        "spread as widely as the nodes allow", default=OFF)
    )  # fmt: skip
    client: str = _key(Key(ADDRESS, "address for client connections", default="127.0.0.1:7400"))
    peer: str = _key(
        Key(ADDRESS, "address for connections from other nodes", default="127.0.0.1:7401")
    )
    http: str = _key(
        Key(ADDRESS_OR_OFF, "address of the HTTP server (keys, status, metrics), or off to "
        "disable it",
            default="127.0.0.1:7402")
    )  # fmt: skip
    listen_host: str = _key(
        Key(HOST_OR_OFF, "host to bind all ports to, such as 0.0.0.0. The client, peer and http "
        "addresses then supply the port numbers and are only advertised. If off, bind to "
        "those addresses",
            default=OFF)
    )  # fmt: skip
    direct_connections: bool = _key(
        Key(BOOLEAN, "allow peers and clients to use direct connections. These are faster than "
        "gRPC, which remains the fallback if their ports are unreachable", default=True)
    )  # fmt: skip
    direct_port_offset: int = _key(
        Key(INTEGER, "distance from the client and peer ports to their ports for direct "
        "connections, or 0 for ephemeral ports. An ephemeral port also replaces one that is in use",
            default=4, low=0, high=65_535)
    )  # fmt: skip
    http_get_writes: bool = _key(
        Key(BOOLEAN, "allow any client to write with GET /set, not only curl, wget and HTTPie on "
        "the node's own machine. Any program that follows links can then trigger writes",
            default=False)
    )  # fmt: skip
    http_actions: str = _key(
        Key(WORD, "where to accept administrative HTTP requests from: this machine only "
        "(loopback), any host (any) or nowhere (off)", default="loopback",
            choices=("loopback", "any", "off"))
    )  # fmt: skip
    seeds: tuple[str, ...] = _key(
        Key(ADDRESSES, "client addresses of the nodes used to discover the cluster", default=())
    )
    insecure_listen: bool = _key(
        Key(BOOLEAN, "allow listening on non-loopback addresses without TLS. Anyone who can reach "
        "them can then take control of the store", default=False)
    )  # fmt: skip
    # Paths are immutable, which the linter does not know.
    tls_cert: Path | Pem | None = _key(  # noqa: RUF009
        Key(PEM_OR_OFF, "certificate of this node, followed by any intermediates, in PEM format. "
        "It must cover the hosts of client, peer and http. Enables TLS on all ports")
    )  # fmt: skip
    tls_key: Path | Pem | None = _key(  # noqa: RUF009
        Key(
            PEM_OR_OFF,
            "private key for tls_cert, in PEM format. The file must be readable only by its "
            "owner and group",
        )
    )
    tls_ca: Path | Pem | None = _key(  # noqa: RUF009
        Key(
            PEM_OR_OFF,
            "certificate of the CA that signed all node and client certificates, in PEM format",
        )
    )
    tls_client_auth: bool = _key(
        Key(BOOLEAN, "with TLS, require gRPC and HTTP clients to present a certificate signed by "
        "tls_ca, except for /livez and /readyz. Peers must always present one", default=True)
    )  # fmt: skip
    rights_age_max_seconds: int = _key(
        Key(INTEGER, "if the cluster has users, how long this node may be cut off from the "
        "controller, and so miss revoked permissions, before it rejects all callers "
        "except nodes. Must be at least 5, or 0 for no limit",
        default=0, low=0, high=31_536_000, unit="s")
    )  # fmt: skip
    node_secret_file: Path | None = _key(  # noqa: RUF009
        Key(SECRET_FILE, "file with the shared secret that nodes use to authenticate each other. "
        "Without one, they rely on their certificates. It must have at least 32 characters and be "
        "the same on all nodes. If off, use node.secret in the node's directory")
    )  # fmt: skip
    admin_password_file: Path | None = _key(  # noqa: RUF009
        Key(SECRET_FILE, "file with a password of at least 12 characters. If the cluster "
        "has no users, the node creates the operator admin and turns authentication on before "
        "it serves a client. Has no effect on a cluster that has users")
    )  # fmt: skip
    shards: int = _key(
        Key(INTEGER, "number of shards, fixed when the cluster is created. Each node stores it and "
        "rejects a different value, so it can be omitted afterward",
            default=SHARDS_DEFAULT, low=1, high=SHARDS_MAX)
    )  # fmt: skip
    heartbeat_ms: int = _key(
        Key(INTEGER, "interval between Raft leader heartbeats", default=100, low=10,
            high=60_000, unit="ms")
    )  # fmt: skip
    election_min_ms: int = _key(
        Key(INTEGER, "minimum Raft election timeout. Must be at least 3 x heartbeat_ms; 5 x is "
        "recommended", default=500, low=30, high=600_000, unit="ms")
    )  # fmt: skip
    election_max_ms: int = _key(
        Key(INTEGER, "maximum Raft election timeout. Must be greater than election_min_ms, so that "
        "split votes are rare", default=1000, low=31, high=1_200_000, unit="ms")
    )  # fmt: skip
    read_leases: bool = _key(
        Key(BOOLEAN, "let a leader serve gets under a short lease, without contacting its "
        "followers. Such a get can be stale if a node's clock runs more than 10% fast or slow. "
        "Takes effect in groups whose leader and a majority of voters have it on", default=False)
    )  # fmt: skip
    raft_log_bytes_max: int = _key(
        Key(INTEGER, "size at which a group's Raft log is compacted up to its snapshot. The "
        "threshold is 8 times higher if the entries are 128 KiB or larger",
            default=32 * 1024 * 1024, low=64 * 1024, high=2**40, unit="bytes")
    )  # fmt: skip
    raft_log_keep_entries: int = _key(
        Key(INTEGER, "number of log entries to retain after compaction, so that a slow follower "
        "does not need a snapshot. Limited to what fits in half of raft_log_bytes_max",
            default=2_000, low=0, high=10_000_000)
    )  # fmt: skip
    hinted_handoff_prefixes: tuple[str, ...] = _key(
        Key(PREFIXES, "key prefixes for hinted handoff (* for all keys). Without a quorum, this "
        "node stores writes with consistency one on its own disk and delivers them later. "
        "Until then, they are lost if that disk fails", default=())
    )  # fmt: skip
    write_quorum: int = _key(
        Key(INTEGER, "number of replicas that suffice for a write with consistency all while the "
        "others are unresponsive; 0 requires every replica. The value of the group's "
        "leader applies, so use the same value on all nodes", default=0, low=0, high=9)
    )  # fmt: skip
    heal: bool = _key(
        Key(BOOLEAN, "enable self-healing: re-create the replicas of dead nodes on other nodes, "
        "rebalance replicas and shards (see `shardkv ctl growth`), and move leaders to the "
        "best-suited nodes", default=True)
    )  # fmt: skip
    heal_grace_seconds: int = _key(
        Key(INTEGER, "how long a node must be unresponsive before its replicas are re-created on "
        "other nodes",
            default=600, low=1, high=31_536_000, unit="s")
    )  # fmt: skip
    heal_suspect_seconds: int = _key(
        Key(INTEGER, "how long a node must be unresponsive before it is marked suspect and "
        "receives no new leaders or replicas. The controller leader's value applies, so "
        "use the same value on all nodes", default=3, low=1, high=86_400, unit="s")
    )  # fmt: skip
    heal_dead_seconds: int = _key(
        Key(INTEGER, "how long a node must be unresponsive before it is marked dead; capped at "
        "heal_grace_seconds", default=30, low=1, high=31_536_000, unit="s")
    )  # fmt: skip
    free_percent_min: int = _key(
        Key(INTEGER, "minimum free disk space. Below it, a node rejects client writes other than "
        "deletes and transfers its leaderships away. The reserve for compactions applies if it "
        "is larger, also with 0",
        default=5, low=0, high=50, unit="%")
    )  # fmt: skip
    ballast_bytes: int = _key(
        Key(INTEGER, "size of a ballast file that is released so that the node can start on a full "
        "disk. Capped at 5% of the disk; 0 disables it",
        default=72 * 1024 * 1024, low=0, high=2**40,
            unit="bytes")
    )  # fmt: skip
    compression: str = _key(
        Key(WORD, "on-disk compression. snappy saves space for compressible values but uses up "
        "to a third more CPU time. Existing data is unaffected until it is rewritten",
        default=NO_COMPRESSION, choices=(NO_COMPRESSION, "snappy"))
    )  # fmt: skip
    bloom_filter_bits: int = _key(
        Key(INTEGER, "bits per key in LevelDB's Bloom filters, which avoid table reads for missing "
        "keys. 10 bits filter out 99% of such lookups and halve their time; 0 disables "
        "the filters",
            default=0, low=0, high=64, unit="bits")
    )  # fmt: skip
    trace_endpoint: str = _key(
        Key(URL_OR_OFF, "endpoint that receives the spans of traced writes by OTLP over HTTP, "
        "such as http://127.0.0.1:4318, or off to disable tracing. Requires the packages "
        "opentelemetry-sdk and opentelemetry-exporter-otlp-proto-http", default=OFF)
    )  # fmt: skip
    trace_per_million: int = _key(
        Key(INTEGER, "trace sampling rate, per million HTTP requests that carry no trace context",
        default=1_000, low=0, high=1_000_000)
    )  # fmt: skip
    log_level: str = _key(
        Key(WORD, "minimum severity of logged messages", default="info",
            choices=("debug", "info", "warning", "error"))
    )  # fmt: skip
    log_to: str = _key(
        Key(WORD, "log destination: DIR/node.log (file) or standard error (stderr)", default="file",
            choices=("file", "stderr"))
    )  # fmt: skip
    log_format: str = _key(
        Key(WORD, "format of log lines", default="text", choices=("text", "json"))
    )
    log_bytes_max: int = _key(
        Key(INTEGER, "size at which the log file is rotated to node.log.1",
            default=16 * 1024 * 1024, low=64 * 1024, high=2**40, unit="bytes")
    )  # fmt: skip
    log_files: int = _key(
        Key(INTEGER, "number of rotated log files to keep", default=3, low=1, high=100)
    )

    def check(self) -> list[str]:
        """Check the constraints between settings, and return warnings about risky combinations.

        Raises:
            ConfigError: A constraint is violated. The message names the keys and the rule.
        """
        if self.election_min_ms < 3 * self.heartbeat_ms:
            raise ConfigError(
                f"election_min_ms ({self.election_min_ms}) must be at least 3 x heartbeat_ms "
                f"({self.heartbeat_ms}): one late heartbeat would depose a healthy leader"
            )
        if self.election_max_ms <= self.election_min_ms:
            raise ConfigError(
                f"election_max_ms ({self.election_max_ms}) must be greater than "
                f"election_min_ms ({self.election_min_ms}): equal timeouts cause repeated "
                "split votes"
            )
        if self.heal_suspect_seconds > self.heal_dead_seconds:
            raise ConfigError(
                f"heal_suspect_seconds ({self.heal_suspect_seconds}) must not exceed "
                f"heal_dead_seconds ({self.heal_dead_seconds}): a node is marked suspect "
                "before it is marked dead"
            )
        if 0 < self.rights_age_max_seconds < PERMISSIONS_AGE_SECONDS_MIN:
            raise ConfigError(
                f"rights_age_max_seconds ({self.rights_age_max_seconds}) must be 0 or at least "
                f"{PERMISSIONS_AGE_SECONDS_MIN}: a healthy node is in contact with the controller "
                "only every 2 s"
            )
        own = [self.bind_address(one) for one in (self.client, self.peer, self.http)]
        if len(dict.fromkeys(own)) < len(own):
            raise ConfigError("client, peer and http must be three different addresses")
        warnings = []
        if self.tls and self.insecure_listen:
            warnings.append("insecure_listen is set but has no effect because TLS is enabled")
        elif self.insecure_listen:
            warnings.append(
                "insecure_listen is set and TLS is disabled: all traffic, including tokens, "
                "is sent in cleartext"
            )
            warnings.append(f"insecure_listen is set: anyone who can reach the ports {AUTH_HINT}")
        elif self.exposing_setting and not self.tls:
            key, value = self.exposing_setting
            raise ConfigError(
                f"{key} {quoted(value)} is reachable from other machines: refusing to listen "
                "on a public address without TLS. Set tls_cert, tls_key and tls_ca, use a "
                "loopback address, or set insecure_listen: true"
            )
        if self.tls and self.exposing_setting and not self.tls_client_auth:
            warnings.append(
                f"tls_client_auth is off: anyone who can reach the client or HTTP port {AUTH_HINT}"
            )
        warnings += [
            f"hinted_handoff_prefixes takes key prefixes, so {quoted(prefix)} selects the keys "
            "that start with that text. Use * for every key, or remove the setting for none"
            for prefix in self.hinted_handoff_prefixes
            if len(prefix) > 1 and boolean(prefix) is not None
        ]
        if self.election_min_ms < 5 * self.heartbeat_ms:
            warnings.append(
                f"election_min_ms ({self.election_min_ms}) is below the recommended 5 x "
                f"heartbeat_ms ({self.heartbeat_ms})"
            )
        return warnings

    @property
    def tls(self) -> bool:
        """Whether TLS is enabled.

        Raises:
            ConfigError: Only some of the TLS files are set.
        """
        files = {"tls_cert": self.tls_cert, "tls_key": self.tls_key, "tls_ca": self.tls_ca}
        missing = [key for key, file in files.items() if file is None]
        if missing and len(missing) < len(files):
            raise ConfigError(
                f"{', '.join(missing)} must also be set: TLS requires tls_cert, tls_key and tls_ca"
            )
        return not missing

    @property
    def exposing_setting(self) -> tuple[str, str] | None:
        """The key and value of a setting that exposes this node to other machines, or None."""
        if self.listen_host != OFF:
            return None if is_loopback(self.listen_host) else ("listen_host", self.listen_host)
        for key, value in (("client", self.client), ("peer", self.peer), ("http", self.http)):
            if value != OFF and not is_loopback(host_of(value)):
                return key, value
        return None

    def bind_address(self, address: str) -> str:
        """Return the address to bind to for one of this node's advertised addresses."""
        if self.listen_host == OFF or address == OFF:
            return address
        host = f"[{self.listen_host}]" if ":" in self.listen_host else self.listen_host
        return f"{host}:{address.rpartition(':')[2]}"


TABLE: Final[Mapping[str, Key]] = {
    field.name: field.metadata["key"] for field in dataclasses.fields(NodeConfig)
}

HINTED_HANDOFF_KEY: Final = "hinted_handoff_prefixes"
RENAMED: Final = {"keep_writes": HINTED_HANDOFF_KEY}
"""The current name of each renamed setting. Settings files and backups contain both."""
KEY_BY_NAME: Final[Mapping[str, str]] = {key: key for key in TABLE} | RENAMED


def names_of(key: str) -> list[str]:
    """Return the names that a setting is accepted under, the current one first."""
    return [name for name, its_key in KEY_BY_NAME.items() if its_key == key]


def quote_value(text: str) -> str:
    """Quote a setting's value for a message, or redact it if it might be a private key."""
    return REDACTED if is_text(text) else quoted(text)

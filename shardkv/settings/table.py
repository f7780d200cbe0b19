"""Settings: from files, environment and flags into frozen values.

One table says everything about a setting: the fields of `NodeConfig` with their `_key(...)`.
Errors, flags, `SHARDKV_...` names and `config.example.yaml` all come from it. A value is taken from
the first source that has it: flag, environment, file, default. `Settings.origins` says which it
was.

From every source a value comes as text and is read by the same parser. So `1e3` or `5_000` is as
wrong in a file as on a command line.
"""

import dataclasses
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final, NamedTuple

from shardkv.limits import SHARDS_DEFAULT, SHARDS_MAX
from shardkv.settings.values import (
    ADDRESS,
    ADDRESS_OR_OFF,
    ADDRESSES,
    HOST_OR_OFF,
    LOCATION_OR_OFF,
    NAME,
    OFF,
    PATH_OR_OFF,
    PREFIXES,
    TRUTH,
    URL_OR_OFF,
    WHOLE,
    WORD,
    ValueType,
    boolean,
    choice,
    host_of,
    is_loopback,
    path_or_off,
)
from shardkv.settings.values import ConfigError as ConfigError
from shardkv.util.pem import HIDDEN, Pem, is_text, source_of
from shardkv.util.text import quoted

PROTECT: Final = (
    "rules the store until it is protected: `shardkv user add ops --operate --password`, `shardkv "
    "user add NAME --write PREFIX --token FILE` for each program, `shardkv access on`"
)
"""Ends the warnings that hold only while the cluster is open."""
NO_COMPRESSION: Final = "none"


def pem_or_off(text: str) -> Path | Pem | None:
    """As `path_or_off`; or the PEM text itself, which is never shown."""
    return source_of(text, path_or_off)


PEM_OR_OFF: Final = ValueType("path, PEM text or off", pem_or_off)
SECRET_FILE: Final = ValueType(*PATH_OR_OFF)
"""A path that messages do not quote."""


class Key(NamedTuple):
    """What the table says about one setting."""

    kind: ValueType
    help: str
    default: Any = None  # None: no default, or off
    low: int | None = None
    high: int | None = None
    unit: str = ""
    choices: tuple[str, ...] = ()
    required: bool = False

    def read(self, text: str | list[str]) -> Any:
        """A value from text; raises ValueError with the rule that it breaks."""
        if self.kind.many:
            items = text if isinstance(text, list) else text.split(",") if text else []
            values = tuple(self.kind.read(item) for item in items)
            if len(dict.fromkeys(values)) != len(values):
                raise ValueError("must not name one twice")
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
        """The accepted values, in words."""
        if self.choices:
            return " | ".join(self.choices)
        if self.low is not None:
            return f"{self.kind.name}, {self.low} to {self.high}{self.spaced_unit}"
        return self.kind.name


def _key(key: Key) -> Any:
    """A dataclass field that carries its row of the table."""
    if key.required:
        return dataclasses.field(metadata={"key": key})
    return dataclasses.field(default=key.default, metadata={"key": key})


RIGHTS_AGE_SECONDS_MIN: Final = 5


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeConfig:
    """The settings of one node process. `load` makes it, and checks what must fit together."""

    node: str = _key(Key(NAME, "this node's name, unique in its cluster", required=True))
    location: str = _key(
        Key(LOCATION_OR_OFF, "where this node is, from general to particular, such as "
            "eu/zone-a/host-7: copies of a group are kept as far apart as the nodes allow; off: "
            "nobody says", default=OFF)
    )  # fmt: skip
    client: str = _key(Key(ADDRESS, "where clients connect", default="127.0.0.1:7400"))
    peer: str = _key(Key(ADDRESS, "where other nodes connect", default="127.0.0.1:7401"))
    http: str = _key(
        Key(ADDRESS_OR_OFF, "where HTTP is served: keys, status, metrics; off: nowhere",
            default="127.0.0.1:7402")
    )  # fmt: skip
    listen_host: str = _key(
        Key(HOST_OR_OFF, "where all ports are opened, with the port numbers of the addresses, such "
            "as 0.0.0.0: client, peer and http are then only what others are told; off: there",
            default=OFF)
    )  # fmt: skip
    direct_connections: bool = _key(
        Key(TRUTH, "whether partners may connect directly too, at ports that the system chooses: "
            "much quicker than gRPC, which they take where such a port cannot be reached",
            default=True)
    )  # fmt: skip
    http_get_writes: bool = _key(
        Key(TRUTH, "whether GET /set may write for everybody, and not only for curl, wget and "
            "HTTPie on the node's own machine: whatever follows links then writes, too",
            default=False)
    )  # fmt: skip
    http_actions: str = _key(
        Key(WORD, "from where operators' actions are taken over HTTP: from this machine only, from "
            "whoever reaches the port, or from nowhere", default="loopback",
            choices=("loopback", "any", "off"))
    )  # fmt: skip
    seeds: tuple[str, ...] = _key(
        Key(ADDRESSES, "client addresses of nodes by which this one finds the cluster", default=())
    )
    insecure_listen: bool = _key(
        Key(TRUTH, "allow addresses that other machines reach without TLS: whoever reaches them "
            "then rules the store", default=False)
    )  # fmt: skip
    # Paths are immutable, which the linter does not know.
    tls_cert: Path | Pem | None = _key(  # noqa: RUF009
        Key(PEM_OR_OFF, "this node's certificate and those between it and the CA, in PEM, which "
            "names the hosts of client, peer and http; with it all ports speak TLS")
    )  # fmt: skip
    tls_key: Path | Pem | None = _key(  # noqa: RUF009
        Key(PEM_OR_OFF, "the certificate's key, in PEM, which only its owner and group may read")
    )
    tls_ca: Path | Pem | None = _key(  # noqa: RUF009
        Key(PEM_OR_OFF, "of the CA that signed the certificates of all nodes and clients, in PEM")
    )
    tls_client_auth: bool = _key(
        Key(TRUTH, "with TLS: whether clients must show a certificate of tls_ca too, over gRPC and "
            "HTTP (there only /livez and /readyz answer without); peers always must", default=True)
    )  # fmt: skip
    rights_age_max_seconds: int = _key(
        Key(WHOLE, "where there are users: how long this node may be cut off from the controller, "
            "and so miss that somebody's rights were taken away, before it lets nobody but nodes "
            "in; at least 5, or 0: for ever", default=0, low=0, high=31_536_000, unit="s")
    )  # fmt: skip
    node_secret_file: Path | None = _key(  # noqa: RUF009
        Key(SECRET_FILE, "a file with what the nodes of the cluster share, by which they know each "
            "other where no certificate is asked for: the same 32 characters or more for all; off: "
            "node.secret in the node's directory")
    )  # fmt: skip
    admin_password_file: Path | None = _key(  # noqa: RUF009
        Key(SECRET_FILE, "a file with a password of 12 characters or more: a new cluster then asks "
            "everybody who they are from its first moment, and has the operator admin; it changes "
            "nothing once the cluster is founded")
    )  # fmt: skip
    shards: int = _key(
        Key(WHOLE, "shards of the cluster, fixed when it is made. Each node remembers it: another "
            "number is refused, and none is fine",
            default=SHARDS_DEFAULT, low=1, high=SHARDS_MAX)
    )  # fmt: skip
    heartbeat_ms: int = _key(
        Key(WHOLE, "how often a leader tells its group that it lives", default=100, low=10,
            high=60_000, unit="ms")
    )  # fmt: skip
    election_min_ms: int = _key(
        Key(WHOLE, "the least time without a leader before a node stands for election; at least "
            "3 x heartbeat_ms, better 5 x", default=500, low=30, high=600_000, unit="ms")
    )  # fmt: skip
    election_max_ms: int = _key(
        Key(WHOLE, "the longest such time; above election_min_ms, so that two rarely stand at "
            "once", default=1000, low=31, high=1_200_000, unit="ms")
    )  # fmt: skip
    raft_log_bytes_max: int = _key(
        Key(WHOLE, "a group's log is cut to what its snapshot lacks when it grows past this; where "
            "its entries have 128 KiB or more, past eight times this",
            default=32 * 1024 * 1024, low=64 * 1024, high=2**40, unit="bytes")
    )  # fmt: skip
    raft_log_keep_entries: int = _key(
        Key(WHOLE, "entries kept behind the snapshot, so that a slow follower needs none; at most "
            "what fits in half of raft_log_bytes_max",
            default=2_000, low=0, high=10_000_000)
    )  # fmt: skip
    # Users know this setting as hinted_handoff_prefixes; see `RENAMED`.
    keep_writes: tuple[str, ...] = _key(
        Key(PREFIXES, "key prefixes for hinted handoff; * is every key. Without a quorum, this "
            "node stores writes with consistency one on its own disk and delivers them later. "
            "Until then, they are lost if that disk fails", default=())
    )  # fmt: skip
    heal: bool = _key(
        Key(TRUTH, "whether the cluster mends itself: replicas of dead nodes are made anew "
            "elsewhere, leaderships go where they cost least", default=True)
    )  # fmt: skip
    heal_grace_seconds: int = _key(
        Key(WHOLE, "how long a node must be silent before its replicas are made anew elsewhere",
            default=600, low=1, high=31_536_000, unit="s")
    )  # fmt: skip
    heal_suspect_seconds: int = _key(
        Key(WHOLE, "how long a node must be silent before it counts as suspect: it is handed no "
            "leadership and no replica then; the node that leads the controller's group judges, "
            "so set it alike on all", default=3, low=1, high=86_400, unit="s")
    )  # fmt: skip
    heal_dead_seconds: int = _key(
        Key(WHOLE, "how long a node must be silent before it counts as dead; heal_grace_seconds, "
            "if that is less", default=30, low=1, high=31_536_000, unit="s")
    )  # fmt: skip
    free_percent_min: int = _key(
        Key(WHOLE, "with less of its disk free a node takes no clients' writes but deletes, and "
            "gives up leaderships; 0: it does not look", default=5, low=0, high=50, unit="%")
    )  # fmt: skip
    ballast_bytes: int = _key(
        Key(WHOLE, "a file that takes room, given up so that a node can start on a full disk; at "
            "most 5 % of the disk; 0: none", default=72 * 1024 * 1024, low=0, high=2**40,
            unit="bytes")
    )  # fmt: skip
    compression: str = _key(
        Key(WORD, "how values are kept on disk: snappy takes less of it where they shrink, and up "
            "to a third more of the processor; what is there already stays as it is until it is "
            "rewritten", default=NO_COMPRESSION, choices=(NO_COMPRESSION, "snappy"))
    )  # fmt: skip
    bloom_filter_bits: int = _key(
        Key(WHOLE, "for each key on disk, so that LevelDB looks up keys that are not there without "
            "reading its tables: 10 tell for 99 in 100, in half of the time; 0: none",
            default=0, low=0, high=64, unit="bits")
    )  # fmt: skip
    trace_endpoint: str = _key(
        Key(URL_OR_OFF, "where spans of traced writes go, by OTLP over HTTP, such as "
            "http://127.0.0.1:4318; needs the packages opentelemetry-sdk and "
            "opentelemetry-exporter-otlp-proto-http; off: nothing is traced", default=OFF)
    )  # fmt: skip
    trace_per_million: int = _key(
        Key(WHOLE, "of a million requests over HTTP that name no trace of their own, so many are "
            "traced", default=1_000, low=0, high=1_000_000)
    )  # fmt: skip
    log_level: str = _key(
        Key(WORD, "the least urgent lines that are written", default="info",
            choices=("debug", "info", "warning", "error"))
    )  # fmt: skip
    log_to: str = _key(
        Key(WORD, "where the log goes: to DIR/node.log, or to standard error", default="file",
            choices=("file", "stderr"))
    )  # fmt: skip
    log_format: str = _key(
        Key(WORD, "how a line of the log is written", default="text", choices=("text", "json"))
    )
    log_bytes_max: int = _key(
        Key(WHOLE, "the log file is set aside as .1 when it grows past this",
            default=16 * 1024 * 1024, low=64 * 1024, high=2**40, unit="bytes")
    )  # fmt: skip
    log_files: int = _key(
        Key(WHOLE, "log files kept beside the current one", default=3, low=1, high=100)
    )

    def check(self) -> list[str]:
        """Raise for what does not fit together; return warnings for what barely does.

        Raises:
            ConfigError: names the keys and the rule.
        """
        if self.election_min_ms < 3 * self.heartbeat_ms:
            raise ConfigError(
                f"election_min_ms ({self.election_min_ms}) must be at least 3 x heartbeat_ms "
                f"({self.heartbeat_ms}): one late heartbeat would depose a healthy leader"
            )
        if self.election_max_ms <= self.election_min_ms:
            raise ConfigError(
                f"election_max_ms ({self.election_max_ms}) must be above election_min_ms "
                f"({self.election_min_ms}): equal time-outs split every vote"
            )
        if self.heal_suspect_seconds > self.heal_dead_seconds:
            raise ConfigError(
                f"heal_suspect_seconds ({self.heal_suspect_seconds}) must not be above "
                f"heal_dead_seconds ({self.heal_dead_seconds}): who is dead was suspect before"
            )
        if 0 < self.rights_age_max_seconds < RIGHTS_AGE_SECONDS_MIN:
            raise ConfigError(
                f"rights_age_max_seconds ({self.rights_age_max_seconds}) must be 0, or at least "
                f"{RIGHTS_AGE_SECONDS_MIN}: a healthy node hears the controller every 2 s"
            )
        own = [self.bound(one) for one in (self.client, self.peer, self.http)]
        if len(dict.fromkeys(own)) < len(own):
            raise ConfigError("client, peer and http must be three different addresses")
        warnings = []
        if self.tls and self.insecure_listen:
            warnings.append("insecure_listen is set and changes nothing: the ports speak TLS")
        elif self.insecure_listen:
            warnings.append(
                "insecure_listen is set and there is no TLS: whoever sees the traffic reads it, "
                "tokens too"
            )
            warnings.append(f"insecure_listen is set: whoever reaches the ports {PROTECT}")
        elif self.open_to and not self.tls:
            key, value = self.open_to
            raise ConfigError(
                f"{key} {quoted(value)} can be reached by other machines, and there is no TLS: "
                "refusing to listen on a public address without TLS. Set tls_cert, tls_key and "
                "tls_ca, use a loopback address, or set insecure_listen: true"
            )
        if self.tls and self.open_to and not self.tls_client_auth:
            warnings.append(
                f"tls_client_auth is off: whoever reaches the client or HTTP port {PROTECT}"
            )
        warnings += [
            f"keep_writes takes key prefixes, so {quoted(prefix)} selects the keys that begin with "
            "that text. Use * for every key, or remove the setting for none"
            for prefix in self.keep_writes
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
        """Whether the ports speak TLS.

        Raises:
            ConfigError: only some of the files are named.
        """
        files = {"tls_cert": self.tls_cert, "tls_key": self.tls_key, "tls_ca": self.tls_ca}
        lacking = [key for key, file in files.items() if file is None]
        if lacking and len(lacking) < len(files):
            raise ConfigError(
                f"{', '.join(lacking)} must be set too: TLS takes tls_cert, tls_key and tls_ca"
            )
        return not lacking

    @property
    def open_to(self) -> tuple[str, str] | None:
        """A setting by which other machines reach this node, and its value; None: they do not."""
        if self.listen_host != OFF:
            return None if is_loopback(self.listen_host) else ("listen_host", self.listen_host)
        for key, value in (("client", self.client), ("peer", self.peer), ("http", self.http)):
            if value != OFF and not is_loopback(host_of(value)):
                return key, value
        return None

    def bound(self, address: str) -> str:
        """Where a port of this node is opened."""
        if self.listen_host == OFF or address == OFF:
            return address
        host = f"[{self.listen_host}]" if ":" in self.listen_host else self.listen_host
        return f"{host}:{address.rpartition(':')[2]}"


TABLE: Final[Mapping[str, Key]] = {
    field.name: field.metadata["key"] for field in dataclasses.fields(NodeConfig)
}

RENAMED: Final[Mapping[str, str]] = {"keep_writes": "hinted_handoff_prefixes"}
"""The current names of settings that were renamed, by their keys in `TABLE`.

Help shows the current name, and every source accepts both. The key stays the original name, because
it is written to `node.yaml`, backups and RPC responses, which older releases must be able to read.
"""


def names_of(key: str) -> tuple[str, ...]:
    """Return the names that a setting is accepted under, the current one first."""
    return (RENAMED[key], key) if key in RENAMED else (key,)


KEY_BY_NAME: Final[Mapping[str, str]] = {name: key for key in TABLE for name in names_of(key)}


def quote_value(text: str) -> str:
    """A setting's value for a message: quoted, unless it might be a key that was given as text."""
    return HIDDEN if is_text(text) else quoted(text)

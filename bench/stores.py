"""A common interface to three-node shardkv and etcd clusters, with optional TLS and authentication.

With TLS, a cluster encrypts every port, including traffic between its nodes, and its clients log in
as a user that can read and write only the benchmark's key prefix.
"""

import asyncio
import base64
import contextlib
import json
import os
import secrets
import shutil
import ssl
import subprocess
import tempfile
import time
import urllib.request
from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from random import Random
from typing import Any, ClassVar, Final, NamedTuple

from bench.builds import ETCD_PROGRAM, BenchmarkError, Build
from bench.cluster import Running, cluster, delayed_cluster, fetch, reserved_ports
from bench.delay_proxy import PROXY_HOST, delay_proxy
from shardkv import aio
from shardkv.settings.tls import TlsFiles

OURS: Final = "shardkv"
ETCD: Final = "etcd"
HOST: Final = "127.0.0.1"
NODES: Final = 3
PREFIX: Final = "bench/"
KEYS: Final = 10_000
VALUE_BYTES: Final = 256
USER: Final = "bench"
WAIT_SECONDS_MAX: Final = 60.0
FILL_BATCH: Final = 100
ETCD_QUOTA_BYTES: Final = 8 * 1024**3
"""etcd keeps old revisions until it is compacted, and by default rejects writes at 2 GiB."""


class Certificates(NamedTuple):
    """Paths of a CA certificate, and of the certificate and key that all nodes share."""

    ca: str
    certificate: str
    key: str


class Network(NamedTuple):
    """How a cluster's nodes and clients reach each other."""

    direct_connections: bool = True
    """shardkv's setting of that name. etcd has no counterpart."""
    peer_delay_seconds: float = 0.0
    """The one-way delay between nodes."""
    read_leases: bool = False
    """shardkv's setting of that name. The etcd server does not offer lease-based reads."""


LOOPBACK: Final = Network()


class HttpRequest(NamedTuple):
    method: str
    path: str
    body: str = ""


class Cluster(ABC):
    """A running cluster. Its nodes are numbered from 0."""

    name: ClassVar[str]
    grpc_methods: ClassVar[Mapping[str, str]]
    """The gRPC paths of "put" and "get". Both stores have the key in field 1, the value in 2."""

    def __init__(self, build: Build, tls: Certificates | None) -> None:
        self.build = build
        self.tls = tls
        self._context = ssl.create_default_context(cafile=tls.ca) if tls else None

    @abstractmethod
    def pids(self) -> Mapping[str, int]:
        """Return the process ID of each node, by name."""

    @abstractmethod
    def grpc_port(self, node: int) -> int: ...

    @abstractmethod
    def http_port(self, node: int) -> int: ...

    @abstractmethod
    def http_request(self, operation: str, key: str, value: str) -> HttpRequest: ...

    @abstractmethod
    def http_headers(self) -> dict[str, str]:
        """Return the headers of an HTTP request, with the limited user's token if there is one."""

    @abstractmethod
    def blocking_client(self, node: int) -> tuple[Path, dict[str, Any]]:
        """Return the Python and the settings for a `blocking_worker.py` that connects to a node."""

    @abstractmethod
    def fill(self) -> None:
        """Write every key, so that each get finds a value."""

    @abstractmethod
    def kill(self, node: int) -> None: ...

    @abstractmethod
    def restart(self, node: int) -> None:
        """Start a killed node, and wait until it serves again."""

    @abstractmethod
    def wait_until_serving(self, node: int) -> None: ...

    @abstractmethod
    def _is_leader(self, node: int) -> bool: ...

    @abstractmethod
    def _terms(self, node: int) -> Mapping[int, int]:
        """Return the Raft term of each group on a node."""

    def terms(self) -> int:
        """Return the sum of the groups' Raft terms, which every election increases."""
        highest = Counter[int]()
        for node in range(NODES):
            highest |= Counter(_wait_for("a node's Raft terms", partial(self._terms, node)))
        return highest.total()

    def leader(self) -> int:
        """Wait until a node is the leader, and return its number."""

        def find() -> list[int]:
            for node in range(NODES):
                with contextlib.suppress(OSError):  # The node is down.
                    if self._is_leader(node):
                        return [node]
            return []

        return _wait_for(f"a leader of {self.name}", find)[0]

    def url(self, node: int) -> str:
        return f"{'https' if self.tls else 'http'}://{HOST}:{self.http_port(node)}"

    def _json(
        self, node: int, path: str, body: object = None, headers: Mapping[str, str] | None = None
    ) -> Any:
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(self.url(node) + path, data, dict(headers or {}))
        return json.loads(fetch(request, self._context))


class Shardkv(Cluster):
    """One Raft group with default settings."""

    name = OURS
    grpc_methods: ClassVar = {"put": "/shardkv.v1.Kv/Put", "get": "/shardkv.v1.Kv/Get"}

    def __init__(self, build: Build, tls: Certificates | None, running: Running) -> None:
        super().__init__(build, tls)
        self.running = running
        self._token: str | None = None

    @classmethod
    @contextlib.contextmanager
    def started(
        cls, build: Build, tls: Certificates | None = None, network: Network = LOOPBACK
    ) -> Iterator["Shardkv"]:
        environment = dict(os.environ)
        if network.read_leases:
            environment["SHARDKV_READ_LEASES"] = "true"
        if delay := network.peer_delay_seconds:
            if tls or not network.direct_connections:
                raise ValueError("a delay between nodes requires direct connections and no TLS")
            with delayed_cluster(
                NODES, delay, program=build.program, environment=environment
            ) as running:
                yield cls(build, None, running)
            return
        if not network.direct_connections:
            environment["SHARDKV_DIRECT_CONNECTIONS"] = "false"
        if tls:
            environment |= {
                "SHARDKV_TLS_CA": tls.ca, "SHARDKV_TLS_CERT": tls.certificate,
                "SHARDKV_TLS_KEY": tls.key, "SHARDKV_TLS_CLIENT_AUTH": "false",
            }  # fmt: skip
        with cluster("--groups", "1", program=build.program, environment=environment) as running:
            store = cls(build, tls, running)
            if tls:
                store._require_login(tls)
            yield store

    def _require_login(self, tls: Certificates) -> None:
        operator, user = self.running.data / "operator.token", self.running.data / "user.token"
        address = ("--endpoints", ",".join(self.running.endpoints), "--tls-ca", tls.ca)
        as_operator = ("--token-file", str(operator))
        for words in (
            ("user", "add", "operator", "--operate", "--token", str(operator)),
            ("user", "add", USER, "--write", PREFIX, "--token", str(user), *as_operator),
            ("access", "on", "--yes", *as_operator),  # for releases before 0.10.0
        ):
            run([*self.build.program, *words, *address])
        self._token = user.read_text().strip()

    def add_user(self, name: str, password: str) -> None:
        """Add a user that can write the benchmark's keys. The cluster must use TLS."""
        assert self.tls is not None
        command = [
            *self.build.program, "user", "add", name, "--write", PREFIX, "--password",
            "--endpoints", ",".join(self.running.endpoints), "--tls-ca", self.tls.ca,
            "--token-file", str(self.running.data / "operator.token"),
        ]  # fmt: skip
        run(command, stdin=password)

    def pids(self) -> Mapping[str, int]:
        return {f"n{node + 1}": self.running.pid(node) for node in range(NODES)}

    def grpc_port(self, node: int) -> int:
        return int(self.running.endpoints[node].rpartition(":")[2])

    def http_port(self, node: int) -> int:
        return self.grpc_port(node) + 2

    def http_request(self, operation: str, key: str, value: str) -> HttpRequest:
        if operation == "put":
            return HttpRequest("PUT", f"/kv/{key}", json.dumps({"value": value}))
        return HttpRequest("GET", f"/kv/{key}")

    def http_headers(self) -> dict[str, str]:
        return {"Authorization": f"Bearer {self._token}"} if self._token else {}

    def blocking_client(self, node: int) -> tuple[Path, dict[str, Any]]:
        """The client discovers the other nodes and the leader by itself."""
        settings = {"port": self.grpc_port(node), "secret": self._token}
        return self.build.python, settings

    def fill(self) -> None:
        async def put_all() -> None:
            tls = TlsFiles(self.tls.ca) if self.tls else None
            async with aio.connect(self.running.endpoints, tls=tls, token=self._token) as kv:
                for batch in _batches():
                    await asyncio.gather(*(kv.put(k.encode(), v.encode()) for k, v in batch))

        asyncio.run(put_all())

    def kill(self, node: int) -> None:
        self.running.kill(node)

    def restart(self, node: int) -> None:
        self.running.start(node)
        self.wait_until_serving(node)

    def wait_until_serving(self, node: int) -> None:
        _wait_for("the shardkv node to become ready", lambda: self._status(node)["ready"])

    def _is_leader(self, node: int) -> bool:
        return any(g["gid"] == 1 and g["role"] == "leader" for g in self._status(node)["groups"])

    def _terms(self, node: int) -> Mapping[int, int]:
        return {group["gid"]: group["term"] for group in self._status(node)["groups"]}

    def _status(self, node: int) -> Any:
        return self._json(node, "/status", headers=self.http_headers())


class Etcd(Cluster):
    """etcd with default settings, apart from a larger storage quota."""

    name = ETCD
    quota_bytes: ClassVar = ETCD_QUOTA_BYTES
    grpc_methods: ClassVar = {"put": "/etcdserverpb.KV/Put", "get": "/etcdserverpb.KV/Range"}

    def __init__(
        self, build: Build, tls: Certificates | None, port: int, data: Path, peer_host: str
    ) -> None:
        super().__init__(build, tls)
        self._peer_host = peer_host
        self._port = port
        self._data = data
        self._processes: dict[int, subprocess.Popen[bytes]] = {}
        self._password: str | None = None

    @classmethod
    @contextlib.contextmanager
    def started(
        cls, build: Build, tls: Certificates | None = None, network: Network = LOOPBACK
    ) -> Iterator["Etcd"]:
        with contextlib.ExitStack() as stack:
            port = stack.enter_context(reserved_ports())
            data = stack.enter_context(tempfile.TemporaryDirectory(prefix="etcd-bench-"))
            delay = network.peer_delay_seconds
            store = cls(build, tls, port, Path(data), PROXY_HOST if delay else HOST)
            for node in range(NODES):
                store._spawn(node)
                stack.callback(store.kill, node)
            if delay:
                peer_ports = [store.grpc_port(node) + 1 for node in range(NODES)]
                stack.enter_context(delay_proxy(peer_ports, delay))
            for node in range(NODES):
                store.wait_until_serving(node)
            if tls:
                store._require_login()
            yield store

    @staticmethod
    def version(program: str = ETCD_PROGRAM) -> str:
        return run([program, "--version"]).partition("\n")[0].rpartition(" ")[2]

    def _spawn(self, node: int) -> None:
        scheme = "https" if self.tls else "http"
        peers = [f"{scheme}://{self._peer_host}:{self.grpc_port(n) + 1}" for n in range(NODES)]
        command = [
            self.build.etcd, "--name", f"e{node}", "--data-dir", str(self._data / f"e{node}"),
            "--listen-client-urls", self.url(node), "--advertise-client-urls", self.url(node),
            "--listen-peer-urls", f"{scheme}://{HOST}:{self.grpc_port(node) + 1}",
            "--initial-advertise-peer-urls", peers[node],
            "--initial-cluster", ",".join(f"e{n}={url}" for n, url in enumerate(peers)),
            "--logger", "zap", "--log-level", "error",
            "--quota-backend-bytes", str(self.quota_bytes),
        ]  # fmt: skip
        if self.tls:
            command += [
                "--cert-file", self.tls.certificate, "--key-file", self.tls.key,
                "--peer-cert-file", self.tls.certificate, "--peer-key-file", self.tls.key,
                "--peer-trusted-ca-file", self.tls.ca,
                "--bcrypt-cost", "4",  # Shortens the logins, which are not measured.
            ]  # fmt: skip
        with (self._data / f"e{node}.log").open("ab") as log:
            self._processes[node] = subprocess.Popen(command, stdout=log, stderr=log)

    def wait_until_serving(self, node: int) -> None:
        def is_healthy() -> bool:
            for number, process in self._processes.items():
                if process.poll() is not None:
                    log = (self._data / f"e{number}.log").read_text(errors="replace")
                    raise BenchmarkError(f"etcd exited. The end of its log:\n{log[-2000:]}")
            return bool(self._json(node, "/health")["health"] == "true")

        _wait_for("etcd to become healthy", is_healthy)

    def _require_login(self) -> None:
        password = secrets.token_hex(16)
        end = PREFIX[:-1] + chr(ord(PREFIX[-1]) + 1)
        prefix = {"permType": "READWRITE", "key": _base64(PREFIX), "range_end": _base64(end)}
        for path, body in (
            ("role/add", {"name": "root"}),
            ("user/add", {"name": "root", "password": secrets.token_hex(16), "options": {}}),
            ("user/grant", {"user": "root", "role": "root"}),
            ("role/add", {"name": USER}),
            ("role/grant", {"name": USER, "perm": prefix}),
            ("user/add", {"name": USER, "password": password, "options": {}}),
            ("user/grant", {"user": USER, "role": USER}),
            ("enable", {}),
        ):
            self._json(self.leader(), f"/v3/auth/{path}", body)
        self._password = password

    def pids(self) -> Mapping[str, int]:
        return {f"e{node}": process.pid for node, process in self._processes.items()}

    def grpc_port(self, node: int) -> int:
        return self._port + 10 * node

    def http_port(self, node: int) -> int:
        return self.grpc_port(node)

    def http_request(self, operation: str, key: str, value: str) -> HttpRequest:
        if operation == "put":
            return HttpRequest("POST", "/v3/kv/put", json.dumps(_etcd_put(key, value)))
        return HttpRequest("POST", "/v3/kv/range", json.dumps({"key": _base64(key)}))

    def http_headers(self) -> dict[str, str]:
        if self._password is None:
            return {}
        login = {"name": USER, "password": self._password}
        return {"Authorization": self._json(self.leader(), "/v3/auth/authenticate", login)["token"]}

    def blocking_client(self, node: int) -> tuple[Path, dict[str, Any]]:
        settings = {"port": self.grpc_port(node), "user": USER, "secret": self._password}
        return self.build.etcd_python(), settings

    def fill(self) -> None:
        leader, headers = self.leader(), self.http_headers()
        for batch in _batches():
            puts = [{"request_put": _etcd_put(key, value)} for key, value in batch]
            self._json(leader, "/v3/kv/txn", {"success": puts}, headers)

    def compact(self) -> None:
        """Start discarding all old revisions in the background."""
        leader = self.leader()
        revision = self._json(leader, "/v3/maintenance/status", {})["header"]["revision"]
        self._json(leader, "/v3/kv/compaction", {"revision": revision})

    def kill(self, node: int) -> None:
        self._processes[node].kill()
        self._processes[node].wait()

    def restart(self, node: int) -> None:
        self._spawn(node)
        self.wait_until_serving(node)

    def _is_leader(self, node: int) -> bool:
        status = self._json(node, "/v3/maintenance/status", {})
        return bool(status.get("leader") == status["header"]["member_id"])

    def _terms(self, node: int) -> Mapping[int, int]:
        return {1: int(self._json(node, "/v3/maintenance/status", {})["raftTerm"])}


def records() -> list[tuple[str, str]]:
    """Return every key with a value. Values are random text, which JSON carries unescaped."""
    rng = Random(1)
    return [
        (f"{PREFIX}{number}", base64.b64encode(rng.randbytes(VALUE_BYTES)).decode()[:VALUE_BYTES])
        for number in range(KEYS)
    ]


def make_certificates(directory: Path) -> Certificates:
    """Create a CA and a certificate for the loopback address, as docs/security.md describes."""
    ca, ca_key, certificate, key = (
        str(directory / name) for name in ("ca.crt", "ca.key", "node.crt", "node.key")
    )
    new = "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:prime256v1 -nodes -days 90"
    run([*new.split(), "-subj", "/CN=bench-ca", "-addext", "keyUsage=critical,keyCertSign",
         "-keyout", ca_key, "-out", ca])  # fmt: skip
    run([*new.split(), "-subj", "/CN=node", "-CA", ca, "-CAkey", ca_key,
         "-addext", "basicConstraints=critical,CA:FALSE", "-addext", f"subjectAltName=IP:{HOST}",
         "-keyout", key, "-out", certificate])  # fmt: skip
    return Certificates(ca, certificate, key)


def require_programs(packages: Mapping[str, str]) -> None:
    """Raise `BenchmarkError` unless every program, given with its Debian package, is installed."""
    missing = [program for program in packages if shutil.which(program) is None]
    if missing:
        raise BenchmarkError(
            f"not found on the PATH: {', '.join(missing)}. On Debian or Ubuntu, run\n"
            f"    sudo apt-get install {' '.join(packages[program] for program in missing)}\n"
            "Alternatively, pass --no-etcd to measure shardkv alone, or select --rows: only HTTP "
            "rows need wrk, and only TLS rows need openssl."
        )


def run(command: Sequence[str], stdin: str | None = None) -> str:
    """Run a command and return its output; raise `BenchmarkError` if it fails."""
    done = subprocess.run(command, input=stdin, capture_output=True, text=True, check=False)
    if done.returncode:
        raise BenchmarkError(f"`{' '.join(command)}` failed:\n{done.stdout}{done.stderr}")
    return done.stdout


def _batches() -> Iterator[list[tuple[str, str]]]:
    every = records()
    return (every[first : first + FILL_BATCH] for first in range(0, KEYS, FILL_BATCH))


def _etcd_put(key: str, value: str) -> dict[str, str]:
    return {"key": _base64(key), "value": _base64(value)}


def _base64(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def _wait_for[T](what: str, probe: Callable[[], T]) -> T:
    """Poll until `probe` returns a true value. A network error counts as "not yet"."""
    deadline, reason = time.monotonic() + WAIT_SECONDS_MAX, ""
    while time.monotonic() < deadline:
        try:
            if found := probe():
                return found
        except OSError as error:
            reason = f": {error}"
        time.sleep(0.05)
    raise BenchmarkError(f"timed out after {WAIT_SECONDS_MAX:g} s waiting for {what}{reason}")

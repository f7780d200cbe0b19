"""Three `shardkv auto` processes with TLS and users, in a network namespace of their own."""

import json
import re
import secrets
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, field
from http.client import HTTPConnection
from pathlib import Path
from ssl import PEM_cert_to_DER_cert, create_default_context
from typing import Any, Final

from shardkv.settings.sources import variable
from shardkv.settings.tls import TlsFiles
from tests.support.certs import Authority, variables
from tests.support.containers import Namespace, require_tools
from tests.support.processes import (
    PROGRAM,
    ROOT,
    SOON,
    START_SECONDS,
    ForkServer,
    ProgramResult,
    environment,
    wait_for,
)
from tests.support.timeouts import Stopwatch

GROUPS: Final = (0, 1)
"""The controller and the only data group."""
PORT_OFFSETS: Final = {"client": 0, "peer": 1, "http": 2, "direct-client": 4, "direct-peer": 5}
FIRST_EPHEMERAL_PORT: Final = 32768
NODE_GID: Final = 54321
"""The Unix group of the nodes, by which the firewall tells them from the operator."""
PASSWORD: Final = "a long test password"


@dataclass(frozen=True)
class Profile:
    """How a cluster authenticates.

    Attributes:
        client_certificates: If false, the nodes need their secret on each other's client ports.
        external_secret: Whether `node_secret_file` replaces the secret in the node's directory.
    """

    name: str
    client_certificates: bool
    external_secret: bool


MUTUAL_TLS: Final = Profile("mutual", client_certificates=True, external_secret=True)
SERVER_TLS: Final = Profile("server", client_certificates=False, external_secret=True)
GENERATED_SECRET: Final = Profile("generated", client_certificates=False, external_secret=False)


def install(file: Path, content: bytes) -> None:
    """Rename a new file over `file`, as a deployment tool would."""
    staged = file.with_name(f"{file.name}.staged")
    staged.touch(0o600)
    staged.write_bytes(content)
    staged.replace(file)


def new_secret() -> bytes:
    return secrets.token_hex(32).encode()


@dataclass(eq=False)
class Node:
    """One node. `files` maps each setting that names a file to the node's own copy."""

    name: str
    host: str
    base_port: int
    data: Path
    output: Path
    files: dict[str, Path] = field(default_factory=dict)
    process: subprocess.Popen[bytes] | None = None

    def port(self, kind: str) -> int:
        return self.base_port + PORT_OFFSETS[kind]

    def address(self, kind: str) -> str:
        return f"{self.host}:{self.port(kind)}"

    def is_running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def install_certificate(self, files: TlsFiles) -> None:
        install(self.files["tls_key"], files.key.read_bytes())
        install(self.files["tls_cert"], files.certificate.read_bytes())

    def log_tail(self) -> str:
        lines = [f"--- {self.name} ---"]
        for file in (self.data / "node.log", self.output):
            if file.is_file():
                lines += file.read_text(errors="replace").splitlines()[-12:]
        return "\n".join(lines)


class SecureCluster:
    """The nodes and their operator's tools. Create it with `secure_cluster`."""

    def __init__(
        self, directory: Path, profile: Profile, settings: dict[str, object], stack: ExitStack
    ) -> None:
        self.directory, self.profile, self._settings = directory, profile, settings
        self.program: tuple[str, ...] = PROGRAM
        """The command with which nodes start from now on."""
        self._stack = stack
        self.namespace = stack.enter_context(closing(Namespace()))
        self.authority = Authority(directory / "ca", days=900)
        secret = new_secret()
        self.nodes = [self._provision(number, secret) for number in (1, 2, 3)]
        stack.callback(self._kill_nodes)

        operator = self.authority.sign("operator", ["operator"])
        self._context = create_default_context(cafile=operator.ca)
        self._context.load_cert_chain(operator.certificate, operator.key)
        self._endpoints = ",".join(node.address("client") for node in self.nodes)
        self.variables = variables(operator) | {
            "SHARDKV_ENDPOINTS": self._endpoints,
            "XDG_CONFIG_HOME": str(directory / "config"),
        }
        self._headers: dict[str, str] = {}
        self._shell = self.open_shell("shell")

    def _provision(self, number: int, secret: bytes) -> Node:
        name = f"n{number}"
        etc = self.directory / "etc" / name
        etc.mkdir(parents=True)
        # `auto` generates a secret only if all seeds are on one host.
        host = f"127.0.0.{10 + number}" if self.profile.external_secret else "127.0.0.1"
        data = self.directory / "var" / name
        node = Node(name, host, 25_000 + 10 * number, data, self.directory / f"{name}.out")
        issued = self.issue(node)
        contents = {
            "tls_ca": issued.ca.read_bytes(),
            "tls_cert": issued.certificate.read_bytes(),
            "tls_key": issued.key.read_bytes(),
            "admin_password_file": PASSWORD.encode(),
        }
        if self.profile.external_secret:
            contents["node_secret_file"] = secret
        for setting, content in contents.items():
            node.files[setting] = etc / setting
            install(etc / setting, content)
        return node

    def issue(self, node: Node, days: int = 90, **options: Any) -> TlsFiles:
        """Issue a certificate for a node's host, without installing it."""
        return self.authority.sign(node.name, [f"IP:{node.host}"], days=days, **options)

    def renew_certificate(self, node: Node) -> None:
        """Install a new certificate, and wait until the running node presents it."""
        files = self.issue(node)
        node.install_certificate(files)
        renewed = PEM_cert_to_DER_cert(files.certificate.read_text())
        wait_for(lambda: self.presented_certificate(node) == renewed, "the renewal", pause=0.1)

    def bootstrap(self) -> None:
        self.start(*self.nodes)
        self.wait_until_ready(*self.nodes)
        token = self.directory / "ops.token"
        created = self.cli(
            *("user", "add", "ops", "--operate", "--token", str(token)),
            SHARDKV_USER="admin",
            SHARDKV_PASSWORD=PASSWORD,
        )
        assert created.status == 0, created.err
        self.variables["SHARDKV_TOKEN_FILE"] = str(token)
        self._headers["Authorization"] = f"Bearer {token.read_text().strip()}"
        self.wait_until_healthy()

    # Processes

    def start(self, *nodes: Node) -> None:
        for node in nodes:
            assert not node.is_running()
            settings = {
                "node": node.name,
                "client": node.address("client"),
                "seeds": self._endpoints,
                "tls_client_auth": str(self.profile.client_certificates).lower(),
                "shards": 4,
                "ballast_bytes": 65_536,
                **node.files,
                **self._settings,
            }
            with node.output.open("wb") as output:
                node.process = subprocess.Popen(
                    [*self.namespace.enter, *self.program, "auto", "--data", str(node.data)],
                    stdin=subprocess.DEVNULL,
                    stdout=output,
                    stderr=output,
                    cwd=ROOT,
                    env=environment(**{variable(key): str(v) for key, v in settings.items()}),
                    group=NODE_GID,
                )

    def stop(self, *nodes: Node) -> None:
        for node in nodes:
            node.process.terminate()
        for node in nodes:
            node.process.wait(SOON)

    def restart(self, *nodes: Node) -> None:
        self.stop(*nodes)
        self.start(*nodes)
        self.wait_until_ready(*nodes)

    def recreate(self, node: Node) -> None:
        """Start a node again under the same name, without its directory."""
        self.stop(node)
        if node.data.exists():
            shutil.rmtree(node.data)
        self.start(node)
        self.wait_until_ready(node)

    def _kill_nodes(self) -> None:
        for node in self.nodes:
            if node.process is not None:
                node.process.kill()
                node.process.wait()

    # Commands

    def open_shell(self, name: str) -> ForkServer:
        """Return a runner of commands. Each thread needs its own."""
        (self.directory / name).mkdir()
        shell = ForkServer(self.directory / name, prefix=self.namespace.enter)
        return self._stack.enter_context(closing(shell))

    def cli(self, *words: str, shell: ForkServer | None = None, **env: str) -> ProgramResult:
        result = (shell or self._shell).run(*words, **self.variables, **env)
        if shell is None:
            print(f"$ shardkv {' '.join(words)}  # {result.seconds:.1f} s\n{result.err}", end="")
        return result

    def run(self, *words: str) -> None:
        """Run a command that must succeed."""
        result = self.cli(*words)
        assert result.status == 0, f"`{' '.join(words)}` failed: {result.err}"

    def wait_until_healthy(self) -> None:
        self.run("ctl", "wait", "--redundant", "--timeout", "40")

    def make_leader(self, node: Node) -> None:
        def leads_every_group() -> bool:
            others = [gid for gid in GROUPS if self.replicas(node)[gid]["role"] != "leader"]
            for gid in others:
                self.cli("ctl", "transfer", str(gid), node.name)
            return not others

        wait_for(leads_every_group, f"{node.name} leading every group", pause=0.1)

    def accepts_secret(self, node: Node, secret: bytes) -> bool:
        """Return whether a node runs an operator's command for a caller with only this secret."""
        file = self.directory / "tried.secret"
        install(file, secret)
        result = self._shell.run(
            *("user", "list", "--endpoints", node.address("client")),
            SHARDKV_TLS_CA=str(self.authority.certificate),
            SHARDKV_NODE_SECRET_FILE=str(file),
            XDG_CONFIG_HOME=self.variables["XDG_CONFIG_HOME"],
        )
        return result.status == 0

    # HTTP

    def request(
        self, node: Node, method: str, path: str, body: bytes | None = None
    ) -> tuple[int, bytes]:
        """Send a request on a new connection. The status is 0 if the connection fails."""
        address = (node.host, node.port("http"))
        with self.namespace.socket() as plain, closing(HTTPConnection(*address)) as connection:
            try:
                plain.settimeout(SOON)
                plain.connect(address)
                connection.sock = self._context.wrap_socket(plain, server_hostname=node.host)
                accept = "application/octet-stream" if path.startswith("/kv/") else "*/*"
                connection.request(method, path, body, self._headers | {"Accept": accept})
                response = connection.getresponse()
                return response.status, response.read()
            except OSError as error:
                return 0, str(error).encode()

    def get_json(self, node: Node, path: str) -> Any:
        status, body = self.request(node, "GET", path)
        assert status == 200, f"GET {path} on {node.name}: {status} {body!r}"
        return json.loads(body)

    def replicas(self, node: Node) -> dict[int, Any]:
        return {one["gid"]: one for one in self.get_json(node, "/status")["groups"]}

    def is_ready(self, node: Node) -> bool:
        return self.request(node, "GET", "/readyz")[0] == 200

    def wait_until_ready(self, *nodes: Node) -> None:
        def are_ready() -> bool:
            for node in nodes:
                assert node.is_running(), f"{node.name} cannot start: {node.output.read_text()}"
            return all(map(self.is_ready, nodes))

        watch = Stopwatch()
        wait_for(are_ready, "the started nodes being ready", START_SECONDS, pause=0.2)
        print(f"{', '.join(node.name for node in nodes)} started in {watch.seconds():.1f} s")

    def presented_certificate(self, node: Node) -> bytes:
        """Return the certificate that a new HTTPS connection receives, in DER format."""
        with self.namespace.socket() as plain:
            plain.connect((node.host, node.port("http")))
            with self._context.wrap_socket(plain, server_hostname=node.host) as secure:
                return secure.getpeercert(binary_form=True)

    # Network

    def served_ports(self, node: Node) -> set[int]:
        """Return the ports on which a node listens or has accepted a connection."""
        listing = subprocess.check_output([*self.namespace.enter, "ss", "-Hatnp"], text=True)
        sockets = re.findall(rf"(?m)^(\S+) .*?:(\d+) .*pid={node.process.pid},", listing)
        return {
            int(port)
            for state, port in sockets
            if state == "LISTEN" or int(port) < FIRST_EPHEMERAL_PORT
        }

    def block(self, port: int, action: str) -> None:
        """Block the nodes' new connections to a port. Open ones and the operator's still work."""
        self._nft(
            "add table ip test",
            "add chain ip test out { type filter hook output priority 0; }",
            f"add rule ip test out meta skgid {NODE_GID} tcp dport {port} "
            f"tcp flags & (syn | ack) == syn {action}",
        )

    def unblock(self) -> None:
        self._nft("flush table ip test")

    def _nft(self, *commands: str) -> None:
        script = "\n".join(commands) + "\n"
        command = [*self.namespace.enter, "nft", "-f", "-"]
        subprocess.run(command, input=script, text=True, check=True)


@contextmanager
def secure_cluster(
    directory: Path, profile: Profile, program: tuple[str, ...] = PROGRAM, **settings: object
) -> Iterator[SecureCluster]:
    """Yield a healthy cluster, and stop its processes afterward."""
    require_tools("nft", "ss")
    with ExitStack() as stack:
        cluster = SecureCluster(directory, profile, settings, stack)
        cluster.program = program
        cluster.bootstrap()
        yield cluster

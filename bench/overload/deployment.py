"""Start the servers and the client processes for one interface."""

import argparse
import base64
import contextlib
import secrets
import tempfile
from collections.abc import Iterator
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import Any, Final

from bench.builds import ROOT, Build
from bench.cpu_quota import CpuQuota, cpu_quota
from bench.overload.pool import OTHER_HOST
from bench.overload.workload import Workload
from bench.peers.processes import running
from bench.stores import HOST, NODES, PREFIX, Cluster, Etcd, Shardkv, make_certificates
from bench.worker_process import Worker

WORKER: Final = "bench.overload.worker"
GATEWAY: Final = "gateway"
BUSY_KEYS: Final = 4000
LIGHT_KEYS: Final = 64
DATA_BYTES_MAX: Final = 16 * 1024**2
"""With large values, the busy client uses fewer keys."""
PROBE_PATHS: Final = ("/livez", "/readyz")


@dataclass(frozen=True, slots=True)
class Deployment:
    interface: str
    store: Cluster
    servers: dict[str, int]
    """The IDs of the processes that have a quota, by name."""
    probes: list[tuple[str, str]]
    """The name of a server, and one of its health URLs."""
    quotas: dict[str, CpuQuota]
    busy: Worker
    light: Worker

    def call_both(self, method: str, *arguments: object) -> tuple[Any, Any]:
        self.light.start(method, *arguments)
        return self.busy.call(method, *arguments), self.light.result()

    def reset_clients(self) -> None:
        """Prepare the clients for another load. The last one may have changed the leader."""
        self.call_both("reset", _port(self.interface, self.store))

    def lift_quotas(self) -> None:
        for quota in self.quotas.values():
            quota.lift()

    def restore_quotas(self) -> None:
        for quota in self.quotas.values():
            quota.restore()


@contextlib.contextmanager
def deployed(interface: str, build: Build, options: argparse.Namespace) -> Iterator[Deployment]:
    """Start a cluster and two clients, write the keys, and then apply the CPU quota."""
    with contextlib.ExitStack() as stack:
        cores = options.python_quota if interface == "python" else options.quota
        node_quota = stack.enter_context(cpu_quota(cores, NODES))
        gateway_quota = stack.enter_context(cpu_quota(options.gateway_quota, 1))
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="bench-overload-")))
        tls = make_certificates(directory) if options.tls else None
        store: Cluster
        paths: tuple[str, ...]
        if interface.startswith("etcd"):
            store, paths = stack.enter_context(Etcd.started(build, tls)), ("/health",)
        else:
            store, paths = stack.enter_context(Shardkv.started(build, tls)), PROBE_PATHS
        servers = dict(store.pids())
        probes = [(name, store.url(n) + path) for n, name in enumerate(servers) for path in paths]
        port = _port(interface, store)
        if interface == "redis":
            gateway = running([_gateway_command(store, port)], [port, port + 1], directory)
            (servers[GATEWAY],) = stack.enter_context(gateway)
            scheme = "https" if options.tls else "http"
            probes += [(GATEWAY, f"{scheme}://{HOST}:{port + 1}{path}") for path in paths]
        checkout = (options.client_checkout or options.checkout) if interface == "python" else None
        busy, light = (
            stack.enter_context(
                contextlib.closing(Worker(WORKER, asdict(workload), checkout or ROOT))
            )
            for workload in _workloads(interface, store, port, options)
        )
        quotas = {name: gateway_quota if name == GATEWAY else node_quota for name in servers}
        deployment = Deployment(interface, store, servers, probes, quotas, busy, light)
        deployment.call_both("fill")
        for name, pid in servers.items():
            quotas[name].limit(pid)
        stack.callback(deployment.lift_quotas)  # The servers stop sooner without them.
        yield deployment


def _port(interface: str, store: Cluster) -> int:
    """Return the leader's port for an interface, or the gateway's, which follows a node's three."""
    if interface == "redis":
        return store.grpc_port(0) + 3
    return (store.http_port if interface == "http" else store.grpc_port)(store.leader())


def _endpoints(store: Cluster) -> list[str]:
    return list(store.running.endpoints) if isinstance(store, Shardkv) else []


def _gateway_command(store: Cluster, port: int) -> list[str]:
    command = [
        *store.build.program, "redis", "--endpoints", ",".join(_endpoints(store)),
        "--listen", f"{HOST}:{port}", "--http", f"{HOST}:{port + 1}",
    ]  # fmt: skip
    if store.tls:
        command += [
            "--listen-tls", "--no-tls-client-auth", "--tls-ca", store.tls.ca,
            "--tls-cert", store.tls.certificate, "--tls-key", store.tls.key,
        ]  # fmt: skip
    return command


def _workloads(
    interface: str, store: Cluster, port: int, options: argparse.Namespace
) -> Iterator[Workload]:
    busy_keys = min(BUSY_KEYS, DATA_BYTES_MAX // options.value_bytes)
    for name, keys, tries in (("busy", busy_keys, options.tries), ("light", LIGHT_KEYS, 1)):
        workload = Workload(
            interface=interface,
            port=port,
            endpoints=_endpoints(store),
            prefix=f"{PREFIX}{name}/",
            keys=keys,
            operation=options.operation,
            value_bytes=options.value_bytes,
            timeout=options.timeout,
            tries=tries,
            http_deadline=options.http_deadline,
            source=OTHER_HOST if name == "light" and not options.one_address else None,
            ca=store.tls.ca if store.tls else None,
        )
        yield _with_login(workload, store, name) if store.tls else workload


def _with_login(workload: Workload, store: Cluster, user: str) -> Workload:
    if not isinstance(store, Shardkv):  # etcd accepts a password only in exchange for a token.
        return replace(workload, authorization=store.http_headers()["Authorization"])
    password = secrets.token_hex(16)
    store.add_user(user, password)
    basic = base64.b64encode(f"{user}:{password}".encode()).decode()
    return replace(workload, user=user, password=password, authorization=f"Basic {basic}")

"""Emulates Helm and Kubernetes for one release of the chart, with processes as pods.

Helm's own library renders the chart. The commands, variables, mounts, probes and hooks are taken
from its output. As in Helm, a rollback reuses the manifests and hooks of the target revision.
Unlike Kubernetes, the emulator does not restart a pod that exits or wait for `minReadySeconds`.
"""

import http.client
import itertools
import json
import re
import ssl
import subprocess
from collections.abc import Iterable, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from ruamel.yaml import YAML

from tests.support.certs import Authority
from tests.support.containers import DATA, Host, Namespace, succeeded
from tests.support.processes import ROOT, wait_for

CHART = ROOT / "deploy" / "helm" / "shardkv"
HELM_PYTHON = ROOT / ".venv" / "deploy" / "bin" / "python"
DOMAIN = "shardkv-nodes.shardkv.svc"
PASSWORD = "the password of admin"
READY_SECONDS = 120
MUTABLE = frozenset(
    {"replicas", "template", "updateStrategy", "minReadySeconds"}
    | {"persistentVolumeClaimRetentionPolicy", "ordinals"}
)
"""The fields of a StatefulSet's spec that Kubernetes allows to change."""

Manifest = dict[str, Any]


class HookFailed(Exception):
    """A hook's Job failed, so Helm stopped. The message is the Job's log."""


@dataclass
class Pod:
    """A pod of the StatefulSet."""

    name: str
    template: Manifest
    ip: str
    namespace: Namespace
    process: subprocess.Popen[bytes]
    is_initializing: bool

    @property
    def container(self) -> Manifest:
        """The container that runs now."""
        return self.template["spec"]["initContainers" if self.is_initializing else "containers"][0]


class Release:
    """The release `shardkv` in the namespace `shardkv`, with the secrets that the manual asks for.

    Attributes:
        authority: The CA that signed the nodes' certificate.
        pods: The pods that exist, by ordinal.
        hook_logs: The latest log of the hook for each event, such as "pre-upgrade".
    """

    def __init__(self, host: Host) -> None:
        self.host = host
        self.pods: dict[int, Pod] = {}
        self.hook_logs: dict[str, str] = {}
        self._revisions: list[list[Manifest]] = []
        self._live: list[Manifest] = []
        self._addresses = (f"{host.subnet}.{last}" for last in itertools.count(10))
        self._secrets = {"shardkv-tls": host.directory / "tls", "auth": host.directory / "auth"}
        for directory in self._secrets.values():
            directory.mkdir()
        names = [f"*.{DOMAIN}", "shardkv.shardkv.svc", "localhost"]
        self.authority = Authority(host.directory / "ca")
        files = self.authority.sign("nodes", names)
        for name, file in (
            ("ca.crt", files.ca),
            ("tls.crt", files.certificate),
            ("tls.key", files.key),
        ):
            (self._secrets["shardkv-tls"] / name).hardlink_to(str(file))
        (self._secrets["auth"] / "admin-password").write_text(PASSWORD)
        (self._secrets["auth"] / "node-secret").write_text("5" * 64)

    # Helm

    def install(self, values: Mapping[str, Any], *, chart: Path = CHART) -> None:
        """Create the pods, without waiting for them."""
        self._revisions = [render(chart, values, "install")]
        self._apply(self._revisions[0])

    def upgrade(self, values: Mapping[str, Any], *, hooks: bool = True, wait: bool = True) -> None:
        """Raises HookFailed."""
        self._deploy(render(CHART, values, "upgrade"), "upgrade" if hooks else "", wait)

    def rollback(self, revision: int) -> None:
        """Raises HookFailed."""
        self._deploy(self._revisions[revision - 1], "rollback", True)

    def uninstall(self) -> None:
        """Delete the pods. Their volumes remain."""
        self.delete(*self.pods)
        self._live = []

    def _deploy(self, manifests: list[Manifest], action: str, wait: bool) -> None:
        self._revisions.append(manifests)
        self._run_hooks(manifests, f"pre-{action}")
        self._apply(manifests)
        self._roll(wait)
        self._run_hooks(manifests, f"post-{action}")

    def _run_hooks(self, manifests: list[Manifest], event: str) -> None:
        for job in (one for one in manifests if one["kind"] == "Job"):
            if event in job["metadata"]["annotations"]["helm.sh/hook"].split(","):
                template = job["spec"]["template"]
                (container,) = template["spec"]["containers"]
                namespace = self.host.attach(next(self._addresses))
                command, given = self._container(job["metadata"]["name"], template, container)
                done = self.host.run(namespace, command, **given)
                namespace.close()
                log = self.hook_logs[event] = (done.stdout + done.stderr).decode()
                print(f"{event}: status {done.returncode}: {log}")
                if done.returncode:
                    raise HookFailed(log)

    # The CronJob and Deployment controllers

    def run_cron_job(self) -> subprocess.CompletedProcess[bytes]:
        """Run the release's CronJob once, as `kubectl create job --from` does."""
        command, given = self._backup_container("CronJob")
        return self.host.run(self.host.attach(next(self._addresses)), command, **given)

    def start_deployment(self) -> subprocess.Popen[bytes]:
        """Start a pod of the release's Deployment. Its output is appended to `deployment.log`."""
        command, given = self._backup_container("Deployment")
        namespace = self.host.attach(next(self._addresses))
        with (self.host.directory / "deployment.log").open("ab") as log:
            return self.host.start(namespace, command, **given, stdout=log, stderr=log)

    def exec_in_deployment(self, *words: str) -> bytes:
        """Run a command with the Deployment's mounts and variables. It must succeed."""
        command, given = self._backup_container("Deployment", words)
        return succeeded(self.host.run(self.host.attach(None), command, **given))

    def _backup_container(
        self, kind: str, words: Iterable[str] = ()
    ) -> tuple[list[str], dict[str, Any]]:
        """Like `_container`, for the pod of the CronJob or the Deployment.

        A container cannot create a mount point in the machine's root directory, so the claimed
        volume is mounted below /var/lib, and the arguments and variables are changed to match.

        Args:
            words: A command to run instead of the container's own.
        """
        (owner,) = (one for one in self._live if one["kind"] == kind)
        template = owner["spec"].get("jobTemplate", owner)["spec"]["template"]
        (container,) = template["spec"]["containers"]
        command, given = self._container(owner["metadata"]["name"], template, container)
        (volume,) = (path for path in given["mounts"] if path.count("/") == 1)

        def moved(text: str) -> str:
            return f"/var/lib{text}" if Path(text).is_relative_to(volume) else text

        given["mounts"] = {moved(path): at for path, at in given["mounts"].items()}
        given["environment"] = {name: moved(text) for name, text in given["environment"].items()}
        return [moved(word) for word in words or command], given

    # The StatefulSet controller

    @property
    def _spec(self) -> Manifest:
        return _find(self._live, "StatefulSet")["spec"]

    def _apply(self, manifests: list[Manifest]) -> None:
        if self._live:
            before, after = self._spec, _find(manifests, "StatefulSet")["spec"]
            changed = {key for key in {*before, *after} if before.get(key) != after.get(key)}
            assert changed <= MUTABLE, f"Kubernetes forbids changing {changed - MUTABLE}"
        self._live = manifests
        assert self._spec["podManagementPolicy"] == "Parallel"
        self.delete(*(ordinal for ordinal in self.pods if ordinal >= self._spec["replicas"]))
        for ordinal in range(self._spec["replicas"]):
            if ordinal not in self.pods:
                self.create(ordinal)

    def _roll(self, wait: bool) -> None:
        """Update the pods from the highest down. Without `wait`, stop after the first update."""
        for ordinal in sorted(self.pods, reverse=True):
            if self.pods[ordinal].template != self._spec["template"]:
                self.delete(ordinal)
                self.create(ordinal)
            if not wait:
                return
            self.wait_ready(ordinal)

    # The kubelet

    def create(self, ordinal: int, *, ip: str | None = None, publish: bool = True) -> None:
        """Start a pod from the current template, by default at an address never used before."""
        name, template = f"shardkv-{ordinal}", self._spec["template"]
        ip = ip or next(self._addresses)
        namespace = self.host.attach(ip)
        init = template["spec"].get("initContainers")
        process = self._start(
            name, template, (init or template["spec"]["containers"])[0], namespace
        )
        self.pods[ordinal] = Pod(name, template, ip, namespace, process, bool(init))
        if publish:
            self.publish()

    def delete(self, *ordinals: int, publish: bool = True) -> None:
        """Terminate pods at the same time."""
        pods = [self.pods.pop(ordinal) for ordinal in ordinals]
        running = [pod for pod in pods if pod.process.poll() is None]
        for pod in running:
            if pre_stop := pod.container.get("lifecycle", {}).get("preStop"):
                succeeded(self._exec(pod, pre_stop["exec"]["command"]))
        for pod in running:
            pod.process.terminate()
        for pod in running:
            status = pod.process.wait(pod.template["spec"]["terminationGracePeriodSeconds"])
            assert status == 0, f"{pod.name} exited with status {status}"
        for pod in pods:
            pod.namespace.ip("link delete eth0")
            pod.namespace.close()
        if publish:
            self.publish()

    def publish(self) -> None:
        """Bring DNS up to date."""
        self.host.publish({f"{pod.name}.{DOMAIN}": pod.ip for pod in self.pods.values()})

    def volume(self, ordinal: int) -> Path:
        return self.host.directory / "volumes" / f"shardkv-{ordinal}"

    def wait_ready(self, *ordinals: int) -> None:
        """Wait for the readiness probes of these pods, or of all."""
        for ordinal in ordinals or self.pods:
            what = f"shardkv-{ordinal} is ready"
            wait_for(lambda at=ordinal: self._is_ready(at), what, READY_SECONDS, pause=0.2)

    def _is_ready(self, ordinal: int) -> bool:
        for pod in self.pods.values():
            if pod.is_initializing and pod.process.poll() == 0:
                pod.is_initializing = False
                pod.process = self._start(pod.name, pod.template, pod.container, pod.namespace)
        pod = self.pods[ordinal]
        assert pod.is_initializing or pod.process.poll() is None, f"{pod.name} has exited"
        return not pod.is_initializing and self._probe(pod) == 200

    def _probe(self, pod: Pod) -> int | None:
        probe = pod.container["readinessProbe"]["httpGet"]
        ports = {port["name"]: port["containerPort"] for port in pod.container["ports"]}
        connection = http.client.HTTPConnection(pod.ip, ports[probe["port"]])
        connection.sock = self.host.namespace.socket()
        try:
            connection.sock.settimeout(pod.container["readinessProbe"]["timeoutSeconds"])
            connection.sock.connect((pod.ip, connection.port))
            if probe["scheme"] == "HTTPS":  # the kubelet does not verify the certificate
                context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
                context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
                connection.sock = context.wrap_socket(connection.sock)
            connection.request("GET", probe["path"])
            with connection.getresponse() as response:
                return response.status
        except OSError, http.client.HTTPException:
            return None
        finally:
            connection.close()

    def _start(
        self, name: str, template: Manifest, container: Manifest, namespace: Namespace
    ) -> subprocess.Popen[bytes]:
        command, given = self._container(name, template, container)
        with (self.host.directory / f"{name}.log").open("ab") as log:
            return self.host.start(namespace, command, **given, stdout=log, stderr=log)

    def _container(
        self, pod: str, template: Manifest, container: Manifest
    ) -> tuple[list[str], dict[str, Any]]:
        """Return a container's command, and its other arguments for `Host.start`."""
        spec, variables = template["spec"], {}
        if spec.get("enableServiceLinks", True):
            for port in _find(self._live, "Service")["spec"]["ports"]:
                variables[f"SHARDKV_SERVICE_PORT_{port['name'].upper()}"] = str(port["port"])

        def expanded(text: str) -> str:
            return re.sub(r"\$\((\w+)\)", lambda found: variables.get(found[1], found[0]), text)

        for entry in container.get("env", ()):
            if "value" in entry:
                variables[entry["name"]] = expanded(entry["value"])
            else:  # the only other field is a label, which this cluster does not set
                is_name = entry["valueFrom"]["fieldRef"]["fieldPath"] == "metadata.name"
                variables[entry["name"]] = pod if is_name else ""
        volumes = {volume["name"]: self._source(volume) for volume in spec.get("volumes", ())}
        volumes["data"] = self.host.directory / "volumes" / pod
        mounts = {m["mountPath"]: volumes[m["name"]] for m in container.get("volumeMounts", ())}
        if DATA in mounts:
            mounts[DATA].mkdir(parents=True, exist_ok=True)
        command = [*container.get("command", ["shardkv"]), *container.get("args", ())]
        given = {"image": container["image"], "environment": variables, "mounts": mounts}
        return list(map(expanded, command)), given

    def _source(self, volume: Manifest) -> Path:
        if "secret" in volume:
            return self._secrets[volume["secret"]["secretName"]]
        return self.claim(volume["persistentVolumeClaim"]["claimName"])

    # kubectl

    def claim(self, name: str) -> Path:
        """Return the directory of a PersistentVolumeClaim, which is created if necessary."""
        directory = self.host.directory / "claims" / name
        directory.mkdir(parents=True, exist_ok=True)
        return directory

    def create_secret(self, name: str, files: Mapping[str, bytes]) -> None:
        """Create a Secret whose files are readable by their group, as the chart mounts them."""
        directory = self._secrets[name] = self.host.directory / name
        directory.mkdir()
        for key, content in files.items():
            (directory / key).write_bytes(content)
            (directory / key).chmod(0o440)

    def exec(self, ordinal: int, *command: str, stdin: bytes = b"") -> bytes:
        """Run a command in a pod, and return its output. It must succeed."""
        return succeeded(self._exec(self.pods[ordinal], command, stdin))

    def _exec(
        self, pod: Pod, command: Iterable[str], stdin: bytes = b""
    ) -> subprocess.CompletedProcess[bytes]:
        _, given = self._container(pod.name, pod.template, pod.container)
        return self.host.run(pod.namespace, list(command), stdin=stdin, **given)

    def shardkv(self, *words: str, stdin: bytes = b"") -> str:
        """Run `shardkv` in the first pod, with a timeout that suits a busy machine."""
        return self.exec(0, "shardkv", *words, "--timeout", "120", stdin=stdin).decode()

    def start_client(self, *command: str) -> subprocess.Popen[bytes]:
        """Start a program in a pod of its own, with the first pod's variables and certificate."""
        pod = self.pods[0]
        _, given = self._container("client", pod.template, pod.container)
        namespace = self.host.attach(next(self._addresses))
        pipes = dict.fromkeys(("stdin", "stdout"), subprocess.PIPE)
        return self.host.start(namespace, command, **given, **pipes)


def render(chart: Path, values: Mapping[str, Any], action: str) -> list[Manifest]:
    """Return the manifests and hooks of an "install" or an "upgrade"."""
    command = [HELM_PYTHON, ROOT / "deploy" / "render.py", chart, action]
    done = subprocess.run(
        command, input=json.dumps(values).encode(), capture_output=True, check=False
    )
    return [one for one in YAML(typ="safe").load_all(succeeded(done)) if one]


def _find(manifests: list[Manifest], kind: str) -> Manifest:
    (found,) = (m for m in manifests if (m["kind"], m["metadata"]["name"]) == (kind, "shardkv"))
    return found

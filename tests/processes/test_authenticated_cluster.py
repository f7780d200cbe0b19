"""Lifecycle tests for a real cluster with authentication.

They cover bootstrap, join, backup, restore and recovery, and check that no secret given to the
cluster can be found afterwards.
"""

import asyncio
import base64
import http.client
import json
import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import grpc
import pytest

from labrpc.grpc import kv_pb2 as kv
from shardkv import aio
from shardkv.access.tokens import Credential, derive_credential
from shardkv.client.credentials import read_token_file
from shardkv.client.discovery import find_cluster
from shardkv.errors import PermissionDenied
from tests.support.auth_setup import add_user, as_ops, protect
from tests.support.platforms import require_linux
from tests.support.ports import free_base_port
from tests.support.processes import (
    PROGRAM,
    SOON,
    Cluster,
    environment,
    run,
    run_program,
    running,
    wait_for,
)
from tests.support.trace_collector import PARENT, collector
from tests.support.users import basic

pytestmark = pytest.mark.long

PASSWORD = "the first password of admin"
ADMIN = {"SHARDKV_USER": "admin", "SHARDKV_PASSWORD": PASSWORD}
QUICK = {"SHARDKV_BALLAST_BYTES": "65536"}


def password_file(directory: Path) -> dict[str, str]:
    (file := directory / "admin-password").write_text(f"{PASSWORD}\n")
    return {"SHARDKV_ADMIN_PASSWORD_FILE": str(file)}


def ask(client: str, method: str, path: str, headers: dict[str, str], body: bytes = b"") -> Any:
    """Send a request to the node with this client address, and return the status and body.

    The status is 0 if nothing listens.
    """
    port = int(client.rpartition(":")[2]) + 2
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=SOON)
    try:
        connection.request(method, path, body, headers)
        answer = connection.getresponse()
        return answer.status, answer.read()
    except ConnectionError:
        return 0, b""
    finally:
        connection.close()


def bearer(shown: Credential) -> dict[str, str]:
    return {"authorization": f"Bearer {shown.token}"}


def audited(cluster: Cluster) -> list[dict[str, Any]]:
    files = [node.data / "audit.log" for node in cluster.nodes.values()]
    return [json.loads(line) for file in files for line in file.read_text().splitlines()]


def spellings(secret: bytes) -> Iterator[bytes]:
    yield from (secret, secret.hex().encode(), repr(secret)[2:-1].encode())
    for encoded in (base64.b64encode, base64.urlsafe_b64encode):
        for shift in range(3):  # the secret may start at any offset of the encoded data
            yield encoded(bytes(shift) + secret)[4:-4]


def test_secrets_never_leak_into_output_files_or_traces(tmp_path: Path) -> None:
    with collector() as (address, spans):
        settings = password_file(tmp_path) | ADMIN | {"SHARDKV_LOG_LEVEL": "debug"}
        with running(tmp_path, settings=settings | {"SHARDKV_TRACE_ENDPOINT": address}) as cluster:
            hunt(cluster, spans)


def hunt(cluster: Cluster, spans: list[bytes]) -> None:
    require_linux("/proc")
    here, backup = cluster.endpoints[0], cluster.directory / "backup"
    file = add_user(cluster, "web", "--write", "a*", "--write", "job*", **ADMIN)
    web, wrong = read_token_file(file), Credential("web", b"a wrong token of the user web..."[:32])
    mistyped, misplaced = "not the password of admin", "typed-where-the-name-belongs"
    places: dict[str, bytes] = {}

    def said(*words: str, stdin: bytes = b"", **env: str) -> int:
        ended = cluster.cli(*words, stdin=stdin, **env)
        places[f"output {len(places)} of {words}"] = ended.out + ended.err.encode()
        return ended.status

    def answered(method: str, path: str, headers: dict[str, str], body: bytes = b"") -> int:
        status, places[f"answer {len(places)} to {path}"] = ask(
            here, method, path, {"traceparent": PARENT, **headers}, body
        )
        return int(status)

    def typed(shown: Credential) -> grpc.StatusCode:
        with grpc.insecure_channel(here) as channel:
            get = channel.unary_unary("/shardkv.v1.Kv/Get", kv.GetRequest.SerializeToString)
            try:
                get(kv.GetRequest(key=b"a"), metadata=tuple(bearer(shown).items()), timeout=SOON)
            except grpc.RpcError as error:
                places[f"typed {len(places)}"] = str(error).encode()
                return error.code()
        return grpc.StatusCode.OK

    url = f"admin:{mistyped.replace(' ', '%20')}@{here}"
    assert [
        said("get", "a"),
        said("put", "a", "1", SHARDKV_TOKEN=web.token),
        said("put", "b", "1", SHARDKV_TOKEN=web.token),
        said("put", "a", "1", SHARDKV_TOKEN=wrong.token),
        said("put", "a", "1", SHARDKV_ENDPOINTS=url),
        said("login", "admin", stdin=mistyped.encode()),
        said("backup", str(backup), SHARDKV_TOKEN=web.token),
        said("backup", str(backup), **ADMIN),
        said("user", "list", "--json", **ADMIN),
        said("access", "who", **ADMIN),
        said("lock", "--token-file", str(file), "job", "--", "env"),
        said("lock", "--token-file", str(file), "job", "--", *PROGRAM, "get", "a"),
    ] == [1, 0, 1, 1, 1, 1, 1, 0, 0, 0, 0, 0]
    page = {"content-type": "application/json"}
    assert [
        answered("GET", "/readyz", {}),
        answered("GET", "/metrics", {}),
        answered("GET", "/kv/a", bearer(web)),
        answered("GET", "/kv/a", bearer(wrong)),
        answered("GET", "/kv/a", basic("admin", PASSWORD)),
        answered("GET", "/kv/a", basic("admin", mistyped)),
        answered("GET", "/kv/a", basic(misplaced, "admin")),
        answered(
            "POST", "/login", page, json.dumps({"name": "admin", "secret": PASSWORD}).encode()
        ),
        answered("POST", "/login", page, json.dumps({"name": "web", "secret": mistyped}).encode()),
        answered("POST", "/cluster/leave", bearer(web)),
        answered("GET", "/health", bearer(web)),
        answered("GET", "/cluster", bearer(web)),
    ] == [200, 401, 200, 401, 200, 401, 401, 200, 401, 403, 200, 200]
    assert (typed(web), typed(wrong)) == (grpc.StatusCode.OK, grpc.StatusCode.UNAUTHENTICATED)
    _, metrics = ask(here, "GET", "/metrics", bearer(web))
    assert b'shardkv_access_refusals_total{door="grpc"} 1.0' in metrics
    assert b"shardkv_audit_lost_total 0.0" in metrics
    salt = run(find_cluster([here], timeout=SOON)).salt
    for node in cluster.nodes.values():
        for part in ("cmdline", "environ"):
            places[f"{part} of {node.name}"] = Path(f"/proc/{node.pid}/{part}").read_bytes()
    wait_for(lambda: any(b"GET /kv/{key}" in span for span in spans), "traces")
    assert cluster.interrupt() == 0

    places |= {"metrics": metrics, "traces": b"".join(spans), "up": cluster.up_stderr().encode()}
    kept = [path for root in (cluster.data, backup) for path in root.rglob("*") if path.is_file()]
    places |= {str(path): path.read_bytes() for path in kept if path.name != "node.secret"}
    secrets = [
        *(text.encode() for text in (PASSWORD, mistyped, misplaced)),
        *(web.secret, wrong.secret, derive_credential("admin", PASSWORD, salt).secret),
        (cluster.nodes["n1"].data / "node.secret").read_bytes().strip(),
    ]

    def found(where: dict[str, bytes]) -> list[tuple[str, bytes]]:
        words = [(word, secret) for secret in secrets for word in spellings(secret)]
        return [(name, secret) for name in where for word, secret in words if word in where[name]]

    assert found(places) == []
    assert found({"its file": file.read_bytes()}), "the search must be able to find a token"
    lines = audited(cluster)
    seen = {(line["event"], line["door"], line["user"]) for line in lines}
    assert seen >= {
        *(("login", door, "web") for door in ("clients", "http", "grpc")),
        *(("refusal", door, "web") for door in ("clients", "http", "grpc")),
        ("backup", "clients", "admin"),
    }
    assert any("may not write 'b'" in line["outcome"] for line in lines)
    changes = {  # Several nodes may try to create `admin` at once.
        (line["user"].split()[0], line["what"])
        for line in lines
        if line["what"].startswith("users")
    }
    assert changes == {
        ("admin", "users: add web (write 'a', write 'job')"),
        ("node", "users: set anybody (no permissions); add admin (operate)"),
    }
    assert (cluster.nodes["n1"].data / "audit.log").stat().st_mode & 0o777 == 0o600


@contextmanager
def autos(directory: Path) -> Iterator[Any]:
    """Provide a function that starts node N with `shardkv auto`. The first is the only seed."""
    port, started = free_base_port(3), []

    def start(number: int, **env: str) -> tuple[subprocess.Popen[bytes], str]:
        client = f"127.0.0.1:{port + 10 * number}"
        words = ["auto", "--node", f"kv-{number}", "--client", client, "--log-to", "stderr"]
        words += ["--seeds", f"127.0.0.1:{port}", "--data", f"{directory}/kv-{number}/node"]
        with (directory / f"kv-{number}.log").open("wb") as log:
            given = environment(**QUICK, **env)
            started.append(subprocess.Popen([*PROGRAM, *words], stderr=log, env=given))
        return started[-1], client

    try:
        yield start
    finally:
        for process in started:
            process.kill()
            process.wait()


def test_cluster_bootstraps_with_auth_and_admits_nodes_with_its_secret(
    tmp_path: Path,
) -> None:
    (secret := tmp_path / "secret").write_text("s" * 32)
    (other := tmp_path / "other").write_text("o" * 32)
    own = {"SHARDKV_NODE_SECRET_FILE": str(secret), **password_file(tmp_path)}
    with autos(tmp_path) as start:
        _, here = start(0, **own)
        said: set[int] = set()
        wait_for(lambda: said.add(ask(here, "GET", "/status", {})[0]) or 401 in said, "users")
        assert said <= {0, 503, 401}, "an unauthenticated client must never be admitted"
        asks = {"SHARDKV_ENDPOINTS": here, "XDG_CONFIG_HOME": str(tmp_path)}
        assert run_program("put", "a", "1", "--timeout", "20", **asks, **ADMIN).status == 0

        for given in ({}, {"SHARDKV_NODE_SECRET_FILE": str(other)}):
            assert start(1, **given)[0].wait(SOON) == 2
            assert "give it the node secret" in (tmp_path / "kv-1.log").read_text()
            assert not (tmp_path / "kv-1" / "node").exists()
        start(1, **own), start(2, **own)

        def copies() -> bool:
            metrics = ask(here, "GET", "/metrics", basic("admin", PASSWORD))[1]
            return all(b'shardkv_raft_voters{group="%d"} 3.0' % gid in metrics for gid in (0, 1))

        wait_for(copies, "three copies", 60, pause=0.2)
        assert run_program("ctl", "wait", "--timeout", "20", **asks, **own).status == 0


def test_users_survive_a_restore_and_quorum_loss_recovery(tmp_path: Path) -> None:
    with running(tmp_path / "old") as cluster:
        protect(cluster)
        web = add_user(cluster, "web", "--write-all")
        as_ops(cluster, "put", "a", "1")
        as_ops(cluster, "backup", str(backup := tmp_path / "backup"))
        as_ops(cluster, "user", "remove", "web")
        as_ops(cluster, "ctl", "verify")
        here, n1 = cluster.endpoints[0], cluster.nodes["n1"].data
        assert cluster.token is not None
        ops = bearer(read_token_file(cluster.token))

        for name in ("n2", "n3"):
            cluster.kill(name)
            shutil.rmtree(cluster.nodes[name].data)
        as_ops(cluster, "ctl", "recover", "plan", "0")
        cluster.kill("n1")
        os.utime(n1 / "access", (0, 0))  # backdate the last contact with the controller
        cluster.settings["SHARDKV_RIGHTS_AGE_MAX_SECONDS"] = "600"
        cluster.restart("n1")
        wait_for(lambda: "unreachable for longer" in (n1 / "node.log").read_text(), "old rights")
        assert ask(here, "GET", "/status", ops)[0] == 503
        assert ask(here, "GET", "/livez", {})[0] == 200
        apply = ("ctl", "recover", "apply", "--cluster", cluster.cluster.hex(), "--timeout", "20")
        ended = cluster.cli(*apply, "0", SHARDKV_NODE_SECRET_FILE=str(n1 / "node.secret"))
        assert (ended.status, "of the user table" in ended.err) == (0, True), ended
        wait_for(lambda: ask(here, "GET", "/status", ops)[0] == 200, "the users again")
        as_ops(cluster, *apply, "1")
        assert as_ops(cluster, "get", "a").out.strip() == b"1"
        assert cluster.cli("get", "a", SHARDKV_TOKEN_FILE=str(web)).status == 1

        init = ("init", "--node", "n4", "--join", here, "--data", str(tmp_path / "far" / "n4"))
        refused = cluster.cli(*init)
        assert (refused.status, "give it the node secret" in refused.err) == (2, True), refused
        assert cluster.cli(*init, "--node-secret-file", str(n1 / "node.secret")).status == 0

        restored = Cluster(tmp_path / "new")
        flags = ("--data", str(restored.data), "--base-port", str(restored.base_port))
        assert "2 users with the permissions" in cluster.cli("restore", str(backup), *flags).err
    try:
        alone = restored.start_node(restored.data / "n2")  # it cannot reach the controller
        there = f"127.0.0.1:{restored.base_port + 10}"
        assert wait_for(lambda: ask(there, "GET", "/status", {})[0], "n2", 60) == 401
        alone.send_signal(signal.SIGINT)
        alone.wait(SOON)
        restored.start("--nodes", "3")

        async def read() -> None:
            async with aio.connect(restored.endpoints, token=web) as store:
                assert await store.get(b"a") == b"1"
            with pytest.raises(PermissionDenied):
                await aio.connect(restored.endpoints).__aenter__()

        asyncio.run(read())
    finally:
        restored.close()

"""Loads a shared store from several processes, and grows it into a cluster as the manual says."""

import shutil
from contextlib import closing
from functools import partial
from pathlib import Path

import pytest

from tests.combined.alarms import check_logs, monitoring
from tests.combined.clients import STEP_SECONDS, client_processes, timed
from tests.combined.operations import (
    check_value_files,
)
from tests.support import documented_procedures
from tests.support.processes import Cluster, wait_for
from tests.support.promotion import follow_procedure, separate_machines
from tests.support.shared_stores import nodes_under

pytestmark = [pytest.mark.long, pytest.mark.timeout(3 * STEP_SECONDS)]


def test_a_loaded_shared_store_grows_into_a_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(documented_procedures, "COMMAND_SECONDS_MAX", STEP_SECONDS)
    original = tmp_path / "original"
    with (
        closing(Cluster(tmp_path)) as cluster,
        separate_machines(cluster) as machines,
        client_processes() as clients,
    ):
        clients.call("open", str(original))
        with timed("load"):
            clients.start_load()
            clients.finish()
        clients[0].call("verify")
        clients.call("close")
        with timed("exit of the shared node"):
            wait_for(lambda: not nodes_under(original), "the exit of the shared node", pause=0.1)
        check_value_files([original])

        store = shutil.copytree(original, machines["n1"].directory / "store")
        with timed("procedure"):
            follow_procedure(machines)

        home, exported = machines["client"].directory, machines["client"].exported
        files = {name: str(home / file) for name, file in exported.items() if "_TLS_" in name}
        variables = exported | files
        clients.call("connect", variables | {"SHARDKV_TOKEN_FILE": str(home / "web.token")})
        cluster.endpoints = exported["SHARDKV_ENDPOINTS"].split(",")
        login = {"SHARDKV_USER": "ops", "SHARDKV_PASSWORD": "a long password of yours"}
        operator = partial(cluster.cli, **variables, **login)
        with timed("ctl verify"):
            compared = operator("ctl", "verify", "--timeout", str(STEP_SECONDS))
        assert compared.status == 0, compared
        with monitoring(operator):
            clients.start_load(0.05)
            clients.finish()
        directories = [store, *(machines[name].directory / "node" for name in ("n2", "n3"))]
        check_value_files(directories)

        (first_node,) = machines["n1"].background
        first_node.kill()
        first_node.wait()
        clients.verify()
        clients.check_lock()
        # The command that adds the first operator is anonymous, and waits until nodes reject it.
        check_logs(directories, r"rejected .*\[unauthenticated\]")

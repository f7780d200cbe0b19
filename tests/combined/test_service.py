"""Takes the example service through a schema change, a restore and growth into a cluster."""

import os
import subprocess
from contextlib import closing
from pathlib import Path
from typing import Final

import pytest

import shardkv
from tests.combined.clients import timed
from tests.combined.service import Service, key_of, load_release_1
from tests.support import documented_procedures
from tests.support.processes import PROGRAM, Cluster, environment, wait_for
from tests.support.promotion import follow_procedure, separate_machines
from tests.support.shared_stores import kill_node

CUSTOMERS: Final = int(os.environ.get("COMBINED_RECORDS") or 20_000)
STEP_SECONDS: Final = 120 + CUSTOMERS // 1_000

pytestmark = [pytest.mark.long, pytest.mark.timeout(4 * STEP_SECONDS)]


def run(*words: object) -> None:
    subprocess.run([*PROGRAM, *map(str, words)], env=environment(), check=True)


def migrate_under_kills(service: Service, kv: shardkv.Store, store: Path) -> None:
    customers = kv.view("customer/")
    migration = service.spawn("booking_service.py", "migrate")
    wait_for(lambda: customers[key_of(0)].get("referral_code"), "the migration", STEP_SECONDS)
    assert migration.poll() is None, "the migration is too fast"
    kill_node(store)
    service.kill_and_restart()
    code = customers[key_of(0)]["referral_code"]

    assert service.spawn("booking_service.py", "migrate").wait(STEP_SECONDS) == 0
    assert customers[key_of(0)]["referral_code"] == code


def test_the_example_service_loses_nothing_on_its_way_to_a_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(documented_procedures, "COMMAND_SECONDS_MAX", STEP_SECONDS)
    store, backup = tmp_path / "store", tmp_path / "backups"
    service = Service(tmp_path, CUSTOMERS, STEP_SECONDS)
    with timed(f"load of {CUSTOMERS} customers"), shardkv.open(store) as kv:
        load_release_1(kv, CUSTOMERS)

    with (
        shardkv.open(store, shared=True, timeout=STEP_SECONDS) as kv,
        service.running({"SHARDKV_ENDPOINTS": str(store)}),
    ):
        with timed("index builds, migration and backup"), service.taking_bookings():
            with timed("migration"):
                migrate_under_kills(service, kv, store)
            before_backup = set(service.booked)
            with timed("backup"):
                run("backup", backup, "--endpoints", store)
        with timed("verification"):
            service.verify(kv)
    shardkv.wait_until_closed(store)

    with closing(Cluster(tmp_path)) as cluster, separate_machines(cluster) as machines:
        with timed("restore"):
            run("restore", backup, "--data", tmp_path / "restored")
        restored = (tmp_path / "restored/embedded").rename(machines["n1"].directory / "store")
        with shardkv.open(restored) as kv:
            service.rewind(kv, before_backup)
        with timed("growth"):
            follow_procedure(machines)

        home, exported = machines["client"].directory, machines["client"].exported
        files = {name: str(home / file) for name, file in exported.items() if "_TLS_" in name}
        variables = exported | files | {"SHARDKV_TOKEN_FILE": str(home / "web.token")}
        for name, value in variables.items():
            monkeypatch.setenv(name, value)
        with shardkv.connect(timeout=STEP_SECONDS) as kv, service.running(variables):
            with service.taking_bookings():
                (first_node,) = machines["n1"].background
                first_node.kill()
                service.wait_for_bookings()
                service.kill_and_restart()
            with timed("verification without the first node"):
                service.verify(kv)
    print(f"{len(service.booked)} bookings")

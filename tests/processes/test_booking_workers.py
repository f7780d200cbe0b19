"""Tests for the example service's queue while its worker processes are repeatedly killed."""

import random
import subprocess
import sys
from collections import defaultdict
from itertools import pairwise
from pathlib import Path
from uuid import UUID

import pytest

from tests.support.processes import ROOT, environment, running, wait_for
from tests.support.web_examples import EXAMPLES, booking_service, reservation

pytestmark = pytest.mark.long

JOBS = 40
VISIBILITY_SECONDS = 2
WORKER = f"""
import os, sys, time
from datetime import timedelta
sys.path.insert(0, {str(EXAMPLES)!r})
import booking_service as service

def claim_job(claim=service.claim_job):
    began = time.time()
    if key := claim():
        os.write(1, f"{{key}} {{began}} {{time.time()}}\\n".encode())
    return key

service.claim_job = claim_job
service.send_invoice = lambda key, booking: time.sleep(0.1)
service.VISIBILITY_TIMEOUT = timedelta(seconds={VISIBILITY_SECONDS})
service.work()
"""


def test_killed_workers_neither_lose_nor_share_nor_repeat_jobs(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng, log, customer = random.Random(1), tmp_path / "claims", UUID(int=0)
    with running(tmp_path / "jobs", nodes=1, replicas=1, groups=2) as cluster:
        endpoints = ",".join(cluster.endpoints)
        monkeypatch.setenv("SHARDKV_ENDPOINTS", endpoints)
        service = booking_service()

        def worker() -> "subprocess.Popen[bytes]":
            env = environment(SHARDKV_ENDPOINTS=endpoints)
            with log.open("ab") as out:
                return subprocess.Popen(
                    [sys.executable, "-c", WORKER], env=env, cwd=ROOT, stdout=out
                )

        with service.kv:
            service.create_indexes()
            account = service.key_of("acme", customer)
            service.customers[account] = service.Customer(tenant="acme", name="A", email="a@b")
            for number in range(JOBS):
                body = reservation(customer, 0, 1, room=str(number), price=number + 1)
                service.book("acme", UUID(int=number), service.Reservation(**body))
            workers = [worker() for _ in range(3)]
            try:
                for left in range(JOBS - 4, JOBS - 28, -4):
                    wait_for(lambda left=left: len(service.jobs) <= left, "some more jobs", 60)
                    victim = workers.pop(rng.randrange(len(workers)))
                    victim.kill()
                    victim.wait()
                    workers.append(worker())
                wait_for(lambda: not service.jobs, "the last job", 60)
            finally:
                for one in workers:
                    one.kill()
                    one.wait()
            total = sum(booking.price for booking in service.bookings.values())
            assert service.customers[account].balance == total

    claims = defaultdict(list)
    for key, began, ended in map(str.split, log.read_text().splitlines()):
        claims[key].append((float(began), float(ended)))
    assert len(claims) == JOBS
    repeated = [pair for times in claims.values() for pair in pairwise(times)]
    assert repeated, "no worker was killed while it held a job"
    assert all(ended - began >= VISIBILITY_SECONDS for (began, _), (_, ended) in repeated)

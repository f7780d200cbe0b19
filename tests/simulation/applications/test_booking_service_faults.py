"""Runs `docs/examples/booking_service.py` under faults, and shows that each check can fail."""

import random
import time
from collections import defaultdict
from contextlib import suppress
from datetime import UTC, datetime
from decimal import Decimal
from functools import partial
from itertools import combinations, count, pairwise
from uuid import UUID

import pytest
from fastapi.testclient import TestClient

import shardkv
from tests.support.app_examples import failing_seeds
from tests.support.web_examples import booking_service, reservation

pytestmark = pytest.mark.long

CUSTOMERS = [UUID(int=number) for number in range(2)]
PRICE = Decimal("0.10")


class Tenant:
    """A user of the HTTP API, who retries every request that gets 503."""

    def __init__(self, service):
        service.create_indexes()
        self.headers = {"Authorization": f"Bearer {service.add_tenant('acme')}"}
        for id in CUSTOMERS:
            contact = {"name": "-", "email": f"{id}@example.org"}
            self.request(service, "PUT", f"/customers/{id}", contact)

    def request(self, service, method, path, body=None, headers=None):
        client = TestClient(service.app, headers=self.headers)
        while (got := client.request(method, path, json=body, headers=headers)).status_code == 503:
            time.sleep(1)
        return got

    def book(self, service, number, start, end, customer=CUSTOMERS[0]):
        body = reservation(customer, start, end)
        status = self.request(service, "PUT", f"/bookings/{UUID(int=number)}", body).status_code
        assert status in {200, 409}
        return status == 200

    def add_tag(self, service, id, tag):
        """Edit a customer until it has the tag, and return each referral code that was seen."""
        codes = set()
        while True:
            got = self.request(service, "GET", f"/customers/{id}")
            customer = got.json()
            codes.add(customer.get("referral_code"))
            if tag in customer["tags"]:
                return codes - {None}
            customer["tags"].append(tag)
            headers = {"If-Match": got.headers["ETag"]}
            put = self.request(service, "PUT", f"/customers/{id}", customer, headers)
            if put.status_code == 200:
                return codes - {None}
            assert put.status_code == 412


def check_bookings(sim, service, _):
    tenant, wanted = Tenant(service), {}
    for number in range(6):
        start = random.randrange(5)
        wanted[number] = (start, start + random.randint(1, 3))

    def guest(numbers, kv):
        return [number for number in numbers if tenant.book(service, number, *wanted[number])]

    def overlap(one, other):
        return wanted[one][0] < wanted[other][1] and wanted[other][0] < wanted[one][1]

    results = sim.run(*[partial(guest, (first, first + 3)) for first in range(3)], restart=True)

    booked = sorted(number for numbers in results for number in numbers)
    assert not any(overlap(*pair) for pair in combinations(booked, 2)), "a double booking"
    assert all(any(overlap(number, other) for other in booked) for number in wanted)
    assert list(service.bookings) == [f"acme/{UUID(int=number)}" for number in booked]
    assert list(service.jobs) == list(service.bookings), "a booking has no job"


def check_queue(sim, service, _):
    tenant, claims, numbers, claim_job = (
        Tenant(service),
        defaultdict(list),
        count(),
        service.claim_job,
    )
    for number in range(4):
        tenant.book(service, number, number, number + 1)

    def recorded_claim():
        started = datetime.now(UTC)
        if key := claim_job():
            claims[key].append(started)
        return key

    def send_invoice(key, booking):
        time.sleep(1)
        if next(numbers) == 0:  # Every seed has one worker that never returns, besides its faults.
            time.sleep(1e6)

    service.claim_job, service.send_invoice = recorded_claim, send_invoice
    try:
        for _ in range(3):
            sim.start(lambda kv: service.work(), restart=True)
        sim.eventually(lambda: not service.jobs, timeout=300)
        sim.run(lambda kv: None)  # This waits for the stalled workers.
    finally:
        service.claim_job = claim_job

    assert len(claims) == 4 and max(map(len, claims.values())) > 1
    for times in claims.values():
        gaps = [(later - earlier).total_seconds() for earlier, later in pairwise(sorted(times))]
        assert min(gaps, default=30) > 29.9, "two workers held a job at once"
    assert service.customers[f"acme/{CUSTOMERS[0]}"].balance == 4 * PRICE, "a wrong balance"


def check_rolling_deployment(sim, new, old):
    tenant, codes = Tenant(old), defaultdict(set)

    def user(service, name, hour, kv):
        for number, id in enumerate(CUSTOMERS, hour):
            codes[id] |= tenant.add_tag(service, id, name)
            assert tenant.book(service, number, number, number + 1, id)

    def migrate(kv):
        time.sleep(random.uniform(0, 0.02))
        while True:
            with suppress(shardkv.Unavailable, shardkv.OutcomeUnknown):
                new.customers.migrate(new.add_referral_code)
                break
        for id in CUSTOMERS:
            codes[id] |= tenant.add_tag(new, id, "migrated")

    for service in (old, new):
        sim.start(lambda kv, service=service: service.work(), restart=True)
    sim.run(partial(user, old, "old", 0), partial(user, new, "new", 10), migrate, restart=True)
    sim.eventually(lambda: not new.jobs, timeout=300)

    for id in CUSTOMERS:
        customer = new.customers[f"acme/{id}"]
        assert sorted(customer.tags) == ["migrated", "new", "old"], "an edit was lost"
        assert customer.balance == 2 * PRICE, "a wrong balance"
        assert codes[id] == {customer.referral_code}, "a referral code was lost"


CHECKS = {
    "bookings": check_bookings,
    "queue": check_queue,
    "deployment": check_rolling_deployment,
}
NEW, OLD = booking_service(), booking_service(release=1)


@pytest.mark.shardkv_sim(seeds=2)
@pytest.mark.parametrize("name", CHECKS)
def test_the_service_keeps_its_invariants_under_faults(shardkv_sim, name):
    CHECKS[name](shardkv_sim, NEW, OLD)


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, id=f"{name}-{mode}", marks=pytest.mark.shardkv_sim(**options))
        for name in CHECKS
        for mode, options in {
            "node": {"seeds": 15},
            "cluster": {"seeds": 5, "cluster": True},
        }.items()
    ],
)
def test_the_service_keeps_its_invariants_with_more_seeds(shardkv_sim, name):
    CHECKS[name](shardkv_sim, NEW, OLD)


MISTAKES = {
    "a double booking": ("bookings", "kv.transact(reserve)", "reserve(None)"),
    "a booking has no job": (
        "bookings",
        "jobs[key] = Job(visible_at=datetime.now(UTC))\n\n    kv.transact(reserve)",
        "return True\n\n    if kv.transact(reserve): jobs[key] = Job(visible_at=datetime.now(UTC))",
    ),
    "two workers held a job": ("queue", "attempts * VISIBILITY_TIMEOUT", "timedelta(seconds=0.1)"),
    "a wrong balance": ("queue", "if jobs.delete(key):", "if jobs.delete(key) or True:"),
    "the check returned False": (  # The job of the worker that never returns stays hidden.
        "queue",
        "now + attempts * VISIBILITY_TIMEOUT",
        "now + timedelta(days=1)",
    ),
    "an edit was lost": (
        "deployment",
        "def add_referral_code(",
        "customers.migrate = lambda f: [customers.put(key, Customer(**new))"
        " for key, old in customers.items() if (new := f(dict(old)))]\ndef add_referral_code(",
    ),
    "a referral code was lost": (
        "deployment",
        "customers.put(key, customer, if_version=version)",
        "kv.put('customer/' + key, customer.model_dump_json(), if_version=version)",
    ),
}


@pytest.mark.parametrize("symptom", MISTAKES)
def test_the_checks_find_a_mistake_in_the_service(symptom, monkeypatch):
    monkeypatch.setenv("SHARDKV_ENDPOINTS", "production.invalid:7400")
    name, *edit = MISTAKES[symptom]
    new, old = (booking_service(release=release, edit=tuple(edit)) for release in (2, 1))

    failures = failing_seeds(lambda sim: CHECKS[name](sim, new, old), range(60))

    assert any(symptom in str(outcome.failure) for _, outcome in failures)

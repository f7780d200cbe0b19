"""Tests for the HTTP API and the worker of `docs/examples/booking_service.py`, without faults."""

from datetime import UTC, datetime
from decimal import Decimal
from uuid import UUID

import pytest
from fastapi.testclient import TestClient

import shardkv
from tests.support.web_examples import booking_service, reservation

ADA, BOB = UUID(int=1), UUID(int=2)
CONTACT = {"name": "Ada", "email": "ada@example.org"}


@pytest.fixture
def service(monkeypatch):
    with shardkv.open(":memory:", shards=2) as kv:
        monkeypatch.setattr(shardkv, "connect", lambda lazy: kv)
        service = booking_service()
        service.PAGE_SIZE = 2
        service.create_indexes()
        yield service


def sign_in(service, tenant):
    headers = {"Authorization": f"Bearer {service.add_tenant(tenant)}"}
    return TestClient(service.app, headers=headers)


@pytest.fixture
def acme(service):
    with sign_in(service, "acme") as client:
        assert client.put(f"/customers/{ADA}", json=CONTACT).status_code == 200
        yield client


def book(client, number, start, end, **more):
    body = reservation(ADA, start, end, **more)
    return client.put(f"/bookings/{UUID(int=number)}", json=body).status_code


@pytest.mark.long
def test_a_room_is_booked_only_while_it_is_free(service, acme):
    assert [book(acme, 1, 10, 12), book(acme, 2, 14, 16)] == [200, 200]

    overlapping = [(9, 11), (11, 13), (10, 11), (9, 13), (12, 15), (8, 20)]
    assert {book(acme, 3, *hours) for hours in overlapping} == {409}
    assert book(acme, 3, 0, 13, starts="2100-01-01T12:30+01:00") == 409
    assert [book(acme, 3, 12, 14), book(acme, 4, 10, 12, room="red")] == [200, 200]
    assert [book(acme, 1, 10, 12), book(acme, 1, 20, 21)] == [200, 409]  # a retry, and a reused ID
    assert len(service.bookings) == len(service.jobs) == 4


def test_bookings_are_listed_in_pages_with_a_total(acme):
    for number, start in enumerate((12, 10, 11)):
        book(acme, number, start, start + 1)

    first = acme.get("/bookings", params={"room": "blue"}).json()
    last = acme.get("/bookings", params={"room": "blue", "token": first["token"]}).json()

    items = first["items"] + last["items"]
    assert [(UUID(item["id"]).int, item["price"]) for item in items] == [
        (number, "0.10") for number in (1, 2, 0)
    ]
    assert (first["total"], last["total"], last["token"]) == (3, 3, None)


def test_customers_are_found_by_a_tag_in_the_order_of_their_balances(service, acme):
    rows = [("acme", "vip", "9.50"), ("acme", "vip", "10"), ("acme", "new", "5"), ("b", "vip", "7")]
    for number, (tenant, tag, balance) in enumerate(rows, 10):
        service.customers[service.key_of(tenant, UUID(int=number))] = service.Customer(
            name="-", email=f"{number}@x", tenant=tenant, tags=["any", tag], balance=balance
        )

    found = acme.get("/customers?tag=vip").json()

    assert ([item["balance"] for item in found["items"]], found["total"]) == (["10", "9.50"], 2)


def test_a_customer_is_changed_only_with_its_current_etag(acme):
    def rename(name, **headers):
        return acme.put(f"/customers/{ADA}", json=CONTACT | {"name": name}, headers=headers)

    current = {"If-Match": acme.get(f"/customers/{ADA}").headers["ETag"]}
    changed = rename("Augusta", **current)

    assert [rename("A", **current).status_code, rename("B").status_code] == [412, 412]
    stored = acme.get(f"/customers/{ADA}")
    assert (stored.json()["name"], stored.headers["ETag"]) == ("Augusta", changed.headers["ETag"])


def test_an_address_is_unique_within_its_tenant_regardless_of_case(service, acme):
    contact = CONTACT | {"email": "Ada@EXAMPLE.org"}

    assert acme.put(f"/customers/{BOB}", json=contact).status_code == 409
    assert sign_in(service, "other").put(f"/customers/{BOB}", json=contact).status_code == 200


@pytest.mark.long
def test_a_tenant_reaches_no_other_tenant_through_a_key_a_body_or_a_token(service, acme):
    for number in range(3):
        book(acme, number, number, number + 1)
    token = acme.get("/bookings?room=blue").json()["token"]
    before = dict(service.customers.items()), dict(service.bookings.items())
    other = sign_in(service, "acm")  # Its name is a prefix of the first tenant's.

    assert other.get(f"/customers/{ADA}").status_code == 404
    assert other.get(f"/customers/..%2Facme%2F{ADA}").status_code == 404
    assert book(other, 0, 0, 1) == 422
    assert other.get("/bookings?room=blue&tenant=acme").json()["total"] == 0
    assert other.get("/bookings", params={"room": "blue", "token": token}).status_code == 400
    created = other.put(f"/customers/{ADA}", json=CONTACT | {"tenant": "acme", "balance": "-9"})
    assert (created.json()["tenant"], created.json()["balance"]) == ("acm", "0")
    assert book(other, 0, 0, 1, tenant="acme") == 200
    assert before == (dict(service.customers.scan("acme/")), dict(service.bookings.scan("acme/")))
    with pytest.raises(ValueError, match="name"):
        service.add_tenant("acme/x")


def test_bad_requests_are_rejected_and_store_nothing(service, acme):
    for headers in ({"Authorization": ""}, {"Authorization": "Bearer acme"}):
        assert acme.get(f"/customers/{ADA}", headers=headers).status_code == 401
    assert acme.get("/bookings?room=blue&token=x").status_code == 400
    assert book(acme, 1, 10, 10) == 422
    for bad in ({"price": "0.001"}, {"price": "NaN"}, {"ends": "2100-01-02"}, {"room": "x" * 5000}):
        assert book(acme, 1, 10, 11, **bad) == 422
    assert not service.bookings and not service.jobs


def test_a_failing_job_waits_while_the_others_are_billed_exactly(service, acme):
    for number in range(4):
        book(acme, number, number, number + 1)
    poison, sent = f"acme/{UUID(int=0)}", []

    def send_invoice(key, booking):
        sent.append(key)
        if key == poison:
            raise RuntimeError("the provider rejects this invoice")

    def claim_or_stop(claim=service.claim_job):
        return claim() or next(iter(()))

    service.send_invoice, service.claim_job = send_invoice, claim_or_stop
    with pytest.raises(StopIteration):
        service.work()
    service.bill(sent[-1])  # as a worker does that stalled for longer than the visibility timeout

    assert service.customers[f"acme/{ADA}"].balance == Decimal("0.30")
    assert list(service.jobs) == [poison]
    assert service.jobs[poison].visible_at > datetime.now(UTC)


def test_a_worker_ends_on_a_permanent_error(service):
    service.kv.close()

    with pytest.raises(shardkv.Closed):
        service.work()

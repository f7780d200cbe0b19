"""Runs the manual's example service as processes, with a caller and a model of its bookings."""

import random
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from hashlib import sha256
from itertools import batched, count
from pathlib import Path
from threading import Event
from typing import Final
from uuid import UUID

import httpx2

import shardkv
from tests.support.ports import free_base_port
from tests.support.processes import ROOT, environment, wait_for

EXAMPLES: Final = ROOT / "docs/examples"
TENANTS: Final = ("acme", "globex", "initech")
PRICE: Final = Decimal("19.99")
FIRST_HOUR: Final = datetime(2100, 1, 1, tzinfo=UTC)


def tenant_of(customer: int) -> str:
    return TENANTS[customer % len(TENANTS)]


def key_of(customer: int) -> str:
    return f"{tenant_of(customer)}/{UUID(int=customer)}"


def load_release_1(kv: shardkv.Store, customers: int) -> None:
    """Store tenants whose API keys are their names, and customers without a referral code."""
    kv.view("api-key/", "text").put_many({sha256(t.encode()).hexdigest(): t for t in TENANTS})
    for numbers in batched(range(customers), 10_000, strict=False):
        kv.view("customer/").put_many(
            {
                key_of(number): {
                    "name": f"Customer {number}",
                    "email": f"Customer{number}@example.org",
                    "tags": ["vip"] * (number % 10 == 0),
                    "tenant": tenant_of(number),
                    "balance": "0",
                }
                for number in numbers
            }
        )


class Service:
    """A server and two workers.

    Attributes:
        booked: The customer of each booking that the server has acknowledged.
    """

    def __init__(self, directory: Path, customers: int, seconds: float) -> None:
        self._port, self._customers, self._seconds = free_base_port(1), customers, seconds
        self._log = directory / "service.log"
        self._variables: dict[str, str] = {}
        self._processes: list[subprocess.Popen[bytes]] = []
        self._numbers, self._random = count(), random.Random(0)
        self.booked: dict[int, int] = {}

    def spawn(self, *arguments: str) -> subprocess.Popen[bytes]:
        with self._log.open("ab") as log:
            process = subprocess.Popen(
                [sys.executable, *arguments],
                cwd=EXAMPLES,
                env=environment(PYTHONPATH=str(ROOT), **self._variables),
                stdout=log,
                stderr=log,
            )
        self._processes.append(process)
        return process

    @contextmanager
    def running(self, variables: dict[str, str]) -> Iterator[None]:
        self._variables = variables
        try:
            self.kill_and_restart()
            yield
        finally:
            self._kill()

    def kill_and_restart(self) -> None:
        self._kill()
        self.spawn(
            "-m", "uvicorn", "booking_service:app", f"--port={self._port}", "--no-access-log"
        )
        for _ in range(2):
            self.spawn("booking_service.py", "work")

    def _kill(self) -> None:
        while self._processes:
            process = self._processes.pop()
            process.kill()
            process.wait()

    def request(self, tenant: str, method: str, path: str, body: object = None) -> httpx2.Response:
        """Repeat a request until it has a definite answer, as the service's callers should."""
        deadline = time.monotonic() + self._seconds
        url, headers = f"http://127.0.0.1:{self._port}{path}", {"Authorization": f"Bearer {tenant}"}
        with httpx2.Client(timeout=self._seconds, trust_env=False, verify=False) as http:  # No TLS.
            while time.monotonic() < deadline:
                with suppress(httpx2.TransportError):  # The server is being restarted.
                    answer = http.request(method, url, json=body, headers=headers)
                    if answer.status_code != 503:
                        return answer
                time.sleep(0.1)
        raise TimeoutError(f"{method} {path} got no answer; see {self._log}")

    @contextmanager
    def taking_bookings(self) -> Iterator[None]:
        stop = Event()
        with ThreadPoolExecutor(1) as thread:
            self._caller = thread.submit(self._book_until, stop)
            try:
                self.wait_for_bookings()
                yield
                self.wait_for_bookings()
            finally:
                stop.set()
            self._caller.result()

    def wait_for_bookings(self) -> None:
        wanted = len(self.booked) + 20
        wait_for(
            lambda: len(self.booked) >= wanted or (self._caller.done() and self._caller.result()),
            "more bookings",
            self._seconds,
            pause=0.1,
        )

    def _book_until(self, stop: Event) -> None:
        while not stop.is_set():
            number, customer = next(self._numbers), self._random.randrange(self._customers)
            starts = FIRST_HOUR + timedelta(hours=number)
            reservation = {
                "customer": str(UUID(int=customer)),
                "room": "Blue",
                "starts": starts.isoformat(),
                "ends": (starts + timedelta(hours=1)).isoformat(),
                "price": str(PRICE),
            }
            path = f"/bookings/{UUID(int=number)}"
            answer = self.request(tenant_of(customer), "PUT", path, reservation)
            assert answer.status_code == 200, f"{answer.text}; see {self._log}"
            self.booked[number] = customer

    def rewind(self, kv: shardkv.Store, certain: set[int]) -> None:
        """Forget the bookings that a restored backup lacks. They must be the latest ones."""
        kept = sorted(UUID(key.partition("/")[2]).int for key in kv.view("booking/"))
        assert certain <= set(kept) and kept == sorted(self.booked)[: len(kept)]
        self.booked = {number: self.booked[number] for number in kept}

    def verify(self, kv: shardkv.Store) -> None:
        """Check that each booking was charged once, and that the records and indexes are whole."""
        wait_for(lambda: not kv.count("{job}/"), "an empty queue", self._seconds, pause=0.5)
        charges = Counter(map(key_of, self.booked.values()))
        assert kv.count("booking/") == len(self.booked)
        assert kv.count("customer/") == self._customers
        for key, customer in kv.view("customer/").scan():
            assert Decimal(customer["balance"]) == charges[key] * PRICE, key
            assert customer["referral_code"], key

        for first, tenant in enumerate(TENANTS):
            vips = [key_of(n) for n in range(0, self._customers, 10) if tenant_of(n) == tenant]
            page = self.request(tenant, "GET", "/customers?tag=vip").json()
            assert page["total"] == len(vips)
            balances = sorted((charges[key] * PRICE for key in vips), reverse=True)
            assert [Decimal(str(item["balance"])) for item in page["items"]] == balances[:50]
            rooms = self.request(tenant, "GET", "/bookings?room=Blue").json()
            assert rooms["total"] == sum(tenant_of(n) == tenant for n in self.booked.values())
            twin = {"name": "Twin", "email": f"CUSTOMER{first}@example.org"}
            path = f"/customers/{UUID(int=self._customers)}"
            assert self.request(tenant, "PUT", path, twin).status_code == 409

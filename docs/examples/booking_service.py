"""A multi-tenant booking service with FastAPI. `docs/example-service.md` explains it.

    uvicorn booking_service:app                  # a server
    python booking_service.py work               # a worker
    python booking_service.py add-tenant NAME    # prints an API key
    python booking_service.py migrate            # after the upgrade to release 2

Any number of servers and workers can run at once, and any of them may be killed at any time.
"""

import hashlib
import logging
import re
import secrets
import sys
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Annotated, Any
from uuid import UUID

from fastapi import Depends, FastAPI, Header, HTTPException, Request, Response
from fastapi.responses import JSONResponse
from fastapi.security import HTTPAuthorizationCredentials, HTTPBearer
from pydantic import AwareDatetime, BaseModel, Field

import shardkv

PAGE_SIZE = 50
VISIBILITY_TIMEOUT = timedelta(seconds=30)

log = logging.getLogger("booking_service")

# Records. A request can set only the fields of `Contact` and `Reservation`.

Name = Annotated[str, Field(min_length=1, max_length=60)]


class Contact(BaseModel):
    name: Name
    email: str = Field(pattern=r"^\S+@\S+$", max_length=254)
    tags: list[Name] = Field([], max_length=20)


class Customer(Contact):
    tenant: str
    balance: Decimal = Decimal(0)
    referral_code: str | None = None  # new in release 2


class Reservation(BaseModel):
    customer: UUID
    room: Name
    starts: AwareDatetime
    ends: AwareDatetime
    price: Decimal = Field(ge=0, max_digits=10, decimal_places=2)


class Booking(Reservation):
    tenant: str


class Job(BaseModel):
    """The billing of the booking that has the same key."""

    visible_at: AwareDatetime
    attempts: int = 0


kv = shardkv.connect(lazy=True)
api_keys = kv.view("api-key/", "text")
customers = kv.view("customer/", Customer)
bookings = kv.view("booking/", Booking)
jobs = kv.view("{job}/", Job)  # The braces keep the queue in one shard, so a claim asks one group.


def create_indexes() -> None:
    customers.create_index("tenant", "email", unique=True, ignore_case="email")
    customers.create_index("tenant", "tags", "balance")
    bookings.create_index("tenant", "room", "ends")
    jobs.create_index("visible_at")


# Tenants. Every key and every query starts with the tenant, which comes only from the API key.


def add_tenant(name: str) -> str:
    """Return a new API key for a tenant. The store holds only its hash."""
    if not re.fullmatch(r"[a-z0-9-]{1,60}", name):
        raise ValueError("a tenant's name must consist of lower-case letters, digits and hyphens")
    api_key = secrets.token_urlsafe()
    api_keys[digest(api_key)] = name
    return api_key


def digest(api_key: str) -> str:
    return hashlib.sha256(api_key.encode()).hexdigest()


def authenticate(bearer: Annotated[HTTPAuthorizationCredentials, Depends(HTTPBearer())]) -> str:
    tenant = api_keys.get(digest(bearer.credentials))
    if tenant is None:
        raise HTTPException(401, "unknown API key", {"WWW-Authenticate": "Bearer"})
    return tenant


Tenant = Annotated[str, Depends(authenticate)]


def key_of(tenant: str, id: UUID) -> str:
    return f"{tenant}/{id}"


# The HTTP API. Callers choose the IDs, so they can safely retry any request.


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    create_indexes()
    yield


app = FastAPI(lifespan=lifespan)


@app.get("/customers/{id}")
def get_customer(tenant: Tenant, id: UUID, response: Response) -> Customer:
    customer, version = customers.get_row(key_of(tenant, id))
    if customer is None:
        raise HTTPException(404, "no such customer")
    response.headers["ETag"] = f'"{version}"'
    return customer


@app.put("/customers/{id}")
def put_customer(
    tenant: Tenant,
    id: UUID,
    contact: Contact,
    response: Response,
    if_match: Annotated[str | None, Header()] = None,
) -> Customer:
    """Create a customer or, given its current ETag in `If-Match`, change it."""
    customer, version = customers.get_row(key := key_of(tenant, id))
    if if_match != (f'"{version}"' if customer else None):
        raise HTTPException(412, "get the customer, and send its ETag in If-Match")
    if customer is None:
        customer = Customer(tenant=tenant, **dict(contact))
        customer.referral_code = secrets.token_hex(8)  # new in release 2
    else:
        customer = customer.model_copy(update=dict(contact))
    version = customers.put(key, customer, if_version=version)
    response.headers["ETag"] = f'"{version}"'
    return customer


@app.get("/customers")
def list_customers(tenant: Tenant, tag: Name, token: str | None = None) -> dict[str, Any]:
    """List the customers that have a tag, starting with the highest balance."""
    return page(customers.where(tenant=tenant, tags__contains=tag).order_by("-balance"), token)


@app.put("/bookings/{id}")
def book(tenant: Tenant, id: UUID, reservation: Reservation) -> Booking:
    """Book a room, unless it is taken for any part of the time."""
    key, booking = key_of(tenant, id), Booking(tenant=tenant, **dict(reservation))
    if booking.ends <= booking.starts:
        raise HTTPException(422, "a booking must end after it starts")

    def reserve(t: shardkv.Transaction) -> None:
        if existing := bookings.get(key):
            if existing != booking:
                raise HTTPException(409, "another booking has this ID")
            return  # An earlier attempt succeeded.
        if key_of(tenant, booking.customer) not in customers:
            raise HTTPException(422, "no such customer")
        # A room's bookings never overlap, so only the next one to end can be in the way.
        later = bookings.where(tenant=tenant, room=booking.room, ends__gt=booking.starts)
        if any(other.starts < booking.ends for other in later.values(limit=1)):
            raise HTTPException(409, "the room is taken")
        bookings[key] = booking
        jobs[key] = Job(visible_at=datetime.now(UTC))

    kv.transact(reserve)
    return booking


@app.get("/bookings")
def list_bookings(tenant: Tenant, room: Name, token: str | None = None) -> dict[str, Any]:
    """List a room's current and future bookings in order."""
    return page(bookings.where(tenant=tenant, room=room, ends__gt=datetime.now(UTC)), token)


def page(query: shardkv.Query[Any], token: str | None) -> dict[str, Any]:
    found = query.list_page(limit=PAGE_SIZE, token=token)
    items = [{"id": key.partition("/")[2], **dict(record)} for key, record in found.items]
    return {"items": items, "total": query.count(), "token": found.token}


@app.exception_handler(shardkv.ShardKVError)
def report(request: Request, error: shardkv.ShardKVError) -> Response:
    """Respond without the store's own message, which may name keys and nodes."""
    match error:
        case shardkv.VersionMismatch():
            status, detail = 412, "the customer has changed"
        case shardkv.UniqueViolation():
            status, detail = 409, "another customer has this address"
        case _ if is_transient(error):
            status, detail = 503, "try again later"
        case shardkv.InvalidArgument():
            status, detail = 400, "invalid value or page token"
        case _:
            raise error
    log.info("%s %s: %s", request.method, request.url.path, error)
    return JSONResponse({"detail": detail}, status)


def is_transient(error: shardkv.ShardKVError) -> bool:
    return error.retriable or isinstance(error, shardkv.OutcomeUnknown)


# The queue.


def work() -> None:
    """Run jobs forever. A job that fails, or whose worker dies, becomes visible again."""
    while True:
        key = claim_job()
        if key is None:
            time.sleep(1)
            continue
        try:
            bill(key)
        except Exception:
            log.exception("job %s failed", key)


def claim_job() -> str | None:
    """Hide a job from the other workers, for longer after each attempt, and return its key."""
    now = datetime.now(UTC)

    def hide(job: Job) -> Job:
        attempts = job.attempts + 1
        return Job(visible_at=now + attempts * VISIBILITY_TIMEOUT, attempts=attempts)

    try:
        claimed = jobs.where(visible_at__lte=now).claim(hide)
    except shardkv.ShardKVError as error:
        if not (is_transient(error) or isinstance(error, shardkv.DecodeError)):
            raise
        log.warning("cannot claim a job: %s", error)
        return None
    return claimed[0][0] if claimed else None


def bill(key: str) -> None:
    booking = bookings[key]
    send_invoice(key, booking)  # An effect outside the store happens at least once.

    def charge(t: shardkv.Transaction) -> None:
        if jobs.delete(key):  # Only one commit can delete the job, so this happens exactly once.
            customer_key = key_of(booking.tenant, booking.customer)
            customer = customers[customer_key]
            customer.balance += booking.price
            customers[customer_key] = customer

    kv.transact(charge)


def send_invoice(key: str, booking: Booking) -> None:
    """Call your mail or payment provider here, with `key` as the idempotency key."""
    log.info("invoice %s for %s", key, booking.price)


# The schema change. The customers that release 1 created have no referral code.


def add_referral_code(stored: dict[str, Any]) -> dict[str, Any] | None:
    if stored.get("referral_code") is not None:
        return None
    return stored | {"referral_code": secrets.token_hex(8)}


if __name__ == "__main__":
    logging.basicConfig(level=logging.INFO)
    match sys.argv[1:]:
        case ["work"]:
            create_indexes()
            work()
        case ["add-tenant", name]:
            print(add_tenant(name))
        case ["migrate"]:
            print(customers.migrate(add_referral_code), "customers changed")
        case _:
            sys.exit(__doc__)

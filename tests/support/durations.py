"""Calls every public method that takes a duration, with a value of the test's choice."""

import contextlib
import inspect
from functools import partial

import shardkv
from docs.public_api import MEMBERS
from shardkv import Add, Append, Put

DURATIONS = frozenset({"timeout", "ttl", "max_age", "wait"})
EXTREMES = {
    "2**63": 2**63,
    "1e308": 1e308,
    "inf": float("inf"),
    "10**400": 10**400,  # too large for a float
    "-10**400": -(10**400),
    "10**5000": 10**5000,  # too large for `str`
}
ARGUMENTS = {
    "key": "k",
    "keys": ["k"],
    "name": "k",
    "prefix": "k",
    "start": "k",
    "end": "l",
    "value": b"1",
    "ttl": 60,
    "values": {"k": b"1"},
    "operations": [Put("k", b"1")],
    "checks": [],
    "copies": [],
    "function": lambda *_: b"1",
}
"""A valid value for each required parameter, by name."""


def calls(kv, stack, duration):
    """Yield the name and the function of each call that passes `duration` to the store."""
    view = kv.view("v/", codec="bytes")
    indexed = kv.view("indexed/")
    indexed.create_index("queried")
    held = stack.enter_context(kv.lock("held"))
    owners = {
        "Store": kv,
        "View": view,
        "Query": indexed.where(queried=1),
        "Files": kv.files,
        "HeldLock": held,
        "Lease": stack.enter_context(kv.lease()),
        "Cache": stack.enter_context(kv.cache("")),
        "Watch": stack.enter_context(kv.watch("k")),
        "ViewWatch": stack.enter_context(view.watch()),
    }
    for kind, owner in owners.items():
        for member in MEMBERS[f"shardkv.{kind}"]:
            method = getattr(owner, member)
            if not inspect.ismethod(method):
                continue
            parameters = inspect.signature(method).parameters
            if "fields" in parameters:  # Only JSON can be indexed.
                method = partial(getattr(indexed, member), "field")
                parameters = {name: parameters[name] for name in DURATIONS.intersection(parameters)}
            required = [name for name, one in parameters.items() if one.default is one.empty]
            for name in DURATIONS.intersection(parameters):
                given = {each: ARGUMENTS[each] for each in required} | {name: duration}
                if name == "max_age" and "consistency" in parameters:
                    given["consistency"] = "stale"
                yield f"{kind}.{member}({name})", partial(_call, kv, view, method, given)
    for write in (Put("k", b"1", ttl=duration), Append("k", b"1", ttl=duration)):
        yield f"batch({type(write).__name__})", partial(kv.batch, [write])
    yield "txn(Add)", lambda: kv.txn([], [Add("k", 1, ttl=duration)])
    yield "Transaction.put(ttl)", lambda: kv.transact(lambda txn: txn.put("k", b"1", ttl=duration))
    yield "view(ttl).put", lambda: kv.view("v/", ttl=duration).put("k", 1)
    yield "cache(max_age).get", partial(_read_cache, kv, duration)


def _call(kv, view, method, given):
    kv.put("k", b"1")  # so that there is a key to read, and an event to wait for
    view.put("k", b"1")
    result = method(**given)
    if hasattr(result, "__enter__"):
        with result:
            pass
    elif inspect.isgenerator(result):
        list(result)


def _read_cache(kv, max_age):
    with kv.cache("k", max_age=max_age) as cache:
        cache.get("k")
        cache.get("k")


def foreign_errors(kv, duration):
    """Return the exceptions other than shardkv's own that the calls raise, by call."""
    found = {}
    with contextlib.ExitStack() as stack:
        made = list(calls(kv, stack, duration))
        assert len(made) > 90
        for name, call in made:
            try:
                with shardkv.outside():  # Only the calls of `HeldLock` are to be fenced.
                    call()
            except shardkv.ShardKVError as error:
                assert len(str(error)) < 300, name
            except FileNotFoundError:
                continue
            except Exception as error:
                found[name] = repr(error)
    return found

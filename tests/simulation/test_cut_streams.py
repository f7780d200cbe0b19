"""A stream that is cut short never looks complete.

Each stream in `tests/support/stream_table.py` is cut at every step, in several ways. It must end
with an error or deliver exactly what it delivers without a cut.
"""

import inspect
from contextlib import suppress
from itertools import count

import pytest

from docs import public_api
from labrpc.errors import RpcError
from labrpc.grpc import kv_pb2
from shardctrler.errors import ShardCtrlerError
from shardkv.errors import ShardKVError
from shardkv.http.routes import ROUTES
from shardkv.recipes.files import Files
from shardkv.store.async_store import AsyncStore
from tests.support.stream_cuts import (
    Trial,
    expiry,
    failover,
    listing_outage,
    outage,
    permission_loss,
    revocation,
    running_world,
    shutdown,
)
from tests.support.stream_table import SIBLINGS, STREAMS, Reported, fill, use_small_pages

ERRORS = (ShardKVError, ShardCtrlerError, RpcError, Reported)
ENDING_CUTS = (shutdown, revocation, expiry, permission_loss)
"""The cuts that a stream cannot survive, unless it is almost complete."""
WITH_SIBLINGS = ("aio export_file", "cli list, with siblings", "cli export")
"""A user who may not read the siblings gets the other keys, if no node takes hinted writes there.

Like `/events`, which needs no permission, these can succeed after the user has lost permission.
"""
QUICK = {
    ("aio files.open, with a retry", revocation),
    ("aio export_file", expiry),
    ("sync files.open, with a retry", revocation),
    ("fsspec isfile", revocation),
    ("cli export", expiry),
    ("http GET /watch", shutdown),
    ("http GET /events", shutdown),
    ("http GET /files/{key}", revocation),
    ("grpc Watch", shutdown),
    ("grpc Watch", listing_outage),
}
"""The cases that `make test` runs."""


def cases():
    for name in STREAMS:
        for cut in (*ENDING_CUTS, failover, outage, listing_outage):
            if cut is listing_outage and "watch" not in name.lower():
                continue
            if cut is outage and name == "redis SUBSCRIBE":
                continue  # Messages expire after 30 s, which `docs/watches.md` lists as a limit.
            if cut is permission_loss and name in (*WITH_SIBLINGS, "http GET /events"):
                continue
            marks = () if (name, cut) in QUICK else pytest.mark.long
            yield pytest.param(name, cut, id=f"{name}-{cut.__name__}", marks=marks)


@pytest.fixture
def world(tmp_path, monkeypatch):
    use_small_pages(monkeypatch)
    with running_world(tmp_path, monkeypatch) as world:
        world.run(fill(world))
        yield world


def read(trial, stream):
    trial.world.run(trial.start())
    try:
        return stream.read(trial)
    finally:
        trial.world.run(trial.finish())


@pytest.mark.parametrize(("name", "cut"), list(cases()))
def test_stream_that_is_cut_at_any_step_fails_or_is_complete(world, name, cut):
    stream = STREAMS[name]
    complete = read(Trial(world), stream)
    assert [item for item in stream.includes if item not in complete] == []

    errors = 0
    for step in count():
        trial = Trial(world, cut, step)
        try:
            assert read(trial, stream) == complete
        except ERRORS:
            if trial.cutting is None:
                raise
            errors += 1
        except BaseException as error:
            error.add_note(f"the stream was cut at step {step}")
            raise
        if trial.cutting is None:
            break

    assert step > 1, "the stream had no steps to cut"
    assert errors or cut not in ENDING_CUTS, "the cut never reached the stream"


def test_listing_fails_if_the_user_loses_permission_among_the_siblings(world):
    found = set()
    for step in count():
        trial = Trial(world, permission_loss, step)
        with suppress(Reported):
            found.add(len(set(read(trial, STREAMS["cli list, with siblings"])) & set(SIBLINGS)))
        if trial.cutting is None:
            break

    assert found == {0, len(SIBLINGS)}


def entry_points(interface):
    names = [name.split(",")[0].split(" ", 1) for name in STREAMS]
    return {entry for where, entry in names if where == interface}


def test_every_http_route_that_streams_or_selects_a_prefix_has_a_row():
    def is_stream(route):
        parameters = {each.get("name") for each in (route.spec or {}).get("parameters", ())}
        returns = str(inspect.signature(route.handler).return_annotation)
        return "StreamingReply" in returns or bool(parameters & {"prefix", "wait"})

    routes = {f"{route.method} {route.path}" for route in ROUTES if is_stream(route)}
    # `/hot` asks each node once, and names the nodes that did not respond.
    assert routes - {"GET /hot"} == entry_points("http")


def test_every_grpc_method_that_streams_or_selects_a_prefix_has_a_row():
    methods = {
        method.name
        for method in kv_pb2.DESCRIPTOR.services_by_name["Kv"].methods
        if method.server_streaming or "prefix" in method.input_type.fields_by_name
    }
    assert methods == entry_points("grpc")


def test_every_python_method_that_iterates_or_selects_a_prefix_has_a_row():
    methods = set()
    for owner, path, public in ((AsyncStore, "", "Store"), (Files, "files.", "Files")):
        for name in public_api.MEMBERS[f"shardkv.aio.{public}"]:
            if callable(method := getattr(owner, name)):
                signature = inspect.signature(method)
                iterates = "Iterator" in str(signature.return_annotation)
                if iterates or {"prefix", "start"} & set(signature.parameters):
                    methods.add(path + name)
    # The prefix of an import is a destination.
    assert methods - {"hot", "import_file"} <= entry_points("aio")

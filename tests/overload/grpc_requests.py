"""The most expensive legal request for each method of the typed gRPC service."""

from functools import partial
from types import SimpleNamespace

import grpc.aio

from labrpc.grpc import kv_pb2 as kv
from labrpc.grpc.server.in_flight import PortInFlight
from labrpc.grpc.server.kv import KV_METHODS, KV_SERVICE, kv_service
from labrpc.grpc.server.kv_admission import AdmissionHooks, KvAdmission
from labrpc.limits import PortLimits
from shardkv.client.siblings import read_siblings
from shardkv.common.limits import BATCH_OPERATIONS_MAX, BYTES_PER_COST, RENEW_KEYS_MAX
from shardkv.frontend.writes import MANY_KEYS_MAX
from shardkv.grpc_api.service import TypedAuthenticator
from tests.overload import scene as data
from tests.overload.costs import ENCODE, spend
from tests.overload.scene import RANGES, WRITTEN_VALUE
from tests.support.http import SimFront

KINDS = [*KV_METHODS, *[f"{name} {each}" for name in ("Snapshot", "Transact") for each in RANGES]]
SMALL = [key.encode() for key in data.SMALL]
LARGE = [key.encode() for key in data.LARGE]
FILE = data.FILE.encode()
PUTS = [kv.BatchOperation(key=key, put=b"v") for key in SMALL[:BATCH_OPERATIONS_MAX]]
RENEWED = [kv.RenewedKey(key=key, version=1) for key in SMALL[:RENEW_KEYS_MAX]]
TIMEOUT_SECONDS = 30


def range_snapshot(prefix, n, seen):
    return kv.SnapshotRequest(range=kv.KeyRange(prefix=prefix.encode()))


def range_check(prefix, n, seen):
    check = kv.RangeCheck(range=kv.KeyRange(prefix=prefix.encode()), rows=seen)
    return kv.TransactRequest(checks=[kv.Check(range=check)])


REQUESTS = {
    **{f"Snapshot {each}": partial(range_snapshot, each) for each in RANGES},
    **{f"Transact {each}": partial(range_check, each) for each in RANGES},
    "Get": lambda n, seen: kv.GetRequest(key=LARGE[0]),
    "Put": lambda n, seen: kv.PutRequest(key=b"new/%d" % n, value=WRITTEN_VALUE),
    "Append": lambda n, seen: kv.AppendRequest(key=b"new/%d" % n, value=WRITTEN_VALUE),
    "Delete": lambda n, seen: kv.DeleteRequest(key=SMALL[n]),
    "DeleteMany": lambda n, seen: kv.DeleteManyRequest(keys=SMALL[:MANY_KEYS_MAX]),
    "DeleteRange": lambda n, seen: kv.DeleteRangeRequest(prefix=b"small/", dry_run=True),
    "Batch": lambda n, seen: kv.BatchRequest(operations=PUTS),
    "Transact": lambda n, seen: kv.TransactRequest(writes=PUTS),
    "Add": lambda n, seen: kv.AddRequest(key=b"counter", number=1),
    "Snapshot": lambda n, seen: kv.SnapshotRequest(keys=LARGE),
    "List": lambda n, seen: kv.ListRequest(prefix=b"large/", values=True),
    "ListRange": lambda n, seen: kv.ListRangeRequest(prefix=b"small/", reverse=True),
    "Count": lambda n, seen: kv.CountRequest(),
    "Watch": lambda n, seen: kv.WatchRequest(prefix=b"small/", existing=True),
    "Expire": lambda n, seen: kv.ExpireRequest(key=SMALL[n], ttl_seconds=600),
    "Persist": lambda n, seen: kv.PersistRequest(key=SMALL[n]),
    "Remaining": lambda n, seen: kv.RemainingRequest(key=LARGE[0]),
    "Renew": lambda n, seen: kv.RenewRequest(keys=RENEWED),
    "PutFile": lambda n, seen: kv.PutFileRequest(key=b"new/%d" % n, data=WRITTEN_VALUE, last=True),
    "GetFile": lambda n, seen: kv.GetFileRequest(key=FILE),
    "Copies": lambda n, seen: kv.CopiesRequest(key=LARGE[0]),
    "Merge": lambda n, seen: kv.MergeRequest(key=LARGE[0], value=WRITTEN_VALUE, seen=seen),
    "Status": lambda n, seen: kv.StatusRequest(),
}


class Context:
    """The context of a call. As in `grpc.aio`, the handler is canceled when the client leaves."""

    def __init__(self, number):
        self.failure = None
        self.peer = lambda: f"ipv4:127.0.0.1:{number % 10}"
        self.time_remaining = lambda: TIMEOUT_SECONDS
        self.invocation_metadata = tuple
        self.auth_context = dict

    async def write(self, message):
        spend(ENCODE, len(message))

    async def abort(self, code, details, metadata):
        self.failure = code, details
        raise grpc.aio.AbortError


async def connect(kind, scene):
    await scene.write_file()
    method, _, prefix = kind.partition(" ")
    if prefix:
        versions = await scene.versions(prefix)
        seen = [kv.ListedRow(key=key, version=version) for key, version in versions.items()]
    else:
        seen = (await read_siblings(scene.kv, LARGE[0], 5)).seen

    async def start_service():
        front = SimFront(scene.leader, scene.directory)
        scene.closers.append(front.close)
        metrics = scene.leader.assembly.service.metrics
        in_flight = PortInFlight(PortLimits())
        hooks = AdmissionHooks(metrics.admission, metrics.count_rejected, BYTES_PER_COST)
        authenticator = TypedAuthenticator(lambda: front.clerk, front.details, front.logins)
        return kv_service(authenticator, in_flight, KvAdmission(hooks, in_flight.connections))

    service = await scene.on_leader(start_service())
    handler = service.service(SimpleNamespace(method=f"/{KV_SERVICE}/{method}"))

    async def serve(raw, context):
        async def messages():
            yield raw

        spend(ENCODE, len(raw))
        try:
            if handler.request_streaming:
                await handler.stream_unary(messages(), context)
            elif handler.response_streaming:
                await handler.unary_stream(raw, context)
            else:
                await context.write(await handler.unary_unary(raw, context))
        except grpc.aio.AbortError:
            return context.failure
        return None

    async def send(number):
        raw = REQUESTS[kind](number, seen).SerializeToString()
        return await scene.on_leader(serve(raw, Context(number)))

    return send

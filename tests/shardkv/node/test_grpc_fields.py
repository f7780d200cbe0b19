"""Tests that no typed gRPC write ignores a field. The methods come from the service descriptor."""

import asyncio
import re
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest

from labrpc.errors import Refused
from labrpc.grpc import kv_pb2 as kv
from shardkv import aio
from shardkv.grpc_api.service import TypedService

READS = {
    "Get", "Snapshot", "List", "ListRange", "Count", "Watch", "Remaining", "GetFile", "Copies",
    "Status",
}  # fmt: skip
WRITES = [each for each in kv.DESCRIPTOR.services_by_name["Kv"].methods if each.name not in READS]
FIELD_99 = b"\x98\x06\x01"


def with_unknown_field(method: Any) -> Iterator[Any]:
    """Yield requests with an unknown field, at the top level and in each nested message."""
    kind = getattr(kv, method.input_type.name)
    fields = method.input_type.fields_by_name
    key = {"key": b"k"} if "key" in fields else {}
    yield kind.FromString(kind(**key).SerializeToString() + FIELD_99)
    for field in fields.values():
        if field.message_type is not None:
            yield kind(**{field.name: [getattr(kv, field.message_type.name).FromString(FIELD_99)]})


async def call(service: TypedService, method: Any, request: Any) -> None:
    async def requests() -> AsyncIterator[Any]:
        yield request

    handler = getattr(service, re.sub(r"(?<=.)(?=[A-Z])", "_", method.name).lower())
    if method.server_streaming:
        await anext(handler(request))
    else:
        await (handler(requests()) if method.client_streaming else handler(request, 5.0))


def test_a_write_with_an_unknown_or_mistyped_field_is_rejected(tmp_path: Path) -> None:
    async def main() -> None:
        async with aio.open(tmp_path / "store") as clerk:
            service = TypedService(lambda: clerk, lambda: None)  # type: ignore[arg-type, return-value]
            version = await clerk.put("k", "old")
            for method in WRITES:
                for request in with_unknown_field(method):
                    with pytest.raises(Refused, match=r"INVALID_ARGUMENT: field 99 of"):
                        await call(service, method, request)
            if_version_as_text = kv.DeleteRequest.FromString(b"\x0a\x01k\x1a\x017")
            with pytest.raises(Refused, match="field 3 of DeleteRequest"):
                await service.delete(if_version_as_text, 5.0)

            assert await clerk.get_row("k") == (b"old", version)

    asyncio.run(main())

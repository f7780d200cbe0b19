"""Tests that the table of gRPC methods agrees with `kv.proto` and with its handler."""

from typing import get_args

import pytest

from labrpc.grpc import kv_pb2 as kv
from labrpc.grpc.server.kv import KV_METHODS
from labrpc.grpc.server.kv_admission import checks_range
from shardkv.grpc_api.service import TypedService


@pytest.mark.parametrize("name", kv.DESCRIPTOR.services_by_name["Kv"].methods_by_name)
def test_each_method_is_routed_to_the_handler_of_its_request(name: str) -> None:
    handler = getattr(TypedService, KV_METHODS[name].handler)
    request = next(iter(handler.__annotations__.values()))

    assert getattr(kv, f"{name}Request") in (request, *get_args(request))


@pytest.mark.parametrize("size", [0, 1, 200, 20_000])
def test_a_range_check_is_recognized_without_decoding(size: int) -> None:
    of_range = kv.Check(range=kv.RangeCheck())
    lookalike = kv.TransactRequest(checks=[of_range]).SerializeToString()
    value = (lookalike * size)[:size]
    of_key = kv.Check(key=lookalike, value=value)
    writes = [kv.BatchOperation(key=lookalike, put=value)]

    for checks in ([], [kv.Check()], [of_key] * 2, [of_range], [kv.Check(), of_key, of_range]):
        raw = kv.TransactRequest(checks=checks, writes=writes).SerializeToString()
        assert checks_range(raw) == (of_range in checks)
        assert not checks_range(raw[:2])

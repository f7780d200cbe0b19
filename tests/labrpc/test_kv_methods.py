"""Tests that the table of gRPC methods agrees with `kv.proto` and with `KvHandler`."""

from typing import get_args

import pytest

from labrpc.grpc import kv_pb2 as kv
from labrpc.grpc.server.kv import KV_METHODS, KvHandler


@pytest.mark.parametrize("name", kv.DESCRIPTOR.services_by_name["Kv"].methods_by_name)
def test_each_method_is_routed_to_the_handler_of_its_request(name: str) -> None:
    handler = getattr(KvHandler, KV_METHODS[name].handler)
    request = next(iter(handler.__annotations__.values()))

    assert getattr(kv, f"{name}Request") in (request, *get_args(request))

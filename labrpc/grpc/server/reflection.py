"""Server reflection under both of its names, `grpc.reflection.v1` and `grpc.reflection.v1alpha`.

grpcio implements only v1alpha. The messages of v1 are the same, so one servicer handles both.
"""

from collections.abc import Sequence
from typing import Final

import grpc
from google.protobuf import descriptor_pb2, descriptor_pool
from grpc_reflection.v1alpha import reflection, reflection_pb2

_V1: Final = "grpc.reflection.v1.ServerReflection"
SERVICES: Final = (_V1, reflection.SERVICE_NAME)


def handlers(services: Sequence[str]) -> tuple[grpc.GenericRpcHandler, ...]:
    """Return the handlers of a reflection service that lists and describes `services`."""
    _describe_v1()
    method = grpc.stream_stream_rpc_method_handler(
        reflection.aio.ReflectionServicer(services).ServerReflectionInfo,
        request_deserializer=reflection_pb2.ServerReflectionRequest.FromString,
        response_serializer=reflection_pb2.ServerReflectionResponse.SerializeToString,
    )
    return tuple(
        grpc.method_handlers_generic_handler(name, {"ServerReflectionInfo": method})
        for name in SERVICES
    )


def _describe_v1() -> None:
    """Register a descriptor for v1, because tools ask for that of every listed service."""
    pool = descriptor_pool.Default()
    try:
        pool.FindServiceByName(_V1)
    except KeyError:
        file = descriptor_pb2.FileDescriptorProto.FromString(
            reflection_pb2.DESCRIPTOR.serialized_pb
        )
        file.name, file.package = "grpc/reflection/v1/reflection.proto", "grpc.reflection.v1"
        file.ClearField("options")
        for message in file.message_type:
            for field in message.field:
                if field.type_name:
                    field.type_name = _in_v1(field.type_name)
        for method in file.service[0].method:
            method.input_type = _in_v1(method.input_type)
            method.output_type = _in_v1(method.output_type)
        pool.AddSerializedFile(file.SerializeToString())


def _in_v1(type_name: str) -> str:
    return type_name.replace(".v1alpha.", ".v1.")

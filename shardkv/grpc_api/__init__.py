"""The typed gRPC API of `labrpc/grpc/kv.proto`, for programs in any language."""

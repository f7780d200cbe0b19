from google.protobuf.descriptor import FileDescriptor
from google.protobuf.message import Message

DESCRIPTOR: FileDescriptor

class ServerReflectionRequest(Message):
    def __init__(self, list_services: str = ..., file_containing_symbol: str = ...) -> None: ...

class ServerReflectionResponse(Message): ...

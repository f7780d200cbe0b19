"""The settings of one client, and the keys and values of its requests."""

import base64
from dataclasses import dataclass
from random import Random
from typing import Final

OPERATIONS: Final = ("put", "get", "transaction")


@dataclass(frozen=True, slots=True)
class Workload:
    interface: str
    port: int
    endpoints: list[str]
    """The nodes' addresses for the Python client. The list is empty for etcd."""
    prefix: str
    keys: int
    operation: str
    value_bytes: int
    timeout: float
    tries: int
    http_deadline: bool = False
    source: str | None = None
    """The address from which to connect. The Python client always uses the default."""
    ca: str | None = None
    user: str | None = None
    password: str | None = None
    authorization: str | None = None
    """The value of the header of that name, for HTTP and gRPC."""

    def value(self) -> str:
        """Return random text, which JSON carries unescaped."""
        return base64.b64encode(Random(1).randbytes(self.value_bytes)).decode()[: self.value_bytes]

    def keys_of(self, number: int) -> list[str]:
        """Return the keys of a request: two for a transaction, and otherwise one."""
        key = f"{self.prefix}{number}"
        return [key, f"{key}/second"] if self.operation == "transaction" else [key]

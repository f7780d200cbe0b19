"""Client histories: the invocations, responses and timings that the checkers analyze.

A history only records operations and does not interpret them. Times are in loop seconds. An
operation with an unknown outcome has no end time, because it may take effect at any later time.
"""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from enum import Enum
from math import inf

from simulator.elle import RecordedTransaction


class Kind(Enum):
    """The type of an operation."""

    GET = "get"
    PUT = "put"
    APPEND = "append"
    DELETE = "delete"


@dataclass(slots=True)
class Operation:
    """One operation of one client.

    A client has one operation in flight at a time, except that the operations of a batch start and
    end together.
    """

    client: int
    kind: Kind
    key: bytes
    value: bytes | None
    """The value written, or for a get the value read (None if the key was absent)."""
    began: float
    ended: float = inf
    version: int = 0
    """The key's version after a write, or the version that a get read."""
    happened: bool | None = None
    """True if it succeeded, False if it definitely failed, and None if the outcome is unknown."""
    batch: int = 0
    """The number of its batch, starting at 1, or 0 if it is not part of a batch."""

    @property
    def is_write(self) -> bool:
        return self.kind is not Kind.GET

    def to_json(self) -> str:
        """Return the operation as one line of JSON, for external checkers.

        `return` and `result` are null if there was no response. Only gets have a `result`.
        """
        outcome = {True: "ok", False: "fail", None: "unknown"}[self.happened]
        value = self.value.decode("latin-1") if self.value is not None else None
        reads = self.kind is Kind.GET
        return json.dumps(
            {
                "client": self.client,
                "call": round(self.began, 9),
                "return": round(self.ended, 9) if self.ended < inf else None,
                "kind": self.kind.value,
                "key": self.key.decode("latin-1"),
                "value": None if reads else value or "",
                "outcome": outcome,
                "result": value if reads and self.happened else None,
            },
            separators=(",", ":"),
        )

    def __str__(self) -> str:
        end = f"{self.ended:.6f}" if self.ended < inf else "never"
        shown = "absent" if self.value is None else repr(self.value[:40])
        return (
            f"client {self.client} {self.kind.value} {self.key!r} {shown}"
            f" v{self.version} [{self.began:.6f}, {end}] happened={self.happened}"
        )


class History:
    """Operations in order of invocation."""

    def __init__(self) -> None:
        self.operations: list[Operation] = []
        self.transactions: list[RecordedTransaction] = []
        """The operations of the transaction-only clients, which are not in `operations`."""
        self.batches = 0

    def begin(
        self, client: int, kind: Kind, key: bytes, value: bytes | None, now: float
    ) -> Operation:
        operation = Operation(client, kind, key, value, now)
        self.operations.append(operation)
        return operation

    def begin_batch(
        self, client: int, writes: Sequence[tuple[Kind, bytes, bytes | None]], now: float
    ) -> list[Operation]:
        """Record one operation per write. They will share one outcome and one end time."""
        self.batches += 1
        operations = [self.begin(client, *write, now) for write in writes]
        for operation in operations:
            operation.batch = self.batches
        return operations

    def keys(self) -> list[bytes]:
        return sorted({operation.key for operation in self.operations})

    def by_key(self) -> dict[bytes, list[Operation]]:
        found: dict[bytes, list[Operation]] = {}
        for operation in self.operations:
            found.setdefault(operation.key, []).append(operation)
        return found

    def for_key(self, key: bytes) -> list[Operation]:
        return [operation for operation in self.operations if operation.key == key]

"""What the jobs ask of a store. Each store does it in the way that its own users would.

Clients run in a worker process whose current directory is theirs alone. They import nothing from
shardkv except in `ours.py`, because etcd's client has its own virtualenv.
"""

import asyncio
import contextlib
import csv
import importlib
import resource
import subprocess
from abc import ABC, abstractmethod
from collections.abc import Awaitable, Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from pathlib import Path
from typing import IO, Any, Final, NamedTuple

from bench.matrix.dataset import Ticket, User
from bench.matrix.job import Unsupported

HOST: Final = "127.0.0.1"
CHUNK_BYTES: Final = 512 * 1024
"""The size of the pieces in which files are written and read."""
TIMEOUT_SECONDS: Final = 120


class Client:
    """The part of a client that the worker uses."""

    recipe: tuple[str, Sequence[object]]
    """The arguments with which `connect` makes another such client."""
    helpers_cpu_seconds = 0.0
    """The CPU time that other processes have reported for a job's work."""

    def own_servers(self) -> list[int]:
        """Return the IDs of the running processes that this client has started."""
        return []

    def exited_cpu_seconds(self) -> float:
        """Return the CPU time of the processes that this client started and that have exited."""
        usage = resource.getrusage(resource.RUSAGE_CHILDREN)
        return usage.ru_utime + usage.ru_stime + self.helpers_cpu_seconds

    def close(self) -> None:
        """Close the store, and wait for the client's own servers to exit."""


def connect(name: str, arguments: Sequence[object]) -> Any:
    """Create a client, given its module and class in this package."""
    module, _, cls = name.rpartition(".")
    client = getattr(importlib.import_module(f"bench.matrix.clients.{module}"), cls)(*arguments)
    client.recipe = name, arguments
    return client


class RedisClient(Client):
    def __init__(self, port: int) -> None:
        redis = importlib.import_module("redis")
        self.redis: Any = redis.Redis(HOST, port, socket_timeout=TIMEOUT_SECONDS)


class AsyncCalls(NamedTuple):
    put: Callable[[str, bytes], Awaitable[object]]
    get: Callable[[str], Awaitable[bytes | None]]


class NetworkApi(NamedTuple):
    """Calls through a store's generic interfaces. A listing returns the number of its rows."""

    http_list: Callable[[str], int]
    grpc_put: Callable[[str, bytes], object]
    grpc_get: Callable[[str], bytes | None]
    grpc_list: Callable[[str], int]


class Table(ABC):
    """Records that are stored as JSON."""

    @abstractmethod
    def create_index(self, field: str, *, unique: bool = False) -> None: ...

    @abstractmethod
    def put_many(self, users: Mapping[str, User]) -> None:
        """Write records whose keys are new."""

    def import_file(self, path: Path) -> None:
        """Validate all rows of a CSV file, and then write them as new records."""
        users: dict[str, User] = {}
        with path.open(newline="") as file:
            for row in csv.DictReader(file):
                if (key := row.pop("id")) in users:
                    raise ValueError(f"the key {key} is a duplicate")
                users[key] = User(
                    row["email"],
                    int(row["team"]),
                    int(row["region"]),
                    row["name"],
                    {"True": True, "False": False}[row["active"]],
                )
        self.put_many(users)

    @abstractmethod
    def deactivate_all(self) -> int:
        """Rewrite every record without losing a concurrent update, and return their number."""

    @abstractmethod
    def put(self, key: str, user: User) -> None: ...

    @abstractmethod
    def rename(self, key: str, name: str) -> None:
        """Read a record with its version, and write it back if that version is still current."""

    @abstractmethod
    def get(self, key: str) -> User: ...

    @abstractmethod
    def delete(self, key: str) -> None: ...

    @abstractmethod
    def query(self, field: str, value: str | int) -> list[User]: ...

    @abstractmethod
    def query_any(self, field: str, values: Sequence[str]) -> list[User]: ...

    @abstractmethod
    def delete_where(self, field: str, value: int) -> int:
        """Delete each matching record if it still matches, and return their number."""

    @abstractmethod
    def count(self, field: str, value: str | int) -> int: ...

    @abstractmethod
    def scan(self) -> int:
        """Decode every record, and return their number."""


class Queue(ABC):
    """Tickets that several processes claim. One returns to the queue unless it is finished."""

    @abstractmethod
    def create(self, tickets: Mapping[str, Ticket]) -> None: ...

    @abstractmethod
    def claim(self, now: float, until: float) -> tuple[str, Ticket] | None:
        """Hide one of the first visible tickets and count the attempt. None means to try again."""

    @abstractmethod
    def finish(self, key: str) -> None: ...

    @abstractmethod
    def size(self) -> int: ...


class RecordClient(Client, ABC):
    """A client of a store of records. Every write is on disk when it returns."""

    admits_several_processes = True

    @abstractmethod
    def table(self, name: str) -> Table: ...

    @abstractmethod
    def queue(self, name: str) -> Queue: ...

    def require_record_calls(self) -> None:
        """Raise `Unsupported` for a baseline that predates `migrate`, `claim` and their like."""

    def released(self) -> AbstractContextManager[None]:
        """Let other processes use the store. The blocking methods may be unusable meanwhile."""
        return contextlib.nullcontext()


class StoreClient(RecordClient):
    """A client of a store that also has plain keys, files and a command line."""

    import_code: str
    """A Python program that imports the client library."""

    @abstractmethod
    def put(self, key: str, value: bytes) -> None: ...

    @abstractmethod
    def put_with_ttl(self, key: str, value: bytes, seconds: int) -> None: ...

    @abstractmethod
    def put_many(self, values: Mapping[str, bytes]) -> None: ...

    @abstractmethod
    def put_many_with_ttl(self, values: Mapping[str, bytes], seconds: int) -> None: ...

    @abstractmethod
    def has_expired(self, prefix: str, last_key: str) -> bool:
        """Return whether the keys of `put_many_with_ttl` are gone."""

    @abstractmethod
    def get(self, key: str) -> bytes | None: ...

    @abstractmethod
    def get_many(self, keys: Sequence[str]) -> Mapping[str, bytes | None]:
        """Return the values. A missing key is omitted, or has None."""

    @abstractmethod
    def scan(self, prefix: str, *, values: bool) -> int:
        """Read the rows with a prefix, and return their number."""

    @abstractmethod
    def snapshot(self, prefix: str) -> int:
        """Read the rows with a prefix as of one moment, and return their number."""

    @abstractmethod
    def count(self, prefix: str) -> int: ...

    @abstractmethod
    def add(self, key: str) -> int:
        """Increment a counter atomically, and return its new value."""

    @abstractmethod
    def swap(self, first: str, second: str) -> None:
        """Exchange two values in a serializable transaction."""

    @abstractmethod
    def count_into(self, prefix: str, key: str, label: bytes) -> None:
        """List a prefix and write the label and the number of rows to `key`, serializably."""

    @abstractmethod
    def lock_and_release(self, name: str) -> None: ...

    @abstractmethod
    def delete_many(self, keys: Sequence[str]) -> None: ...

    @abstractmethod
    def delete_prefix(self, prefix: str) -> int: ...

    @abstractmethod
    def write_file(self, name: str, content: bytes) -> None: ...

    @abstractmethod
    def read_file(self, name: str) -> Iterable[bytes]: ...

    @abstractmethod
    def for_asyncio(self, runner: asyncio.Runner) -> AbstractContextManager[AsyncCalls]:
        """Open an asyncio client. The blocking methods may be unusable until it is closed."""

    def network_api(self) -> NetworkApi:
        raise Unsupported

    def watch(
        self, prefix: str, *, existing: bool = False
    ) -> AbstractContextManager[Iterator[bytes]]:
        """Start a watch that receives values, and yield the keys that change."""
        raise Unsupported

    @abstractmethod
    def short_session(self, key: str, values: Mapping[str, bytes]) -> bytes | None:
        """Open the store or a connection, get `key`, put each value, and close it."""

    @abstractmethod
    def get_code(self, key: str) -> str:
        """Return a Python program that prints the key's value."""

    @abstractmethod
    def cli_get(self, key: str) -> bytes:
        """Return the output of the command that prints a value."""

    @abstractmethod
    def cli_export(self, prefix: str, path: Path) -> None:
        """Write JSON that has a "key" field for each row."""

    @abstractmethod
    def cli_import(self, path: Path) -> None:
        """Load a CSV file with the columns `key` and `value`."""

    def count_imported(self, prefix: str) -> int:
        return self.count(prefix)

    @abstractmethod
    def back_up(self, path: Path) -> None: ...

    @abstractmethod
    def restore(self, backup: Path, target: Path) -> None:
        """Create the data of as many nodes as the store has."""


def run(*command: object, output: IO[bytes] | int = subprocess.PIPE) -> bytes:
    """Run a command and return what it prints; raise `RuntimeError` if it fails."""
    words = [str(word) for word in command]
    done = subprocess.run(
        words, stdin=subprocess.DEVNULL, stdout=output, stderr=subprocess.PIPE, check=False
    )
    if done.returncode:
        raise RuntimeError(f"`{' '.join(words)}` failed:\n{done.stderr.decode(errors='replace')}")
    return done.stdout


def prefix_end(prefix: str) -> str:
    """Return the first key after all keys with the prefix."""
    return prefix[:-1] + chr(ord(prefix[-1]) + 1)


def chunks(content: bytes) -> Iterator[bytes]:
    return (content[at : at + CHUNK_BYTES] for at in range(0, len(content), CHUNK_BYTES))

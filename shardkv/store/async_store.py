"""The asyncio client for the whole store: `shardkv.aio.Store`.

Its public methods are divided by job, and each class inherits from the one before it: `keys.py`
reads and writes named keys, `listings.py` reads ranges, and `compound.py` combines the two. This
module adds views, recipes, import and export, which stand above the client.

The methods only validate their arguments and delegate:

- Every write is planned by `write_plan.py` and executed by `writer.py`.
- A call inside a transaction or lock is covered by it (`scope.py`). A method must write through
  `ClientInternals.write`, read through `_transaction`, or call `_refuse_in_transaction`.
- `Operations` (`engine/operations.py`) runs single-key reads and writes and documents their
  possible outcomes.
- `Transactions`, a subclass of `Operations` with its own links, runs transactions.
- `ClientInternals` (`internals.py`) owns these engines, and has the operations that only shardkv's
  own components use. `HintedClient` (`hinted_client.py`) runs requests with `consistency="one"`.
- `bulk.py` runs `get_many`, `put_many` and the writes of imports.

`shardkv/protocol/consistency.py` describes the consistency levels of reads.
"""

from datetime import timedelta
from os import PathLike
from typing import TYPE_CHECKING, Any, Final, Literal, overload

from shardkv.client.engine.arguments import to_bytes
from shardkv.client.engine.operations import TIMEOUT_SECONDS, TIMEOUT_SECONDS_MAX
from shardkv.common.coordination import Holder
from shardkv.common.limits import LEASE_SECONDS
from shardkv.common.types import Keep
from shardkv.store.compound import CompoundMethods
from shardkv.util.lazy_import import fork_safe

if TYPE_CHECKING:
    from shardkv.recipes.cache import Cache
    from shardkv.recipes.files import Files
    from shardkv.recipes.leases import Lease
    from shardkv.recipes.locks import Lock
    from shardkv.records.async_view import View
    from shardkv.records.codecs import Codec
    from shardkv.transfer.formats.rows import ExportResult, ImportResult

__all__ = ["TIMEOUT_SECONDS", "TIMEOUT_SECONDS_MAX", "AsyncStore", "Store"]


LOCK_SECONDS: Final = 15.0
CACHE_MIB: Final = 16.0
CACHE_SECONDS: Final = 10.0


class Store(CompoundMethods):
    """An asyncio client for an embedded store or a cluster.

    `shardkv.aio.open` and `shardkv.aio.connect` return this class. It supports concurrent
    operations from any number of tasks, but only on the event loop on which it was opened.

    Keys and values are bytes, and strings are encoded as UTF-8. A key has 1 to 4,096 bytes and a
    value at most 1 MiB; use `files` for larger data. Timeouts are in seconds and default to the
    `timeout` passed to `open` or `connect`.

    ```python
    async with shardkv.aio.connect("host:7400") as kv:
        await kv.put("greeting", "hello")
        assert await kv.get("greeting") == b"hello"
    ```
    """

    @overload
    def view(
        self,
        prefix: bytes | str,
        codec: Literal["json", "msgpack"] = "json",
        *,
        ttl: float | timedelta | Keep | None = None,
    ) -> "View[Any]": ...
    @overload
    def view(
        self,
        prefix: bytes | str,
        codec: Literal["text"],
        *,
        ttl: float | timedelta | Keep | None = None,
    ) -> "View[str]": ...
    @overload
    def view(
        self,
        prefix: bytes | str,
        codec: Literal["bytes"],
        *,
        ttl: float | timedelta | Keep | None = None,
    ) -> "View[bytes]": ...
    @overload
    def view[T](
        self, prefix: bytes | str, codec: "Codec[T]", *, ttl: float | timedelta | Keep | None = None
    ) -> "View[T]": ...
    @overload
    def view[T](
        self, prefix: bytes | str, codec: type[T], *, ttl: float | timedelta | Keep | None = None
    ) -> "View[T]": ...
    def view(
        self,
        prefix: bytes | str,
        codec: "Codec[Any] | type[Any] | str" = "json",
        *,
        ttl: float | timedelta | Keep | None = None,
    ) -> "View[Any]":
        """Return the keys that start with `prefix` as a view with typed values.

        ```python
        users = kv.view("user/")
        await users.put("ada", {"name": "Ada"})
        ```

        Args:
            prefix: The prefix that the view adds to its keys. It must not end in a letter or digit.
            codec: `"json"`, `"msgpack"`, `"text"`, `"bytes"`, your own `Codec`, or a model class:
                a dataclass, a pydantic model or a msgspec struct.
            ttl: The TTL of writes that do not pass their own, as for `put`.
        """
        with fork_safe():  # Imported on first use.
            from shardkv.records.async_view import View
            from shardkv.records.schema import Schema

        return View(self, Schema(prefix, codec, ttl))

    def cache(
        self, prefix: bytes | str, *, mib: float = CACHE_MIB, max_age: float = CACHE_SECONDS
    ) -> "Cache":
        """Create a client-side read cache for the keys that start with `prefix`.

        A watch invalidates changed keys, usually within milliseconds. Starting the cache raises the
        same errors as `watch`. With the asyncio client, use `async with`.

        ```python
        with kv.cache("config/") as config:
            color = config.get("config/color")
        ```

        Args:
            prefix: The prefix of the keys to cache.
            mib: The memory limit in MiB.
            max_age: The number of seconds after which a cached value is read again. No value is
                older than this, even if the watch fails.
        """
        from shardkv.recipes.cache import Cache  # Imported on first use.

        self._refuse_in_transaction("cache", is_read=True)
        return Cache(self, prefix, mib, max_age)

    def lease(self, ttl: float | timedelta = LEASE_SECONDS) -> "Lease":
        """Create a lease for ephemeral keys, which exist only while this process is alive.

        The client renews the keys in the background and deletes them at the end of the `with`
        block. With the asyncio client, use `async with`.

        ```python
        with kv.lease() as lease:
            lease.put("service/web/7", "10.0.0.7:80")
        ```

        Args:
            ttl: The time after which the keys expire if the process dies, in seconds or as a
                `timedelta`, from 5 seconds to 1 day.
        """
        from shardkv.recipes.leases import Lease, lease_seconds  # Imported on first use.

        return Lease(self, lease_seconds(ttl))

    def lock(
        self,
        name: bytes | str,
        *,
        wait: float | None = None,
        ttl: float | timedelta = LOCK_SECONDS,
        value: bytes | str = b"",
    ) -> "Lock":
        """Create a distributed lock, which is acquired by entering a `with` block.

        One client holds the lock at a time, and waiting clients acquire it in FIFO order. Every
        write that the block and its threads or tasks make through this store is fenced: it raises
        `LockLost` if the lock has been lost. With the asyncio client, use `async with`.

        ```python
        with kv.lock("stock", wait=30):
            kv.put("stock/7", "4")
        ```

        Args:
            name: The name of the lock, 1 to 1,024 bytes.
            wait: The number of seconds to wait before raising `LockTimeout`. Use 0 to try once, or
                None to wait forever.
            ttl: The time after which the lock is released if the process dies, in seconds or as a
                `timedelta`, from 5 seconds to 1 day.
            value: Up to 4,096 bytes that identify the holder. Other clients read them with
                `holder`.
        """
        from shardkv.recipes.locks import Lock  # Imported on first use.

        return Lock(self, name, wait, ttl, value)

    async def holder(self, name: bytes | str, *, timeout: float | None = None) -> Holder | None:
        """Return the value and fencing token of a lock's holder, or None if the lock is free.

        The errors are the same as for `list`.
        """
        from shardkv.recipes.locks import holder

        self._refuse_in_transaction("holder", is_read=True)
        return await holder(self, name, timeout)

    @property
    def files(self) -> "Files":
        """The interface for files of any size, as in `kv.files.open("video/a.mp4", "wb")`."""
        from shardkv.recipes.files import Files  # Imported on first use.
        from shardkv.util.wall_clock import wall_ms

        return Files(self, wall_ms, self._internals.rng)

    async def import_file(
        self,
        path: str | PathLike[str],
        prefix: bytes | str = b"",
        *,
        format: str | None = None,
        encoding: str | None = None,
        separator: str | None = None,
        header: bool | None = None,
        key_field: str | None = None,
        value_field: str | None = None,
        ttl_field: str | None = None,
        quotes: bool | None = None,
        skip_empty_keys: bool = False,
        if_absent: bool = False,
        keep_last: bool = False,
        skip_lines: int | None = None,
    ) -> "ImportResult":
        """Write the rows of an export, a CSV or JSON file, or a dump of etcd or Consul.

        The whole file is validated first. If it is ambiguous, the error names the option to pass.
        The import is not atomic: if a write fails, its error is raised as by `put`, with a note
        that says which rows were written.

        Args:
            path: The file to read.
            prefix: A prefix to add to every key.
            format: `"shardkv"`, `"csv"`, `"jsonl"` or `"json"`.
            encoding: The encoding of a file without a byte order mark, such as `"windows-1250"`.
            separator: The character between CSV columns.
            header: Whether the first CSV row names the columns.
            key_field: The field or column of the key. A CSV column can also be given by number,
                starting at `"1"`. Defaults to `"key"`.
            value_field: The field or column of the value, or `"*"` for the whole row as JSON.
                Defaults to `"value"`.
            ttl_field: The field or column of the TTL in seconds.
            quotes: Whether double quotes enclose CSV cells, or are ordinary characters.
            skip_empty_keys: Whether to skip rows with an empty key instead of raising an error.
            if_absent: Whether to leave existing keys unchanged. A `UserWarning` counts them.
            keep_last: Whether to store the last row for a repeated key instead of raising an error.
            skip_lines: The number of lines above a CSV table, such as a title.

        Raises:
            MalformedFile: A row is invalid, or the file is ambiguous. Nothing was written.
            InvalidArgument: The file lacks the contents of a large Redis collection. All other keys
                were imported.
            OSError: The file cannot be read.
        """
        with fork_safe():
            from shardkv.transfer.formats.rows import ImportOptions
            from shardkv.transfer.import_export import import_file

        self._refuse_in_transaction("import_file")
        fields = key_field, value_field, ttl_field
        skips = skip_empty_keys, if_absent, keep_last
        options = ImportOptions(
            format, encoding, separator, header, *fields, quotes, *skips, skip_lines
        )
        return await import_file(self, path, to_bytes(prefix, "prefix"), options)

    async def _import_records(self, *arguments: Any) -> int:
        """Run `import_records` for a view, whose package is below that of imports."""
        with fork_safe():
            from shardkv.transfer.import_export import import_records

        self._refuse_in_transaction("import_file")
        return await import_records(self, *arguments)

    async def export_file(
        self,
        path: str | PathLike[str],
        prefix: bytes | str = b"",
        *,
        format: str | None = None,
        keep_ttl: bool = True,
        overwrite: bool = False,
        values_only: bool = False,
    ) -> "ExportResult":
        """Write the keys that start with `prefix` to a file, with their TTLs, files and indexes.

        The file appears only when it is complete, and only its owner can read it. Like `list`, an
        export is not a snapshot. Only the format `"shardkv"` holds stored files and indexes.

        Args:
            path: The file to create.
            prefix: The prefix of the keys to export. By default, all keys are exported.
            format: `"shardkv"`, `"csv"`, `"jsonl"` or `"json"`. By default, the extension of `path`
                decides.
            keep_ttl: Whether to export keys that have a TTL, with their remaining time, or to skip
                them.
            overwrite: Whether to replace an existing file.
            values_only: Whether to leave out indexes, stored files and large Redis collections.

        Raises:
            InvalidArgument: The format is unknown, or cannot hold some of the data.
            OSError: The file already exists or cannot be written.
        """
        with fork_safe():
            from shardkv.transfer.import_export import export_file

        self._refuse_in_transaction("export_file", is_read=True)
        start = to_bytes(prefix, "prefix")
        return await export_file(
            self,
            path,
            start,
            format,
            keep_ttl=keep_ttl,
            overwrite=overwrite,
            values_only=values_only,
        )


AsyncStore = Store
"""The name that shardkv's own code uses, to distinguish this class from the blocking `Store`."""

"""A history in an object store, at a URL such as `s3://bucket/path`.

Only put, get, list and delete are used. There is no lock and no rename, which is safe because every
process writes its own series, and a file counts only once a later segment has its hash. fsspec's
own settings, such as environment variables, provide the credentials.
"""

import contextlib
import io
import re
from collections.abc import Iterator
from typing import IO, Any, Final

from shardkv.cluster.backup.history.series_writer import TARGET_SECONDS
from shardkv.cluster.backup.history.targets import Archived, NewFile
from shardkv.cluster.backup.rows import BackupDamaged
from shardkv.common.limits import MIB
from shardkv.settings.table import ConfigError

PACKAGES: Final = {
    "s3": "shardkv[s3]", "s3a": "shardkv[s3]", "gs": "gcsfs", "gcs": "gcsfs",
    "az": "adlfs", "abfs": "adlfs", "abfss": "adlfs",
}  # fmt: skip
"""The package for each supported protocol.

Other file systems of fsspec may show a partial file, or cannot be shared between threads.
"""
PART_BYTES: Final = 32 * MIB
"""The size of an upload's parts. S3 allows 10,000, which limits a group's snapshot to 312 GiB."""
SMALL_UPLOAD_BYTES: Final = 256 * 1024
"""Uploads up to this size fit in s3fs's read timeout of 15 s, even on the slowest allowed link."""
HEADER_BYTES: Final = 64 * 1024
READ_BYTES: Final = 4 * MIB
_ARCHIVED: Final = re.compile(r"\(InvalidObjectState\)|ErrorCode:BlobArchived")
_DENIED: Final = re.compile(
    r"\(InvalidToken|\(TokenRefreshRequired|^Forbidden: |, 401$|ErrorCode:Auth(entic|oriz)ation"
)
"""The refusals for which s3fs, gcsfs and adlfs do not raise `PermissionError`."""


class RemoteTarget:
    """A `Target` in an object store. It creates no directories, which could create a bucket.

    Raises:
        ConfigError: The URL is not an object store's, or the package for it is not installed.
    """

    prefetch = 10  # segments; the size of the S3 client's connection pool

    def __init__(self, url: str) -> None:
        if (protocol := url.partition("://")[0]) not in PACKAGES:
            raise ConfigError(
                f"backups cannot use {protocol}:// URLs; use s3://, gs:// or az://, or mount the "
                "file system and give a directory"
            )
        try:
            from fsspec.core import url_to_fs

            # A cached listing would hide new files. With concurrency, s3fs adds a HEAD to each GET.
            options = {"use_listings_cache": False, "skip_instance_cache": True}
            s3_options = {"max_concurrency": 1} if url.startswith("s3") else {}
            self._files, root = url_to_fs(url, **options, **s3_options)
            self._large_uploads = self._files
            if url.startswith("s3"):
                # The read timeout runs while a request's body is still being transmitted. Other
                # requests keep the short one, so that they notice a dead connection quickly.
                self._large_uploads, _ = url_to_fs(url, **options, **s3_options)
                # Unlike an argument, this attribute leaves the user's `config_kwargs` in effect.
                self._large_uploads.read_timeout = TARGET_SECONDS
        except ImportError as error:
            package = PACKAGES[protocol]
            raise ConfigError(f"cannot use this URL: {error}; install `{package}`") from error
        except ValueError as error:
            raise ConfigError(f"cannot use this URL: {error}") from error
        self._root: str = root.rstrip("/")

    def _path(self, *parts: str) -> str:
        return "/".join([self._root, *filter(None, parts)])

    def names(self, series: str = "") -> list[str]:
        return list(self.sizes(series))

    def sizes(self, series: str) -> dict[str, int]:
        with _as_os_error(path := self._path(series)):
            found = {one["name"].rstrip("/"): one for one in self._files.ls(path, detail=True)}
        return {name.rpartition("/")[2]: found[name].get("size") for name in found if name != path}

    @contextlib.contextmanager
    def open(self, series: str, name: str) -> Iterator[IO[bytes]]:
        with _as_os_error(path := self._path(series, name)):
            if name.endswith(".segment"):  # Their size is bounded, so one request is enough.
                yield io.BytesIO(self._files.cat_file(path))
            else:
                with self._files.open(path, block_size=READ_BYTES) as file:
                    yield file

    def open_header(self, series: str, name: str) -> contextlib.AbstractContextManager[IO[bytes]]:
        """Fetch only a segment's start if that has its header. S3 has no range of an empty file."""
        with contextlib.suppress(OSError), _as_os_error(path := self._path(series, name)):
            if (data := self._files.cat_file(path, start=0, end=HEADER_BYTES)).count(b"\n") >= 2:
                return io.BytesIO(data)
        return self.open(series, name)

    def create(self, series: str, name: str) -> NewFile:
        return _Upload(self._files, self._large_uploads, self._path(series, name))

    def delete(self, series: str, name: str) -> None:
        with _as_os_error(path := self._path(series, name)):
            self._files.rm_file(path)

    def create_series(self, series: str) -> None:
        """Do nothing, because a series exists as long as it has objects."""

    delete_series = create_series


class _Upload:
    """A small file takes one request. A large one is uploaded in parts, and completed on commit."""

    def __init__(self, files: Any, large_uploads: Any, path: str) -> None:
        self._files = files
        self._large_uploads = large_uploads
        self._path = path
        self._buffer = bytearray()
        self._stream: Any = None

    def write(self, data: bytes) -> None:
        with _as_os_error(self._path, is_multipart=True):
            self._buffer += data
            while len(self._buffer) >= PART_BYTES:  # Some servers require parts of one size.
                self._stream = self._stream or self._large_uploads.open(
                    self._path, "wb", block_size=PART_BYTES, autocommit=False
                )
                self._stream.write(self._buffer[:PART_BYTES])
                del self._buffer[:PART_BYTES]

    def commit(self) -> None:
        with _as_os_error(self._path, is_multipart=self._stream is not None):
            if self._stream is None:
                is_small = len(self._buffer) <= SMALL_UPLOAD_BYTES
                files = self._files if is_small else self._large_uploads
                files.pipe_file(self._path, bytes(self._buffer))
            else:
                self._stream.write(self._buffer)
                self._stream.close()
                self._stream.commit()
                self._stream = None

    def discard(self) -> None:
        stream, self._stream = self._stream, None
        if stream is not None:
            # If the server is unreachable, the parts stay until its lifecycle rule removes them.
            with contextlib.suppress(OSError), _as_os_error(self._path):
                try:
                    stream.discard()
                finally:
                    stream.closed = True  # Otherwise its finalizer would upload the rest.


@contextlib.contextmanager
def _as_os_error(path: str, *, is_multipart: bool = False) -> Iterator[None]:
    """Report a failure as an `OSError` with the path. Each backend has exceptions of its own.

    Args:
        is_multipart: Whether "not found" may refer to an upload instead of the target. The server
            forgets an upload that a lifecycle rule has aborted, or that it has completed although
            the reply was lost.
    """
    try:
        yield
    except BackupDamaged:  # from the reader of an open file
        raise
    except Exception as error:
        text = str(error.__cause__ or error)  # s3fs leaves the server's code only in the cause.
        if _ARCHIVED.search(text):
            raise Archived(f"{path}: is in an archive storage class; restore it first") from error
        kind = OSError
        if isinstance(error, PermissionError) or _DENIED.search(text):
            kind = PermissionError
        elif isinstance(error, FileNotFoundError) and not is_multipart:
            kind = FileNotFoundError
        reason = "not found" if str(error) == path else str(error) or type(error).__name__
        raise kind(None, reason, path) from error

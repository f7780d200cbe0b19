"""An object store in a directory, which raises the errors of s3fs and gcsfs on request."""

from pathlib import Path

import pytest
from fsspec.implementations.local import LocalFileSystem


def s3_error(kind: type[OSError], code: str) -> OSError:
    error = kind("refused")
    error.__cause__ = Exception(f"An error occurred ({code}) when calling an operation: refused")
    return error


class DirectoryBucket(LocalFileSystem):
    """The objects whose path contains one of `archived` are listed, but cannot be read."""

    def __init__(self) -> None:
        super().__init__(auto_mkdir=True)
        self.archived: list[str] = []
        self.refused_reads = 0

    def _open(self, path, mode="rb", **options):
        if "r" in mode and any(part in path for part in self.archived):
            self.refused_reads += 1
            raise s3_error(PermissionError, "InvalidObjectState")
        return super()._open(path, mode, **options)

    def rm_file(self, path) -> None:
        super().rm_file(path)
        if not any((parent := Path(path).parent).iterdir()):
            parent.rmdir()


def directory_bucket(monkeypatch: pytest.MonkeyPatch) -> DirectoryBucket:
    """Make `s3://PATH` refer to the directory PATH."""
    bucket = DirectoryBucket(skip_instance_cache=True)

    def url_to_fs(url: str, **_):
        return bucket, str(Path(url.partition("://")[2]).absolute())

    monkeypatch.setattr("fsspec.core.url_to_fs", url_to_fs)
    return bucket

"""What can go wrong with files of any size. All are a `ShardKVError`, as everything else.

Those that Python knows by other names have these as well: `except FileNotFoundError` works.
"""

from shardkv.errors import ShardKVError
from shardkv.util.text import quoted


class FileError(ShardKVError):
    """Something about a file."""


class IsAFile(FileError):
    """The key holds a file, not a value."""

    def __init__(self, key: bytes) -> None:
        super().__init__(
            f"{quoted(key)} is a file, not a value; read it with kv.files.open(), `shardkv "
            "files get` or GET /files/"
        )
        self.key = key


class NotAFile(FileError):
    """The key holds a value, not a file."""

    def __init__(self, key: bytes) -> None:
        super().__init__(
            f"{quoted(key)} is a value, not a file; read it with kv.get(), `shardkv get` or "
            "GET /kv/"
        )
        self.key = key


class NoSuchFile(FileError, FileNotFoundError):
    """There is nothing by this key."""

    def __init__(self, key: bytes) -> None:
        super().__init__(f"no such file: {quoted(key)}")
        self.key = key


class FileIsThere(FileError, FileExistsError):
    """There is something by this key, and the file was to be a new one."""

    def __init__(self, key: bytes) -> None:
        super().__init__(f"{quoted(key)} already exists; nothing was written")
        self.key = key


class FileNotWritten(FileError):
    """Nothing of the file is seen; what was there before is there still."""


class FileReplaced(FileError):
    """The content that a reader had open was replaced or deleted long ago, and is gone."""

    def __init__(self, key: bytes) -> None:
        super().__init__(
            f"{quoted(key)} was replaced or deleted while it was open, and its old content "
            "expired while the reader was idle; reopen the file"
        )
        self.key = key


class FileDamaged(FileError):
    """A part of a file is missing, or is not what was written."""

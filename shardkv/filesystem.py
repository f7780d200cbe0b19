"""An `fsspec` file system: pandas, pyarrow, dask and others read and write `shardkv://` paths.

    pandas.read_parquet("shardkv://sales/2026.parquet", storage_options={"endpoints": "host:7400"})

It shows the files of a store (`kv.files`), not its values. Directories are what stands before a `/`
in keys, so there are no empty ones: to make one does nothing. A key that no path names, such as
`a//b` or `a/../b`, is not shown.
"""

import errno
import glob
import io
import os
import threading
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from graphlib import CycleError, TopologicalSorter
from pathlib import Path
from typing import Any, Final

from fsspec.callbacks import DEFAULT_CALLBACK
from fsspec.compression import compr
from fsspec.core import get_compression, has_magic
from fsspec.implementations.local import LocalFileSystem, make_path_posix, trailing_sep
from fsspec.spec import AbstractBufferedFile, AbstractFileSystem
from fsspec.utils import isfilelike, other_paths, stringify_path

import shardkv
from shardkv import sync
from shardkv.client import credentials
from shardkv.client.clerk import TIMEOUT_SECONDS
from shardkv.client.loop_thread import LoopThread
from shardkv.client.recipes.files import FileInfo
from shardkv.errors import Closed, KeyTooLong, NotAllowed, VersionMismatch
from shardkv.file_errors import NoSuchFile, NotAFile
from shardkv.limits import KEY_BYTES_MAX, MIB
from shardkv.settings.sources import environment, variable
from shardkv.settings.tls import TlsFiles, of_texts
from shardkv.util.output_files import writing

VARIABLE: Final = "SHARDKV_ENDPOINTS"
ENDPOINTS: Final = "127.0.0.1:7400"
"""Where neither `endpoints` nor the environment says it."""
TLS_KEYS: Final = ("tls_ca", "tls_cert", "tls_key")
LOGIN_KEYS: Final = ("token", "user", "password", "clear_login")
NO_NAMES: Final = (b"", b".", b"..")
OPTIONS_OF_ALL: Final = frozenset(
    {"use_listings_cache", "listings_expiry_time", "max_paths", "asynchronous", "loop"}
)
"""Options of fsspec's that any file system takes."""


class ValueIsThere(NotAFile, FileNotFoundError):
    """By this name there is a value, and no file."""


class _Store:
    """The store that all file systems of this process with the same options have in common: fsspec
    makes one for each thread, and an embedded store can be opened once.

    Whoever closes it closes it for all. What is under way ends first, and who comes later opens it
    anew.
    """

    def __init__(self, opening: Callable[[], shardkv.Store]) -> None:
        self._opening = opening
        self._lock = threading.RLock()  # a file that the garbage collector closes may come between
        self._kv: shardkv.Store | None = None
        self._uses = 0
        self._closes = False

    def begin(self) -> shardkv.Store:
        """To be followed by `end`."""
        with self._lock:
            if self._kv is None:
                self._kv, self._closes = self._opening(), False
            self._uses += 1
            return self._kv

    def end(self) -> None:
        with self._lock:
            self._uses -= 1
            self._close_unless_used()

    def close(self) -> None:
        with self._lock:
            self._closes = True
            self._close_unless_used()

    def _close_unless_used(self) -> None:
        if self._closes and not self._uses and self._kv is not None:
            kv, self._kv = self._kv, None
            kv.close()


_stores: Final[dict[object, _Store]] = {}


def _renew_locks() -> None:
    """In a forked process a lock that another thread had taken would stay taken."""
    for store in _stores.values():
        store._lock = threading.RLock()


os.register_at_fork(after_in_child=_renew_locks)


class ShardKVFileSystem(AbstractFileSystem):  # type: ignore[misc]  # it has no types
    """The files of a store.

    Args:
        endpoints: Some nodes of a running cluster, `host:port,...`.
        path: Or the directory of an embedded store, which this process alone has open.
        timeout: Seconds that each step may take, such as half a MiB, or to connect.
        tls: Certificates, as for `shardkv.connect`.
        tls_ca, tls_cert, tls_key: Or the files that they are in; else the environment names them,
            as for the command line.
        token, user, password, clear_login: Who one is, as for `shardkv.connect`. A pickled file
            system has no secret, but the path of a token: else the environment says it there.
    """

    protocol = "shardkv"
    root_marker = ""

    def __init__(
        self,
        endpoints: str | None = None,
        path: str | None = None,
        timeout: float | None = None,
        tls: TlsFiles | None = None,
        tls_ca: str | None = None,
        tls_cert: str | None = None,
        tls_key: str | None = None,
        *,
        token: str | os.PathLike[str] | None = None,
        user: str | None = None,
        password: str | None = None,
        clear_login: bool = False,
        **options: Any,
    ) -> None:
        if unknown := sorted(options.keys() - OPTIONS_OF_ALL):
            raise TypeError(
                f"shardkv:// has no option {unknown[0]!r}; valid options are endpoints, path, "
                f"timeout, tls, {', '.join((*TLS_KEYS, *LOGIN_KEYS))}"
            )
        super().__init__(**options)
        self._timeout = timeout
        self._closed = False
        texts = dict(zip(TLS_KEYS, (tls_ca, tls_cert, tls_key), strict=True))
        if path is not None:
            if endpoints is not None or tls is not None or any(texts.values()):
                raise TypeError(
                    "path= opens an embedded store and cannot be combined with endpoints or "
                    "TLS options"
                )
            place = Path(path).resolve()
            key: object = (os.getpid(), place)
            opening = lambda: shardkv.open(place)  # noqa: E731
        else:
            given = environment()
            if tls is None:
                texts = {
                    name: given.get(variable(name)) if text is None else text
                    for name, text in texts.items()
                }
                tls = of_texts(texts, str) if any(texts.values()) else None
            login, nodes = credentials.login_from_arguments(
                endpoints or given.get(VARIABLE, ENDPOINTS),
                token,
                user,
                password,
                clear_login=clear_login,
            )
            key = (os.getpid(), str(nodes), tls, login, timeout)
            seconds = TIMEOUT_SECONDS if timeout is None else timeout
            opening = lambda: sync.connected(nodes, timeout=seconds, tls=tls, login=login)  # noqa: E731
        self._store = _stores.setdefault(key, _Store(opening))
        with self._use():
            pass  # who cannot be reached is told now

    @property
    def storage_options(self) -> dict[str, Any]:
        """What fsspec makes this file system of anew, after it was pickled or written as JSON."""
        return self._options_kept

    @storage_options.setter
    def storage_options(self, given: dict[str, Any]) -> None:
        kept = {name: option for name, option in given.items() if name not in ("user", "password")}
        if isinstance(kept.get("token"), str):
            del kept["token"]
        if "endpoints" in kept:
            kept["endpoints"] = credentials.split_login(kept["endpoints"])[1]
        self._options_kept = kept

    @property
    def storage_args(self) -> tuple[Any, ...]:
        return self._args_kept

    @storage_args.setter
    def storage_args(self, given: tuple[Any, ...]) -> None:
        self._args_kept = tuple(credentials.split_login(each)[1] for each in given)

    def close(self) -> None:
        """Close the store; this file system cannot be used any more."""
        self._closed = True
        for token, one in list(self._cache.items()):
            if one is self:  # or the next caller with the same options would get it
                self._cache.pop(token, None)
        self._store.close()

    @contextmanager
    def _use(self) -> Iterator[shardkv.Store]:
        if self._closed:
            raise Closed("the file system is closed")
        kv = self._store.begin()
        try:
            yield kv
        finally:
            self._store.end()

    @classmethod
    def _strip_protocol(cls, path: Any) -> Any:
        if isinstance(path, list):
            return [cls._strip_protocol(each) for each in path]
        return super()._strip_protocol(path).strip("/")

    # What is there

    def info(self, path: str, **_: Any) -> dict[str, Any]:
        name = self._strip_protocol(path)
        if not name:
            return _directory(name)
        key = os.fsencode(name)
        with self._use() as kv, _told():
            try:
                return _file(kv.files.stat(key, timeout=self._timeout))
            except (NoSuchFile, NotAFile):  # there may be files below it
                if not self._has_files(kv, key):
                    raise
            except NotAllowed as refusal:  # who has the prefix `web/` has no right to `web`
                try:
                    has_files = self._has_files(kv, key)
                except NotAllowed:
                    raise refusal from None
                if not has_files:
                    raise NoSuchFile(key) from None
        return _directory(name)

    def _has_files(self, kv: shardkv.Store, key: bytes) -> bool:
        """Whether there are any below this name."""
        below = kv.files.list(key + b"/", limit=1, timeout=self._timeout)
        return len(key) < KEY_BYTES_MAX and next(below, None) is not None

    def exists(self, path: str, **_: Any) -> bool:
        try:
            self.info(path)
        except (FileNotFoundError, KeyTooLong):  # and no other: who asks may be about to write
            return False
        return True

    def ls(self, path: str, detail: bool = True, **_: Any) -> list[Any]:
        name = self._strip_protocol(path)
        with self._use() as kv, _told():
            found = list(self._below(kv, f"{name}/" if name else ""))
        if not found and name and (info := self.info(name))["type"] == "file":
            found = [info]
        return found if detail else [each["name"] for each in found]

    def _below(self, kv: shardkv.Store, prefix: str) -> Iterator[dict[str, Any]]:
        """The files and directories right below; what is deeper is skipped."""
        start, after = os.fsencode(prefix), None
        while True:
            for info in kv.files.list(start, after=after, timeout=self._timeout):
                name, slash, _ = info.key[len(start) :].partition(b"/")
                if slash:
                    if name not in NO_NAMES:
                        yield _directory(os.fsdecode(start + name))
                    # The last key that the directory may have.
                    after = (start + name + b"/").ljust(KEY_BYTES_MAX, b"\xff")
                    break
                elif name not in NO_NAMES:
                    yield _file(info)
            else:
                return

    def created(self, path: str) -> datetime:
        """As `modified`: a file is written at once, and anew each time."""
        return self.modified(path)

    def modified(self, path: str) -> datetime:
        info = self.info(path)
        if info["type"] == "directory":
            raise IsADirectoryError(errno.EISDIR, "a directory has no modification time", path)
        return datetime.fromtimestamp(info["mtime"], UTC)

    # What names mean

    def _is_name(self, path: Any) -> bool:
        """Whether a path that looks like a pattern is the name of something: then it is that."""
        return has_magic(stringify_path(path)) and self.exists(path)

    def _as_pattern(self, path: str) -> str:
        """The same, where the directories that are there stand for themselves: `run[1]/*`."""
        name: str = self._strip_protocol(path)
        directory = name
        while has_magic(directory := directory.rpartition("/")[0]):
            if self.isdir(directory):
                end = "/" if trailing_sep(path) else ""
                return glob.escape(directory) + name[len(directory) :] + end
        return path

    def glob(self, path: str, maxdepth: int | None = None, **kwargs: Any) -> Any:
        if not self._is_name(path):
            return super().glob(self._as_pattern(path), maxdepth=maxdepth, **kwargs)
        name = self._strip_protocol(path)
        return {name: self.info(name)} if kwargs.get("detail") else [name]

    def expand_path(
        self, path: Any, recursive: bool = False, maxdepth: int | None = None, **kwargs: Any
    ) -> list[str]:
        paths = [path] if isinstance(path, str | os.PathLike) else list(path)
        names = [self._strip_protocol(each) for each in paths if self._is_name(each)]
        others = [each for each in paths if self._strip_protocol(each) not in names]
        found = set(names)
        if recursive:
            for name in names:
                found.update(self.find(name, maxdepth=maxdepth, withdirs=True))
        if others or not names:
            try:
                found.update(super().expand_path(others, recursive, maxdepth, **kwargs))
            except FileNotFoundError:
                if not names:
                    raise
        return sorted(found)

    def _pairs(
        self, path: Any, target: Any, into: bool, recursive: bool, maxdepth: int | None
    ) -> tuple[list[str], list[str]]:
        """What is copied to where, by the rules of fsspec. Its own `copy` and `get` take names for
        patterns, and names without a `/` for directories.

        Args:
            into: Whether the target is a directory.

        Raises:
            FileExistsError: Several files would go to one place.
        """
        is_one = isinstance(path, str)
        is_pattern = is_one and has_magic(path) and not self.exists(path)
        paths = self.expand_path(path, recursive=recursive, maxdepth=maxdepth)
        if is_one and (not recursive or maxdepth is not None):
            paths = [each for each in paths if not self.isdir(each)]
        if not paths:
            return [], []
        inside = len(paths) == 1 if is_pattern else into and not trailing_sep(path)
        froms = [f"/{each}" for each in paths]
        return paths, _apart(paths, other_paths(froms, target, inside, not is_one), self.isdir)

    def copy(
        self,
        path1: Any,
        path2: Any,
        recursive: bool = False,
        maxdepth: int | None = None,
        on_error: str | None = None,
        **kwargs: Any,
    ) -> None:
        """Copy files. Each is copied as it was before: also if another one takes its place."""
        if not (isinstance(path1, list) and isinstance(path2, list)):
            into = isinstance(path1, str) and isinstance(path2, str)
            into = into and (trailing_sep(path2) or self.isdir(path2))
            path1, path2 = self._pairs(path1, path2, into, recursive, maxdepth)
        names, targets = self._strip_protocol(path1), self._strip_protocol(path2)
        after = {name: set[str]() for name in names}
        for name, target in zip(names, _apart(names, targets, self.isdir), strict=True):
            if target in after and target != name:
                after[name].add(target)
        try:
            place = {name: at for at, name in enumerate(TopologicalSorter(after).static_order())}
        except CycleError:
            raise ValueError("cannot copy or move files onto each other in a cycle") from None
        pairs = sorted(zip(names, targets, strict=True), key=lambda pair: place[pair[0]])
        path1, path2 = [name for name, _ in pairs], [target for _, target in pairs]
        on_error = on_error or ("ignore" if recursive else "raise")
        super().copy(path1, path2, on_error=on_error, **kwargs)

    def get(
        self,
        rpath: Any,
        lpath: Any,
        recursive: bool = False,
        callback: Any = DEFAULT_CALLBACK,
        maxdepth: int | None = None,
        **kwargs: Any,
    ) -> None:
        if isinstance(lpath, str):
            lpath = make_path_posix(lpath)
            into = isinstance(rpath, str) and (
                trailing_sep(lpath) or LocalFileSystem().isdir(lpath)
            )
            rpath, lpath = self._pairs(rpath, lpath, into, recursive, maxdepth)
        super().get(rpath, lpath, recursive, callback, maxdepth, **kwargs)

    def get_file(
        self,
        rpath: str,
        lpath: Any,
        callback: Any = DEFAULT_CALLBACK,
        outfile: Any = None,
        **kwargs: Any,
    ) -> None:
        """A file on the disk is replaced whole, or stays as it was."""
        if outfile is not None or isfilelike(lpath) or self.isdir(rpath):
            super().get_file(rpath, lpath, callback, outfile, **kwargs)
            return
        Path(lpath).parent.mkdir(parents=True, exist_ok=True)
        with writing(lpath) as out:
            super().get_file(rpath, lpath, callback, out, **kwargs)

    def put(
        self,
        lpath: Any,
        rpath: Any,
        recursive: bool = False,
        callback: Any = DEFAULT_CALLBACK,
        maxdepth: int | None = None,
        **kwargs: Any,
    ) -> None:
        both = isinstance(lpath, str) and isinstance(rpath, str)
        if both and has_magic(lpath) and Path(lpath).exists():  # a name on the disk, and no pattern
            name, target = make_path_posix(lpath).rstrip("/"), rpath.rstrip("/")
            if not trailing_sep(lpath) and (trailing_sep(rpath) or self.isdir(rpath)):
                target += "/" + name.rpartition("/")[2]
            below = LocalFileSystem().find(name, maxdepth=maxdepth) if recursive else []
            lpath = below if Path(name).is_dir() else [name]
            rpath = [target + each.removeprefix(name) for each in lpath]
        elif isinstance(rpath, str) and not isinstance(lpath, str):
            disk = LocalFileSystem()
            given = map(os.fspath, [lpath] if isinstance(lpath, os.PathLike) else lpath)
            patterns = [glob.escape(each) if os.path.lexists(each) else each for each in given]
            lpath = disk.expand_path(patterns, recursive=recursive, maxdepth=maxdepth)
            rpath = _apart(lpath, other_paths(lpath, rpath, flatten=True), disk.isdir)
        super().put(lpath, rpath, recursive, callback, maxdepth, **kwargs)

    def mv(
        self,
        path1: Any,
        path2: Any,
        recursive: bool = False,
        maxdepth: int | None = None,
        **kwargs: Any,
    ) -> None:
        """Move files. One that was written meanwhile stays, be it by this call: `a/x` to `a`."""
        # Looked up before the copies are there: the pattern may fit them, too.
        found = map(self.info, self.expand_path(path1, recursive=recursive, maxdepth=maxdepth))
        moved = [info for info in found if info["type"] == "file"]
        self.copy(path1, path2, recursive, maxdepth, on_error="raise", **kwargs)
        with self._use() as kv:
            for info in moved:
                with suppress(VersionMismatch):
                    kv.delete(os.fsencode(info["name"]), if_version=info["version"])

    # What changes

    def rm_file(self, path: str) -> None:
        with self._use() as kv, _told():
            kv.files.delete(os.fsencode(self._strip_protocol(path)), timeout=self._timeout)

    def rm(self, path: Any, recursive: bool = False, maxdepth: int | None = None) -> None:
        for name in self.expand_path(path, recursive=recursive, maxdepth=maxdepth):
            if self.isdir(name):
                continue  # it is gone with its last file
            try:
                self.rm_file(name)
            except NoSuchFile:
                if not recursive:  # else somebody else was quicker
                    raise

    def cp_file(self, path1: str, path2: str, **_: Any) -> None:
        if self.isdir(path1):
            return
        with self._open(path1) as source, self._open(path2, "wb") as target:
            while piece := source.read(MIB):
                target.write(piece)

    # What files hold

    def cat_file(
        self, path: str, start: int | None = None, end: int | None = None, **_: Any
    ) -> bytes:
        """A part of a file; negative places count from its end."""
        name = os.fsencode(self._strip_protocol(path))
        with self._use() as kv, _told(), kv.files.open(name, timeout=self._timeout) as file:
            begin, stop, _step = slice(start, end).indices(file.size)
            file.seek(begin)
            return file.read(max(0, stop - begin))

    def open(
        self,
        path: str,
        mode: str = "rb",
        block_size: int | None = None,
        cache_options: Any = None,
        compression: str | None = None,
        **kwargs: Any,
    ) -> Any:
        if compression is None or "b" not in mode:
            return super().open(path, mode, block_size, cache_options, compression, **kwargs)
        kind = get_compression(path, compression)
        file = super().open(path, mode, block_size, cache_options, **kwargs)
        if kind is None:
            return file
        packed = compr[kind](file, mode=mode[0])
        return packed if "r" in mode else _Packed(packed, file)

    def _open(
        self,
        path: str,
        mode: str = "rb",
        block_size: int | None = None,
        autocommit: bool = True,
        cache_options: Any = None,
        **kwargs: Any,
    ) -> "File":
        return File(
            self,
            self._strip_protocol(path),
            mode,
            block_size,
            autocommit,
            cache_options=cache_options,
            **kwargs,
        )


class File(AbstractBufferedFile):  # type: ignore[misc]  # it has no types
    """An open file. One that is written is seen when it is closed, whole.

    One that is read stays what it was when it was opened.
    """

    _reader: Any = None
    _writer: Any = None
    _uses: _Store | None = None
    """What is to be told that the file is closed."""
    _is_given_up = False
    _is_cut_off = False
    """Whether a wrapper has written its last bytes while an error left its block."""

    def __init__(
        self,
        fs: ShardKVFileSystem,
        path: str,
        mode: str = "rb",
        block_size: Any = None,
        autocommit: bool = True,
        **kwargs: Any,
    ) -> None:
        self._lock = threading.Lock()  # fsspec's caches may read ahead in a thread
        if fs._closed:
            raise Closed("the file system is closed")
        files = fs._store.begin().files
        self._uses = fs._store
        try:
            with _told():
                self._begin(files, os.fsencode(path), mode, fs._timeout)
            if self._reader is not None:
                kwargs["size"] = self._reader.size
                self._details = _file(self._reader.info)
            writes = "wb" if mode == "xb" else mode  # older ones of fsspec know no "xb"
            super().__init__(fs, path, writes, block_size, autocommit, **kwargs)
        except BaseException:
            self.discard()
            raise
        if self._writer is not None:
            self.loc = self._writer.tell()

    def _begin(self, files: Any, key: bytes, mode: str, timeout: float | None) -> None:
        if mode == "rb":
            self._reader = files.open(key, timeout=timeout)
        elif mode == "ab":
            self._writer = _appending(files, key, timeout)
        elif mode in ("wb", "xb"):
            self._writer = files.open(key, mode, timeout=timeout)
        else:
            raise ValueError(f"mode must be 'rb', 'wb', 'xb' or 'ab', not {mode!r:.20}")

    def _fetch_range(self, start: int, end: int) -> bytes:
        with self._lock:
            self._reader.seek(start)
            data: bytes = self._reader.read(max(0, min(end, self.size) - start))
        return data

    def write(self, data: Any) -> int:
        if self._writer is not None and self._writer.is_left_by_error():
            self._is_cut_off = True
        size: int = super().write(data)
        return size

    def _upload_chunk(self, final: bool = False) -> None:
        with self.buffer.getbuffer() as data:
            self._writer.write(data)
        if final and self.autocommit:
            self._appear()

    def commit(self) -> None:
        """A transaction of fsspec calls this at its end, or `discard`."""
        if self._is_cut_off:
            self.discard()
        self.close()  # some wrappers do not
        if not self._is_given_up:
            self._appear()

    def _appear(self) -> None:
        try:
            self._writer.close()
        finally:
            self._leave()

    def discard(self) -> None:
        """Give it up: nothing of it is ever seen."""
        self._is_given_up = self.closed = True
        self._leave()

    def close(self) -> None:
        if self.closed:
            return
        if self._writer is not None and self._writer.is_left_by_error():
            self.discard()
            return
        try:
            super().close()
        except BaseException:
            self.discard()
            raise
        if self._reader is not None:
            self._leave()

    def __exit__(self, kind: type[BaseException] | None, *_: object) -> None:
        if kind is None or self._writer is None:
            self.close()
        else:
            self.discard()

    def __del__(self) -> None:
        """Some wrappers leave it to the garbage collector to close the file that they write to."""
        if self._uses is None:
            return
        end = self.discard if self.closed or self._is_cut_off else self.close
        if isinstance(threading.current_thread(), LoopThread):  # which must not wait for itself
            threading.Thread(target=end).start()
        else:
            end()

    def _leave(self) -> None:
        """Let go of the store."""
        if self._uses is None:
            return
        uses, self._uses = self._uses, None
        if self._reader is not None:
            self._reader.close()
        if self._writer is not None:
            self._writer.discard()  # nothing, if it is closed
        uses.end()


def _appending(files: Any, key: bytes, timeout: float | None) -> Any:
    """A writer that has written the old content anew. If somebody else writes the file meanwhile,
    closing it fails: what he wrote would be lost."""
    try:
        old = files.open(key, timeout=timeout)
    except NoSuchFile:
        return files.open(key, "xb", timeout=timeout)
    with old:
        writer = files.open(key, "wb", if_version=old.info.version, timeout=timeout)
        try:
            while piece := old.read(MIB):
                writer.write(piece)
        except BaseException:
            writer.discard()
            raise
    return writer


class _Packed(io.BufferedIOBase):
    """What is written goes through a compressor, and closing this closes the file behind it, too:
    most compressors do not."""

    def __init__(self, packed: Any, file: File) -> None:
        super().__init__()
        self._packed = packed
        self._file = file

    def writable(self) -> bool:
        return True

    def write(self, data: Any) -> int:
        size: int = self._packed.write(data)
        return size

    def tell(self) -> int:
        place: int = self._packed.tell()
        return place

    def close(self) -> None:
        if self.closed:
            return
        try:
            self._packed.close()
        except BaseException:
            self._file.discard()
            raise
        finally:
            super().close()
            self._file.close()


def _apart(
    paths: Sequence[str], targets: list[str], is_directory: Callable[[str], bool]
) -> list[str]:
    """The targets, if no two files go to the same one: one of them would be lost.

    Raises:
        FileExistsError: They do.
        ValueError: There are not as many targets as files.
    """
    if len(paths) != len(targets):
        raise ValueError(f"cannot copy {len(paths)} files to {len(targets)} destinations")
    doubled = {target for target, count in Counter(targets).items() if count > 1}
    taken: dict[str, str] = {}
    for path, target in zip(paths, targets, strict=True) if doubled else ():
        if target in doubled and not is_directory(path) and taken.setdefault(target, path) != path:
            words = f"{taken[target]!r} and {path!r} have the same destination"
            raise FileExistsError(errno.EEXIST, words, target)
    return targets


@contextmanager
def _told() -> Iterator[None]:
    """A value is no file: whoever asks for one by its name hears what Python says then."""
    try:
        yield
    except NotAFile as error:
        raise ValueIsThere(error.key) from None


def _file(info: FileInfo) -> dict[str, Any]:
    return {
        "name": os.fsdecode(info.key),
        "size": info.size,
        "type": "file",
        "mtime": info.modified,
        "ETag": info.etag,
        "version": info.version,
    }


def _directory(name: str) -> dict[str, Any]:
    return {"name": name, "size": 0, "type": "directory"}

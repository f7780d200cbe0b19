"""A Django cache backend that is shared by all servers and survives restarts.

    CACHES = {"default": {"BACKEND": "django_cache.StoreCache",
                          "LOCATION": "127.0.0.1:7400,127.0.0.1:7410"}}

If several clients `add` the same key concurrently, exactly one succeeds. `incr` is atomic and
preserves the key's TTL. Values are pickled, as in Django's other backends, so anyone with write
access to the store can run code on your servers.
"""

import pickle
import threading
from collections.abc import Iterable
from typing import Any

from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache, default_key_func

import shardkv
from shardkv import KEEP, Add, Delete, Version

_clients: dict[str, shardkv.Store] = {}
_connecting = threading.Lock()


class StoreCache(BaseCache):
    """A backend for Django's cache framework. Django creates one instance per thread."""

    def __init__(self, location: str, params: dict[str, Any]) -> None:
        super().__init__(params)
        self._location = location
        self._prefix = f"cache/{self.key_prefix}:"

    @property
    def _kv(self) -> shardkv.Store:
        """The client that all threads share."""
        with _connecting:
            if self._location not in _clients:
                _clients[self._location] = shardkv.connect(self._location)
            return _clients[self._location]

    def _key(self, key: str, version: int | None) -> str:
        """Return a key under `_prefix`, where `clear` finds it whatever KEY_FUNCTION returns."""
        name: str = self.make_and_validate_key(key, version=version)
        return ("cache/" if self.key_func is default_key_func else self._prefix) + name

    def _ttl(self, timeout: Any) -> float | None:
        """Return the TTL in seconds, or None for no expiry. Zero or less means already expired."""
        return self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout

    def get(self, key: str, default: Any = None, version: int | None = None) -> Any:
        found = self._kv.get(self._key(key, version))
        return default if found is None else _loaded(found)

    def set(
        self, key: str, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> None:
        ttl = self._ttl(timeout)
        if ttl is not None and ttl <= 0:
            self._kv.delete(self._key(key, version))
        else:
            self._kv.put(self._key(key, version), _dumped(value), ttl=ttl)

    def add(
        self, key: str, value: Any, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None
    ) -> bool:
        ttl = self._ttl(timeout)
        if ttl is not None and ttl <= 0:
            return not self.has_key(key, version)
        try:
            self._kv.put(self._key(key, version), _dumped(value), ttl=ttl, if_version=0)
        except shardkv.VersionMismatch:
            return False
        return True

    def touch(self, key: str, timeout: Any = DEFAULT_TIMEOUT, version: int | None = None) -> bool:
        ttl = self._ttl(timeout)
        if ttl is None:
            return self._kv.persist(self._key(key, version))
        if ttl <= 0:
            return self.delete(key, version)
        return self._kv.expire(self._key(key, version), ttl)

    def delete(self, key: str, version: int | None = None) -> bool:
        name = self._key(key, version)
        return self._if_there(name, Delete(name)) is not None

    def incr(self, key: str, delta: int = 1, version: int | None = None) -> int:
        name = self._key(key, version)
        try:
            done = self._if_there(name, Add(name, delta, ttl=KEEP))
        except shardkv.NotANumber as error:
            raise TypeError(f"Key {key!r} does not hold a 64-bit integer") from error
        if done is None or done.numbers[0] is None:
            raise ValueError(f"Key {key!r} not found")
        return done.numbers[0]

    def _if_there(self, name: str, write: Add | Delete) -> shardkv.TxnResult | None:
        """Apply a write if the key exists and return the result. Return None otherwise."""
        try:
            return self._kv.txn([Version(name)], [write])
        except shardkv.CheckFailed:
            return None

    def has_key(self, key: str, version: int | None = None) -> bool:
        return self._key(key, version) in self._kv

    def get_many(self, keys: Iterable[str], version: int | None = None) -> dict[str, Any]:
        names = {self._key(key, version): key for key in keys}
        found = self._kv.get_many(names)
        return {names[name]: _loaded(value) for name, value in found.items() if value is not None}

    def clear(self) -> None:
        """Delete all keys with this cache's KEY_PREFIX."""
        self._kv.delete_prefix(self._prefix)


def _dumped(value: Any) -> bytes:
    """Encode an integer as text, so that the store can increment it. Pickle any other value."""
    return b"%d" % value if type(value) is int else b"=" + pickle.dumps(value)


def _loaded(value: bytes) -> Any:
    return pickle.loads(value[1:]) if value.startswith(b"=") else int(value)  # noqa: S301 - trusted data

"""Type stubs for the subset of lupa that shardkv uses. The package has no type hints."""

from collections.abc import Callable
from typing import Any

class LuaError(Exception): ...

class LuaRuntime:
    def __init__(
        self,
        *,
        encoding: str | None = ...,
        source_encoding: str | None = ...,
        attribute_filter: Callable[[object, object, bool], object] | None = ...,
        register_eval: bool = ...,
        register_builtins: bool = ...,
        unpack_returned_tuples: bool = ...,
        max_memory: int | None = ...,
    ) -> None: ...
    def compile(self, lua_code: bytes, name: bytes | None = ..., mode: bytes = ...) -> Any: ...
    def execute(self, lua_code: bytes, *args: Any) -> Any: ...
    def eval(self, lua_code: bytes, *args: Any) -> Any: ...
    def table_from(self, *args: Any) -> Any: ...

def lua_type(obj: object) -> str | None: ...

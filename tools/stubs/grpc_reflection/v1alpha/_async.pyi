from collections.abc import Iterable
from typing import Any

class ReflectionServicer:
    ServerReflectionInfo: Any
    def __init__(self, service_names: Iterable[str]) -> None: ...

"""The package version."""

TYPE_CHECKING = False  # `import shardkv` loads this module, and `typing` is slow to import.
if TYPE_CHECKING:
    from typing import Final

__version__: Final = "0.11.0"

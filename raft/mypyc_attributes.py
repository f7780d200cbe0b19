"""The `mypyc_attr` class decorator, which mypyc reads at compile time.

It is a no-op at run time, so `mypy_extensions` need not be installed. This module is never
compiled.
"""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:  # mypyc recognizes the decorator by its origin
    from mypy_extensions import mypyc_attr as mypyc_attr
else:

    def mypyc_attr(**_: Any) -> Any:
        return lambda cls: cls

"""What mypyc is told about a class. It reads that when it compiles.

At run time there is nothing to do, so nobody has to install `mypy_extensions`. This module itself
is never compiled.
"""

from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:  # mypyc knows the decorator by where it comes from
    from mypy_extensions import mypyc_attr as mypyc_attr
else:

    def mypyc_attr(**_: Any) -> Any:
        return lambda described: described

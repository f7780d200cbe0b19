"""Loads the web framework examples in `docs/examples/`."""

import importlib
import re
import sys
from pathlib import Path
from types import ModuleType

EXAMPLES = Path(__file__).parents[2] / "docs" / "examples"


def example(name: str) -> ModuleType:
    if str(EXAMPLES) not in sys.path:
        sys.path.append(str(EXAMPLES))
    return importlib.import_module(name)


def booking_service(*, release: int = 2, edit: tuple[str, str] | None = None) -> ModuleType:
    """Load a new copy of the booking service, with one piece of its source replaced by `edit`."""
    path = EXAMPLES / "booking_service.py"
    source = path.read_text()
    if release == 1:
        source = re.sub(r"(?m)^.*# new in release 2$", "", source)
    if edit is not None:
        assert source.count(edit[0]) == 1, f"the example no longer has {edit[0]!r}"
        source = source.replace(*edit)
    module = ModuleType(path.stem)
    exec(compile(source, path, "exec"), vars(module))
    return module


def reservation(customer: object, start: int, end: int, **more: object) -> dict[str, object]:
    """Return the body of a request for a booking between two hours of a day in the future."""
    times = {"starts": f"2100-01-01T{start:02}:00Z", "ends": f"2100-01-01T{end:02}:00Z"}
    return {"customer": str(customer), "room": "blue", "price": "0.10", **times, **more}

"""Type-check the files of the client distribution for Windows, where nothing else runs."""

import runpy
import sys
from pathlib import Path
from typing import Final

from mypy import api

ROOT: Final = Path(__file__).parents[1]


def main() -> int:
    sources = runpy.run_path(str(ROOT / "client" / "hatch_build.py"))["sources"](ROOT)
    files = [str(file) for file in sources if file.suffix == ".py" and "_pb2" not in file.name]
    options = ["--platform=win32", "--follow-imports=silent", "--cache-dir=.mypy_cache/win32"]
    report, errors, status = api.run([*options, *files])
    sys.stdout.write(report)
    sys.stderr.write(errors)
    return status


if __name__ == "__main__":
    sys.exit(main())

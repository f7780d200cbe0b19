"""Check that every dependency has a wheel on each platform that should need no compiler.

uv resolves the dependencies for each platform, so this needs the package index but installs
nothing. Run it with `make ci-install`.
"""

import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from tools.build_dist import ROOT, DistError, run

PYTHONS: Final = {
    "x86_64-manylinux_2_28": ("3.11", "3.12", "3.13", "3.14"),
    "aarch64-manylinux_2_28": ("3.12", "3.13", "3.14"),
    "x86_64-apple-darwin": ("3.12", "3.13", "3.14"),
    "aarch64-apple-darwin": ("3.12", "3.13", "3.14"),
    "x86_64-pc-windows-msvc": ("3.11", "3.12", "3.13", "3.14"),
}
"""The Python versions that need no compiler, by uv's name for the platform."""
INSTALLATIONS: Final = {
    "pip install": ("pyproject.toml", "--extra=fast", "--extra=labs"),
    "pip install of the client": ("client/pyproject.toml",),
    "make dev": ("pyproject.toml", "--extra=fast", "--extra=dev", "--constraint=constraints.txt"),
}
RESOLVE: Final = (sys.executable, "-m", "uv", "pip", "compile", "--quiet")


def main() -> None:
    problems = []
    for name, arguments in INSTALLATIONS.items():
        print(f"Checking the wheels for {name}.", flush=True)
        problems += [f"{name}, {problem}" for problem in find_problems(arguments)]
    if problems:
        sys.exit("\n".join(problems))
    targets = sum(len(pythons) for pythons in PYTHONS.values())
    print(f"All dependencies have wheels for {targets} combinations of platform and Python.")


def find_problems(arguments: Sequence[str]) -> Iterator[str]:
    """Yield a message for each platform and Python on which an installation needs a compiler.

    The versions are chosen first, and checked for wheels afterward. Resolving with `--only-binary`
    would fall back to an older version that has a wheel, which a plain `pip install` does not do.
    """
    versions = run(*RESOLVE, "--universal", "--python-version=3.11", *arguments, cwd=ROOT)
    with TemporaryDirectory(prefix="shardkv-wheels-") as directory:
        requirements = Path(directory, "requirements.txt")
        requirements.write_text(versions)
        for platform, pythons in PYTHONS.items():
            for python in pythons:
                try:
                    require_wheels(requirements, platform, python)
                except DistError as error:
                    yield f"{platform}, Python {python}: {error}"


def require_wheels(requirements: Path, platform: str, python: str) -> None:
    """Raise DistError unless every pinned requirement has a wheel for this target."""
    target = ("--python-platform", platform, "--python-version", python)
    command = (*RESOLVE, *target, "--only-binary=:all:", "--no-deps", requirements)
    try:
        run(*command, "--offline", cwd=ROOT)  # Choosing the versions has just filled uv's cache.
    except DistError:
        run(*command, cwd=ROOT)  # The cache may be disabled or incomplete, so the index decides.


if __name__ == "__main__":
    main()

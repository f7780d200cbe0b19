"""Check that every dependency has a wheel on each platform that should need no compiler.

uv resolves the dependencies for each platform, so this needs the package index but installs
nothing. Run it with `.ci/install`.
"""

import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from tools.build_dist import ROOT, DistError, run

PYTHON: Final = (ROOT / ".python-version").read_text().strip()
PLATFORMS: Final = (
    "x86_64-manylinux_2_28",
    "aarch64-manylinux_2_28",
    "x86_64-apple-darwin",
    "aarch64-apple-darwin",
    "x86_64-pc-windows-msvc",
)
"""The platforms on which that Python version needs no compiler, by uv's names."""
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
    print(f"All dependencies have wheels for Python {PYTHON} on {len(PLATFORMS)} platforms.")


def find_problems(arguments: Sequence[str]) -> Iterator[str]:
    """Yield a message for each platform on which an installation needs a compiler.

    The versions are chosen first, and checked for wheels afterward. Resolving with `--only-binary`
    would fall back to an older version that has a wheel, which a plain `pip install` does not do.
    """
    versions = run(*RESOLVE, "--universal", f"--python-version={PYTHON}", *arguments, cwd=ROOT)
    with TemporaryDirectory(prefix="shardkv-wheels-") as directory:
        requirements = Path(directory, "requirements.txt")
        requirements.write_text(versions)
        for platform in PLATFORMS:
            try:
                require_wheels(requirements, platform)
            except DistError as error:
                yield f"{platform}: {error}"


def require_wheels(requirements: Path, platform: str) -> None:
    """Raise DistError unless every pinned requirement has a wheel for this target."""
    target = ("--python-platform", platform, "--python-version", PYTHON)
    command = (*RESOLVE, *target, "--only-binary=:all:", "--no-deps", requirements)
    try:
        run(*command, "--offline", cwd=ROOT)  # Choosing the versions has just filled uv's cache.
    except DistError:
        run(*command, cwd=ROOT)  # The cache may be disabled or incomplete, so the index decides.


if __name__ == "__main__":
    main()

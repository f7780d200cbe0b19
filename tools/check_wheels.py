"""Check that every dependency has a wheel on each platform that should need no compiler.

uv resolves the dependencies for each platform, so this needs the package index but installs
nothing. Run it with `make ci-install`.
"""

import sys
from concurrent.futures import ThreadPoolExecutor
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
PARALLEL_RESOLUTIONS: Final = 4


def main() -> None:
    targets = [(platform, python) for platform, pythons in PYTHONS.items() for python in pythons]
    with ThreadPoolExecutor(PARALLEL_RESOLUTIONS) as threads:
        results = [threads.submit(find_problems, *target) for target in targets]
    problems = [problem for result in results for problem in result.result()]
    if problems:
        sys.exit("\n".join(problems))
    print(f"All dependencies have wheels for {len(targets)} combinations of platform and Python.")


def find_problems(platform: str, python: str) -> list[str]:
    """Return a message for each kind of installation that would fail or need a compiler.

    The versions are chosen first, and checked for wheels afterward. Resolving with `--only-binary`
    would fall back to an older version that has a wheel, which a plain `pip install` does not do.
    """
    resolve = (sys.executable, "-m", "uv", "pip", "compile", "--quiet")
    target = ("--python-platform", platform, "--python-version", python)
    problems = []
    with TemporaryDirectory(prefix="shardkv-wheels-") as directory:
        chosen = Path(directory, "requirements.txt")
        for name, arguments in INSTALLATIONS.items():
            try:
                chosen.write_text(run(*resolve, *target, *arguments, cwd=ROOT))
                run(*resolve, *target, "--only-binary=:all:", "--no-deps", chosen, cwd=ROOT)
            except DistError as error:
                problems.append(f"{name} on {platform} with Python {python}: {error}")
    return problems


if __name__ == "__main__":
    main()

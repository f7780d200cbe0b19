"""Install the current commit as users do, and run the README, the labs and the fixture's examples.

The other suites test the checkout with pinned dependencies. This one tests the wheel with the
newest dependencies, as an ordinary user without a compiler. A new release of a library can
therefore make it fail on an unchanged commit. Run it with `.ci/install`.
"""

import argparse
import shlex
import shutil
import sys
import tomllib
from collections.abc import Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Final

from tools.build_dist import CHECK_EMBEDDED, ROOT, DistError, export_commit
from tools.ordinary_user import OrdinaryUser

PYTEST: Final = "~/venv/bin/python -m pytest -q -m 'not real'"
README_TESTS: Final = "tests/processes/test_readme.py -k 'quick_start or example or lab_commands'"
FIXTURE_TESTS: Final = (
    "tests/simulation/applications/test_plugin.py::test_the_readme_example_fails_as_it_says",
    "tests/simulation/applications/test_plugin.py::test_each_bug_is_found_and_its_fix_passes",
    "tests/simulation/applications/test_web_frameworks.py",
)
APPLICATION_LIBRARIES: Final = "pytest Flask Django fastapi httpx2"


def main(arguments: Sequence[str] | None = None) -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("python", help="the interpreter to install for")
    python: str = parser.parse_args(arguments).python
    try:
        with TemporaryDirectory(prefix="shardkv-install-") as name:
            home = Path(name).resolve()
            source = export_commit(ROOT, home)
            tests = copy_without_packages(source, home / "tests-only")
            user = OrdinaryUser(home, python)
            install_wheel(user)
            check_uv(user, source)
            check_make(user, source)
            check_examples(user, tests)
    except DistError as error:
        sys.exit(str(error))


def copy_without_packages(source: Path, copy: Path) -> Path:
    """Copy the tests and the pages, so that the tests can import only the installed product."""
    shutil.copytree(source, copy)
    project = tomllib.loads((source / "pyproject.toml").read_text())
    for package in project["tool"]["hatch"]["build"]["targets"]["wheel"]["packages"]:
        shutil.rmtree(copy / package)
    return copy


def install_wheel(user: OrdinaryUser) -> None:
    """Build the wheel, install it into `~/venv` without extras, and open a store on disk."""
    home = user.home
    user.shell("python3 -m venv venv", cwd=home)
    user.shell("venv/bin/pip wheel --no-deps ./source", cwd=home)
    user.shell("venv/bin/pip install shardkv-*.whl", cwd=home)
    user.shell("venv/bin/shardkv version", cwd=home, expect="storage: plyvel")
    user.shell(f"venv/bin/python -I -c {shlex.quote(CHECK_EMBEDDED)}", cwd=home)


def check_uv(user: OrdinaryUser, source: Path) -> None:
    """Install both packages from the README's URLs with uv, and run a lab outside the clone."""
    home = user.home
    commit = "git -c user.name=user -c user.email=user@example.invalid commit -qm export"
    user.shell(f"git init -q && git add --all --force && {commit}", cwd=source)
    user.shell("venv/bin/pip install uv && venv/bin/uv venv --python bin/python3 uv-venv", cwd=home)
    install = "~/venv/bin/uv pip install --python ~/uv-venv"
    user.shell(f'{install} "git+file://$PWD#subdirectory=client"', cwd=source)
    user.shell("uv-venv/bin/python -I -c 'from shardkv import connect'", cwd=home)
    user.shell(f'{install} "shardkv[labs] @ git+file://$PWD"', cwd=source)
    user.shell("uv-venv/bin/shardkv version", cwd=home, expect="storage: plyvel")
    user.shell("uv-venv/bin/python -m labs run 3A --jobs 2", cwd=home, expect="6 passed, 0 failed")


def check_make(user: OrdinaryUser, source: Path) -> None:
    user.shell("make PYTHON=python3", cwd=source)
    user.shell(".venv/bin/shardkv version", cwd=source, expect="storage: plyvel")


def check_examples(user: OrdinaryUser, tests: Path) -> None:
    """Run the README and the labs first, before other libraries can hide a missing dependency."""
    (wheel,) = user.home.glob("shardkv-*.whl")
    user.shell(f"venv/bin/pip install '{wheel.name}[labs]'", cwd=user.home)
    user.shell(f"{PYTEST} {README_TESTS}", cwd=tests)
    user.shell(f"venv/bin/pip install --upgrade {APPLICATION_LIBRARIES}", cwd=user.home)
    user.shell(f"{PYTEST} {' '.join(FIXTURE_TESTS)}", cwd=tests)


if __name__ == "__main__":
    main()

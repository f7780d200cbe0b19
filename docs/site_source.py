"""Assemble the input of the documentation site from the Markdown files in the repository.

The pages link to files outside `docs/`, such as the README, and to example programs and
configuration files. This script copies the pages to `build/docs-source`, gives each linked file a
page of its own, adjusts the links and adds the API reference. `make docs` then runs Zensical on
that directory, with a copy of `docs/mkdocs.yml` beside it.
"""

import posixpath
import re
import shutil
from functools import partial
from pathlib import Path
from typing import Final

from docs import api_reference

ROOT: Final = Path(__file__).parents[1]
OUTPUT: Final = ROOT / "build" / "docs-source"
PROJECT_PAGES: Final = {
    "README.md": "index.md",
    "CONTRIBUTING.md": "contributing.md",
    ".github/SECURITY.md": "security-policy.md",
    "CHANGELOG.md": "changelog.md",
}
_LANGUAGES: Final = {".py": "python", ".mjs": "javascript", ".yaml": "yaml", ".proto": "protobuf"}
_CODE_OR_LINK: Final = re.compile(r"(?ms)^```.*?^```$|`[^`\n]*`|\]\((?P<path>[^)\s#:]+)(?=[#)])")


def site_files() -> dict[str, bytes]:
    """Return the content of every input file of the site, by its path."""
    files = {name: text.encode() for name, text in api_reference.pages().items()}
    guides = (page.relative_to(ROOT).as_posix() for page in (ROOT / "docs").rglob("*.md"))
    for page in (*PROJECT_PAGES, *guides):
        text = (ROOT / page).read_text()
        files[_site_path(page)] = _CODE_OR_LINK.sub(partial(_redirect, page), text).encode()
        for match in _CODE_OR_LINK.finditer(text):
            if match["path"] and not match["path"].endswith(".md"):
                path = _resolve(page, match["path"])
                files[_site_path(path)] = _attachment(path)
    return files


def _redirect(page: str, match: re.Match[str]) -> str:
    """Rewrite a link that is relative to the repository as one that is relative to the site."""
    if not match["path"]:
        return match[0]
    target = _site_path(_resolve(page, match["path"]))
    return "](" + posixpath.relpath(target, posixpath.dirname(_site_path(page)) or ".")


def _attachment(path: str) -> bytes:
    """Return a source file as a page with syntax highlighting, and an image unchanged."""
    content = (ROOT / path).read_bytes()
    if language := _LANGUAGES.get(Path(path).suffix):
        return f"# `{path}`\n\n````{language}\n{content.decode()}````\n".encode()
    return content


def _resolve(page: str, link: str) -> str:
    return posixpath.normpath(posixpath.join(posixpath.dirname(page), link))


def _site_path(path: str) -> str:
    """Return where the file at a repository path appears on the site."""
    if Path(path).suffix in _LANGUAGES:
        return f"source/{path}.md"
    return PROJECT_PAGES.get(path, path.removeprefix("docs/"))


def main() -> None:
    if OUTPUT.exists():
        shutil.rmtree(OUTPUT)
    for name, content in site_files().items():
        (OUTPUT / name).parent.mkdir(parents=True, exist_ok=True)
        (OUTPUT / name).write_bytes(content)
    shutil.copy(ROOT / "docs" / "mkdocs.yml", OUTPUT.parent)


if __name__ == "__main__":
    main()

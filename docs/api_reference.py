"""Generate the Python API reference, as Markdown, from the docstrings of the public API.

`docs/public_api.py` decides what is listed. The objects are inspected at run time, because a
static tool would miss the blocking methods, which are derived from the asyncio ones, and would show
classes under their internal names. Griffe parses the docstrings.
"""

import ast
import enum
import inspect
import re
import textwrap
from collections.abc import Iterator
from itertools import pairwise
from types import ModuleType, UnionType
from typing import Any, Final

import griffe

from docs import public_api

_TITLES: Final = {
    "blocking": "Blocking client",
    "asyncio": "asyncio client",
    "types": "Types",
    "errors": "Exceptions",
}
_SECTIONS: Final = {
    "parameters": "Parameters",
    "other parameters": "Parameters",
    "attributes": "Attributes",
    "returns": "Returns",
    "yields": "Yields",
    "raises": "Raises",
}
_FIRST: Final = ("connect", "open", "Store")
_SPECIAL_METHODS: Final = ("__contains__", "__getitem__", "__setitem__", "__delitem__")
_SIGNATURE_COLUMNS: Final = 80


def pages() -> dict[str, str]:
    """Return the Markdown of each reference page, by its path on the site."""
    names = _names()
    texts = {page: f"# {title}\n" for page, title in _TITLES.items()}
    for name in sorted(names, key=_position):
        value, aliases = names[name]
        page = _page_of(name, value)
        texts[page] += "\n" + "\n\n".join(_entry(name, value, aliases, _renames(page))) + "\n"
    return {f"api/{page}.md": text for page, text in texts.items()}


def _names() -> dict[str, tuple[Any, list[str]]]:
    """Return each exported object and its older names, by its preferred name."""
    exports = public_api.exports()
    found = {}
    for name, value in exports.items():
        if isinstance(value, ModuleType | str):
            continue
        aliases = [other for other in exports if other != name and exports[other] is value]
        is_old_name = aliases and name.endswith(f".{getattr(value, '__name__', '')}")
        if not is_old_name:
            found[name] = value, aliases
    return found


def _position(name: str) -> tuple[int, str]:
    short = name.rpartition(".")[2]
    first = (*_FIRST, "ShardKVError")
    return first.index(short) if short in first else len(first), short


def _page_of(name: str, value: Any) -> str:
    if name.startswith("shardkv.aio."):
        return "asyncio"
    if inspect.isclass(value) and issubclass(value, BaseException):
        return "errors"
    has_asyncio_twin = name.replace("shardkv.", "shardkv.aio.") in public_api.exports()
    return "blocking" if has_asyncio_twin else "types"


def _renames(page: str) -> dict[str, str]:
    """Map internal class names, bare and qualified, to their public names on a page."""
    found = {}
    for name, (value, _) in _names().items():
        if inspect.isclass(value) or hasattr(value, "__supertype__"):
            short = name.rpartition(".")[2]
            found[f"{value.__module__}.{value.__name__}"] = short
            if _page_of(name, value) in (page, "types", "errors") and value.__name__ != "Version":
                found[value.__name__] = short  # Two types are called `Version` internally.
    return found


def _entry(name: str, value: Any, aliases: list[str], renames: dict[str, str]) -> Iterator[str]:
    yield f"## {name}"
    if inspect.isfunction(value):
        yield _signature(name, value, renames)
    elif isinstance(value, UnionType):
        yield f"Type alias for `{_public(str(value), renames)}`."
        return
    elif hasattr(value, "__supertype__"):
        yield f"A `NewType` of `{value.__supertype__.__name__}`."
        return
    elif inspect.isclass(value) and issubclass(value, BaseException):
        bases = (renames.get(base.__name__, base.__name__) for base in value.__bases__)
        yield "Subclass of " + " and ".join(f"`{base}`" for base in bases) + "."
    elif _has_public_constructor(name, value):
        yield _signature(name, value, renames)
    yield _docstring(inspect.getdoc(value))
    if aliases:
        yield "Also available as " + ", ".join(f"`{alias}`" for alias in aliases) + "."
    if inspect.isclass(value):
        yield from _members(name, value, renames)


def _has_public_constructor(name: str, value: Any) -> bool:
    if not inspect.isclass(value) or issubclass(value, enum.Enum):
        return False
    return name not in public_api.MEMBERS or name == "shardkv.TlsFiles"


def _members(name: str, cls: type, renames: dict[str, str]) -> Iterator[str]:
    own = vars(cls)
    listed = public_api.MEMBERS.get(name, [each for each in own if not each.startswith("_")])
    attributes = _attribute_docstrings(cls)
    seen: dict[object, str] = {}
    for member in (*listed, *(each for each in _SPECIAL_METHODS if each in own)):
        value = inspect.getattr_static(cls, member, None)
        heading = f"### {name.rpartition('.')[2]}.{member}".replace("__", r"\_\_")
        if isinstance(value, classmethod | staticmethod):
            value = getattr(cls, member)
        if inspect.isroutine(value) and not inspect.ismethoddescriptor(value):
            yield heading
            if (first := seen.setdefault(value, member)) != member:
                yield f"An older name of `{first}`."
            else:
                yield _signature(member, value, renames)
                yield _docstring(inspect.getdoc(value))
        elif text := value.__doc__ if isinstance(value, property) else attributes.get(member):
            yield heading
            yield _docstring(inspect.cleandoc(text))


def _attribute_docstrings(cls: type) -> dict[str, str]:
    """Return the strings that follow attribute assignments in a class, which Python discards."""
    found = {}
    for node in ast.walk(ast.parse(textwrap.dedent(inspect.getsource(cls)))):
        body = node.body if isinstance(node, ast.ClassDef | ast.FunctionDef) else []
        for assignment, after in pairwise(body):
            match assignment, after:
                case (
                    ast.AnnAssign(target=target) | ast.Assign(targets=[target]),
                    ast.Expr(value=ast.Constant(value=str(text))),
                ):
                    found[ast.unparse(target).removeprefix("self.")] = text
    return found


def _signature(name: str, function: Any, renames: dict[str, str]) -> str:
    signature = inspect.signature(function)
    parameters = [each for each in signature.parameters.values() if each.name != "self"]
    words = [_public(str(each), renames) for each in parameters]
    kinds = [each.kind for each in parameters]
    if inspect.Parameter.KEYWORD_ONLY in kinds and inspect.Parameter.VAR_POSITIONAL not in kinds:
        words.insert(kinds.index(inspect.Parameter.KEYWORD_ONLY), "*")
    result = ""
    if not inspect.isclass(function) and signature.return_annotation is not signature.empty:
        result = " -> " + _public(inspect.formatannotation(signature.return_annotation), renames)
    if getattr(function, "__wrapped__", None) and not inspect.isasyncgenfunction(function):
        result = result.replace("AsyncIterator", "Iterator")  # a blocking wrapper
    start = f"async {name}(" if inspect.iscoroutinefunction(function) else f"{name}("
    line = f"{start}{', '.join(words)}){result}"
    if len(line) > _SIGNATURE_COLUMNS:
        line = start + "\n" + "".join(f"    {word},\n" for word in words) + f"){result}"
    return f"```python\n{line}\n```"


def _public(annotation: str, renames: dict[str, str]) -> str:
    """Rewrite an annotation with public names, and without module paths and quotes."""
    text = re.sub(r"<(\w+\.\w+): [^>]*>", r"\1", annotation)  # an enum member as a default
    text = re.sub(r"(^|: |\[|, )'([^']+)'|ForwardRef\('([^']+)'\)", r"\1\2\3", text)
    text = re.sub(r"[\w.]+", lambda word: renames.get(word[0], word[0]), text)
    return re.sub(r"\b(?:[a-z_]+\.)+(?=[A-Z])|~", "", text)


def _docstring(text: str | None) -> str:
    """Convert a Google-style docstring to Markdown. Indented blocks are Python examples."""
    parts = []
    parsed = griffe.Docstring(text or "").parse(
        "google", warnings=False, returns_multiple_items=False, returns_named_value=False
    )
    for section in parsed:
        if title := _SECTIONS.get(section.kind.value):
            parts.append(f"**{title}**\n\n" + "\n".join(map(_item, section.value)))
        elif section.kind.value == "text":
            parts.append(re.sub(r"(?m)(?<=\n\n)(?: {4}.*\n*)+", _example, section.value))
        elif section.kind.value == "admonition":
            parts.append(f"**{section.title}**\n\n{section.value.contents}")
        else:
            raise ValueError(f"unsupported docstring section {section.kind.value!r} in {text!r}")
    return "\n\n".join(parts)


def _item(item: Any) -> str:
    label = getattr(item, "name", "") or item.annotation
    description = " ".join(item.description.split())
    return f"- `{label}`: {description}" if label else f"- {description}"


def _example(block: re.Match[str]) -> str:
    return f"```python\n{textwrap.dedent(block[0]).strip()}\n```\n\n"

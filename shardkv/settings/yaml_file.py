"""A YAML reader for configuration files that preserves line numbers.

No objects are constructed from the file. Each value is text, a list or a mapping, and the caller
decides how to parse it. Every error can therefore name the file, line and key.
"""

import re
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from ruamel.yaml import YAML
from ruamel.yaml.error import MarkedYAMLError, YAMLError
from ruamel.yaml.nodes import MappingNode, Node, ScalarNode, SequenceNode
from ruamel.yaml.reader import ReaderError

from raft import file_checks
from shardkv.settings.values import ConfigError as ConfigError
from shardkv.util import text_files
from shardkv.util.text import quoted, shown

FILE_BYTES_MAX: Final = 1024 * 1024
_COMMON_MISTAKES: Final = (
    (re.compile(r"\s*```"), "is a Markdown code fence: delete it"),
    (re.compile(r" *\t\s*[^\s#]"), "is indented with a tab: use spaces"),
    (re.compile(r"[^#'\"]*\xa0"), "contains a no-break space (U+00A0): replace it with a space"),
)
_NULLS: Final = ("null", "Null", "NULL", "~")
_TEMPLATE: Final = "; is `{{ ... }}` an unrendered template placeholder?"


@dataclass(frozen=True, slots=True)
class YamlValue:
    """A YAML value and its location in the file."""

    file: Path
    node: Node | None
    """The parsed node, or None if the file is empty."""
    line: int = 0
    """The line number of the value's key, or 0 for the whole file."""
    keys: tuple[str, ...] = ()
    """The path of keys to the value; empty for the whole file."""

    @property
    def where(self) -> str:
        """The file, line and keys, for messages: `cluster.yaml line 7: nodes.n1.client`."""
        line = f" line {self.line}" if self.line else ""
        return f"{self.file}{line}: {'.'.join(map(shown, self.keys))}".rstrip()

    def error(self, rule: str) -> ConfigError:
        """Return the error for a value that violates a rule, such as `must be a list`."""
        is_template = isinstance(self.node, MappingNode) and self.node.flow_style
        return ConfigError(f"{self.where} {rule}{_TEMPLATE if is_template else ''}")

    def text(self, rule: str = "must be a plain value") -> str:
        """Return the text of a scalar. Raises ConfigError."""
        if not isinstance(self.node, ScalarNode):
            raise self.error(rule)
        return str(self.node.value)

    def read[T](self, parse: Callable[[str], T]) -> T:
        """Parse a scalar, converting a `ValueError` from `parse` to `ConfigError`."""
        return self._parse(self.text(), parse)

    def read_key[T](self, parse: Callable[[str], T]) -> T:
        """Parse the value's key, like `read`."""
        return self._parse(self.keys[-1], parse)

    def _parse[T](self, text: str, parse: Callable[[str], T]) -> T:
        try:
            return parse(text)
        except ValueError as error:
            raise self.error(f"{quoted(text)} {error}") from error

    @property
    def is_list(self) -> bool:
        return isinstance(self.node, SequenceNode)

    @property
    def is_null(self) -> bool:
        """Whether the value is an unquoted `null` or `~`."""
        node = self.node
        return isinstance(node, ScalarNode) and node.style is None and node.value in _NULLS

    def items(self) -> "list[YamlValue]":
        """Return the items of a list. Raises ConfigError."""
        if not isinstance(self.node, SequenceNode):
            raise self.error("must be a list")
        return [
            YamlValue(self.file, node, node.start_mark.line + 1, self.keys)
            for node in self.node.value
        ]

    def fields(self, rule: str = "must be a mapping") -> "dict[str, YamlValue]":
        """Return the values of a mapping by key.

        Raises:
            ConfigError: The value is not a mapping, or a key is duplicated or is not a scalar.
        """
        if self.node is None or (isinstance(self.node, ScalarNode) and not self.node.value):
            return {}
        if not isinstance(self.node, MappingNode):
            raise self.error(rule)
        found: dict[str, YamlValue] = {}
        for key, node in self.node.value:
            line = key.start_mark.line + 1
            if not isinstance(key, ScalarNode):
                raise ConfigError(f"{self.file} line {line}: a key must be a plain word{_TEMPLATE}")
            if (before := found.get(key.value)) is not None:
                raise ConfigError(
                    f"{self.file}: key {quoted(key.value)} is set twice, on lines "
                    f"{before.line} and {line}"
                )
            found[key.value] = YamlValue(self.file, node, line, (*self.keys, key.value))
        return found

    def field(self, key: str) -> "YamlValue":
        """Return a required field of a mapping. Raises ConfigError."""
        found = self.fields().get(key)
        if found is None:
            raise self.error(f"is missing the key {key}")
        return found


_pipe_cache: Final[dict[Path, bytes]] = {}
"""Cached contents of pipes, which can be read only once although settings are loaded repeatedly."""


def read(file: Path) -> YamlValue:
    """Read a YAML file.

    Raises:
        ConfigError: The file is unreadable or is not valid YAML. The message gives the line.
    """
    try:
        if file_checks.is_dir(file):
            raise ConfigError(f"{file}: is a directory, not a configuration file")
        data = _pipe_cache.get(file)
        if data is None:
            with file.open("rb") as stream:
                data = stream.read(FILE_BYTES_MAX + 1)
                if not stream.seekable():
                    _pipe_cache[file] = data
    except OSError as error:
        raise ConfigError(f"{file}: cannot be read: {error.strerror}") from error
    if len(data) > FILE_BYTES_MAX:
        raise ConfigError(f"{file}: longer than {FILE_BYTES_MAX} bytes")
    text = _decode(file, data)
    try:
        return YamlValue(file, YAML(typ="safe", pure=True).compose(text))
    except RecursionError:
        raise ConfigError(
            f"{file}: invalid configuration: brackets or indentation are nested too deeply"
        ) from None
    except MarkedYAMLError as error:
        problem = error.problem or error.context
        mark = error.problem_mark or error.context_mark
        last = max(1, len(text.rstrip().splitlines()))
        if mark is not None and mark.line >= last - 1 and error.context_mark is not None:
            mark = error.context_mark  # Point to the start of the unterminated construct.
        line = f" line {min(mark.line + 1, last)}" if mark else ""
        raise ConfigError(f"{file}{line}: invalid YAML: {problem}{_likely_cause(text)}") from error
    except ReaderError as error:
        line = f" line {text.count(chr(10), 0, error.position) + 1}"
        raise ConfigError(f"{file}{line}: invalid YAML: {error.reason}") from error
    except YAMLError as error:
        raise ConfigError(f"{file}: invalid YAML: {quoted(str(error))}") from error


def _likely_cause(text: str) -> str:
    """Return a hint for a syntax error that pasting or an editor caused, or "" if none applies."""
    for number, line in enumerate(text.splitlines(), 1):
        for pattern, cause in _COMMON_MISTAKES:
            if pattern.match(line):
                return f"; line {number} {cause}"
    return ""


def _decode(file: Path, data: bytes) -> str:
    try:
        return text_files.decode(data)
    except text_files.BadEncoding as error:
        raise ConfigError(f"{file} line {error.line}: {error}") from error

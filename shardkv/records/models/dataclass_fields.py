"""Makes up for two ways in which msgspec treats the fields of a dataclass unlike its `__init__`.

- It leaves a missing field to the class attribute that holds its default, and does not write a
  field that the instance itself lacks. A rewritten record would thus never gain a new field.
- It calls `__post_init__` after it has set all fields. One with `init=False`, such as a random ID,
  would thus get a new value with every read.
"""

import dataclasses
from collections.abc import Callable, Iterable, Mapping
from typing import Any, Final, get_type_hints

_COLLECTIONS: Final = (list, tuple, set, frozenset, dict)


class DataclassFields:
    """The repairs that the dataclasses in one model need.

    Args:
        contents: For each class in the model, the classes that can occur in each of its fields.
        convert: Turns a JSON value into an instance of a type.
    """

    def __init__(
        self, contents: Mapping[Any, Mapping[str, set[Any]]], convert: Callable[[Any, Any], Any]
    ) -> None:
        self._convert = convert
        self._defaults = {cls: names for cls in contents if (names := _class_defaults(cls))}
        self._assigned = {cls: hints for cls in contents if (hints := _assigned_fields(cls))}
        affected = self._defaults.keys() | self._assigned.keys()
        self._nested = {
            cls: [name for name, classes in fields.items() if classes & affected]
            for cls, fields in contents.items()
        }
        self.has_defaults = bool(self._defaults)
        self.has_assigned = bool(self._assigned)

    def fill_in_defaults(self, value: Any) -> None:
        """Give every dataclass in a value its own copy of each default that it has used."""
        cls = type(value)
        if (names := self._defaults.get(cls)) and not value.__dict__.keys() >= names:
            value.__dict__.update({name: getattr(value, name) for name in sorted(names)})
        if (nested := self._nested.get(cls)) is not None:
            for name in nested:
                self.fill_in_defaults(getattr(value, name))
        elif isinstance(value, _COLLECTIONS):
            for each in value.values() if isinstance(value, dict) else value:
                self.fill_in_defaults(each)

    def restore_assigned(self, value: Any, stored: Any) -> None:
        """Give back their stored values to the fields that `__post_init__` has assigned."""
        pairs: Iterable[tuple[Any, Any]] = ()
        if isinstance(value, list | tuple) and type(stored) is list:
            pairs = zip(value, stored, strict=False)
        elif isinstance(value, dict) and type(stored) is dict:
            by_position = dict(
                zip(value, stored.values(), strict=False)
            )  # for keys that are not text
            pairs = [(each, stored.get(key, by_position.get(key))) for key, each in value.items()]
        elif type(stored) is dict:
            for name, hint in self._assigned.get(type(value), {}).items():
                if name in stored:  # `object` can also set the field of a frozen class.
                    object.__setattr__(value, name, self._convert(stored[name], hint))
            names = self._nested.get(type(value), ())
            pairs = [(getattr(value, name), stored.get(name)) for name in names]
        for pair in pairs:
            self.restore_assigned(*pair)


def _class_defaults(cls: Any) -> set[str]:
    if not dataclasses.is_dataclass(cls):
        return set()
    found = {
        each.name: getattr(cls, each.name)
        for each in dataclasses.fields(cls)
        if hasattr(cls, each.name)
    }
    return {name for name, each in found.items() if not hasattr(each, "__set__")}  # not a slot


def _assigned_fields(cls: Any) -> dict[str, Any]:
    if not (dataclasses.is_dataclass(cls) and hasattr(cls, "__post_init__")):
        return {}
    names = [each.name for each in dataclasses.fields(cls) if not each.init]
    return {name: get_type_hints(cls)[name] for name in names}

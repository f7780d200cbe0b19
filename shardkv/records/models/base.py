"""What the codecs of all models share: the check of each write, and the description of fields."""

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from functools import cached_property
from hashlib import blake2b
from typing import TYPE_CHECKING, Any, Final, NamedTuple

from shardkv.client.interrupts import is_interrupt
from shardkv.errors import InvalidArgument
from shardkv.records.comparison import check_encodable, check_equal, compares_all_fields
from shardkv.util.lazy_import import fork_safe

if TYPE_CHECKING:
    from shardkv.records.models.unknown_members import UnknownMembers

REQUIRED: Final[Any] = object()
"""The default of a member without which a record cannot be read."""
COMPUTED: Final[Any] = object()
"""The default of a member whose value each read computes if it is missing."""


class Member(NamedTuple):
    """A field of a class, as the model's library stores and reads it.

    Attributes:
        attribute: Its name in Python.
        stored: Its name in JSON, or None if it is never stored.
        shape: The library's description of its type, for `ModelCodec.variants`.
        default: Its value in a record that lacks it.
        may_be_omitted: Whether the model itself can write a record that lacks it.
        aliases: The other names that it is read from.
        serializer: Returns the JSON value of a value, if the field has its own way to do that.
        validator: The inverse of `serializer`.
    """

    attribute: str
    stored: str | None
    shape: Any
    default: Any = REQUIRED
    may_be_omitted: bool = False
    aliases: tuple[str, ...] = ()
    serializer: Callable[[Any], Any] | None = None
    validator: Callable[[Any], Any] | None = None


class Variant(NamedTuple):
    """One of the types that a value can have, apart from None.

    Attributes:
        cls: Its class. This is `object` for any JSON value, and None if only a validator knows it.
        members: Its fields, if it has any.
        values: For a dictionary, the shape of its values.
        items: For a list, tuple or set, the shapes of its items.
        runs_code: Whether the program's own code sees the whole object and can set its fields.
    """

    cls: type | None
    members: Sequence[Member] | None = None
    values: Any = None
    items: Sequence[Any] = ()
    runs_code: bool = False


class ModelCodec(ABC):
    """Stores the instances of one class as JSON.

    Args:
        shape: The library's description of the model.
        classes: The shape of each class that occurs in it.
        code: The functions and options that can change a value while it is read.

    Attributes:
        reader: A digest of `code`, or empty if there is none. If it is new to an index, the index's
            records may read differently than before.
    """

    def __init__(self, shape: Any, classes: Mapping[Any, Any], code: Iterable[object]) -> None:
        self.shape = shape
        self._classes = classes
        self._can_use_eq = all(map(compares_all_fields, classes))
        described = "".join(sorted(set(map(_describe, code))))
        self.reader = blake2b(described.encode(), digest_size=8).digest() if described else b""

    @abstractmethod
    def encode(self, value: Any) -> bytes:
        """Return the JSON of a value without any check, or let `no_json_form` raise."""

    @abstractmethod
    def loads(self, data: bytes, /) -> Any: ...

    @abstractmethod
    def variants(self, shape: Any) -> Iterator[Variant]: ...

    @abstractmethod
    def accepts_none(self, shape: Any) -> bool: ...

    def dumps(self, value: Any, /) -> bytes:
        data = None
        try:
            data = self.encode(value)
            self._check(value, data)
        except (TypeError, ValueError) as error:  # The library's message may not name the field.
            check_encodable(value, error if data is None else None)
            raise
        return data

    def dumps_over(self, value: Any, stored: bytes) -> bytes:
        """Encode a value that replaces a record, and keep the members that the model ignores."""
        data = self.dumps(value)
        old = unless_rejected(lambda: self.loads(stored))  # An unreadable value is replaced.
        if old is None or unless_rejected(lambda: self.encode(old)) == stored:
            return data

        def reads_back(merged: bytes) -> bool:
            return unless_rejected(lambda: self._check(value, merged)) is not None

        return self.unknown_members.keep(stored, old, data, value, reads_back)

    @cached_property
    def unknown_members(self) -> "UnknownMembers":
        with fork_safe():  # Imported on first use.
            from shardkv.records.models.unknown_members import UnknownMembers

        variants = [each for shape in self._classes.values() for each in self.variants(shape)]
        names = {
            variant.cls: {each.attribute: [each.stored, *each.aliases] for each in variant.members}
            for variant in variants
            if variant.members
        }
        return UnknownMembers(names)

    def _are_equal(self, value: Any, read: Any) -> object:
        return value == read

    def _check(self, value: Any, data: bytes) -> Any:
        """Return what a read of the data gives. Raise an error unless that equals the value."""
        read = self.loads(data)
        try:
            is_equal = self._can_use_eq and self._are_equal(value, read)
        except ValueError:  # The comparison of a NumPy array has no truth value.
            is_equal = False
        if not is_equal:
            check_equal(value, read)
        return read


def unless_rejected(function: Callable[[], Any]) -> Any:
    """Return a function's result, or None if the model rejects a value, with whatever error."""
    try:
        return function()
    except Exception as error:
        if is_interrupt(error):
            raise
        return None


def _describe(code: Any) -> str:
    name = code if isinstance(code, str) else getattr(code, "__qualname__", type(code).__name__)
    return f"{name}{getattr(getattr(code, '__code__', None), 'co_names', ())}"


def default_from(factory: Any) -> Any:
    """Return the `Member.default` of a field with a default factory."""
    return factory() if factory in (dict, list, tuple, set, frozenset) else COMPUTED


def enum_hook(cls: Any) -> object:
    """Return the method with which an enum reads other values than its own, if it has one."""
    return None if cls._missing_.__module__ == "enum" else cls._missing_


def reachable(
    root: Any, children: Callable[[Any], Iterable[Any]], name_of: Callable[[Any], object]
) -> list[Any]:
    """Return all nodes of a graph in which each cycle has a node with a name."""
    found, names, pending = [], set(), [root]
    while pending:
        name = name_of(node := pending.pop())
        if name is None or name not in names:
            names.add(name)
            found.append(node)
            pending += children(node)
    return found


def unusable_model(model: Any, reason: object) -> InvalidArgument:
    name = getattr(model, "__name__", model)
    return InvalidArgument(f"cannot use {name} as the model of a view: {reason}")

"""A field as a view reads it, and the definition with which an index reads it alike.

This performs no I/O. `shardkv/client/indexes/agreement.py` states the invariant.
"""

from collections.abc import Mapping, Sequence
from contextlib import suppress
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from difflib import get_close_matches
from enum import Enum
from functools import lru_cache
from pathlib import PurePath
from typing import Any, Final
from uuid import UUID

from shardkv.client.interrupts import is_interrupt
from shardkv.client.views.comparison import check_equal, fields_of
from shardkv.client.views.models.base import COMPUTED, REQUIRED, Member, ModelCodec, Variant
from shardkv.errors import InvalidArgument
from shardkv.protocol.index_fields import MISFIT, Field, Kind, Step, term_for
from shardkv.protocol.index_terms import NULL
from shardkv.protocol.indexes import check_fields
from shardkv.util.text import quoted

_KINDS: Final[Mapping[type, tuple[Kind, Any]]] = {
    bool: (Kind.BOOLEAN, True),
    int: (Kind.NUMBER, 1),
    float: (Kind.NUMBER, 1.0),
    str: (Kind.TEXT, "ab"),
    datetime: (Kind.DATETIME, datetime(2030, 5, 1, 2, 3, 4, tzinfo=UTC)),
    date: (Kind.DATE, date(2030, 5, 1)),
    time: (Kind.TIME, time(2, 3, 4)),
    UUID: (Kind.UUID, UUID(int=10)),
}
"""The kind of each class, and a value that shows whether a serializer writes the usual form."""
_PLAIN_KINDS: Final = frozenset({Kind.ANY, Kind.BOOLEAN, Kind.NUMBER, Kind.TEXT})
_TIMES: Final = frozenset({Kind.DATETIME, Kind.TIME})
_JSON: Final = Variant(object)


class ViewField:
    """A field of a view's records.

    Args:
        path: For each step, the member in every variant that has it, and whether that is all of
            the variants.
        variants: The types of the field's values.

    Attributes:
        name: The dotted path of stored names, by which an index knows the field.
        definition: How an index must read the field.
        has_ranges: Whether Python orders its values, and does so as an index does.
        has_order: The same, but a plain enum is ordered by its values.
    """

    def __init__(self, path: Sequence[tuple[list[Member], bool]], variants: list[Variant]) -> None:
        self._members = [members[0] for members, _ in path]
        self.name = ".".join([str(member.stored) for member in self._members])
        self._classes = tuple(dict.fromkeys([each.cls for each in variants]))
        kinds = set(map(_kind_of, self._classes))
        self._is_usual = None not in kinds and all(map(self._writes_as_usual, self._classes))
        if len(kinds) > 1 and kinds & _TIMES:
            raise _not_indexable(self.name, "it mixes times with another type")
        self._kind = (self._is_usual and len(kinds) == 1 and next(iter(kinds))) or Kind.ANY
        self.has_order = (
            self._is_usual
            and (len(kinds) == 1 or kinds <= _PLAIN_KINDS)
            and not any(map(_has_own_order, self._classes))
        )
        self.has_ranges = self.has_order and all(
            cls in (object, None) or issubclass(cls, tuple(_KINDS)) for cls in self._classes
        )
        steps = [
            Step(
                str(members[0].stored),
                self._default_term(at, members) if is_everywhere else self._null(members),
                tuple(sorted({alias for member in members for alias in member.aliases})),
            )
            for at, (members, is_everywhere) in enumerate(path)
        ]
        self.definition = Field(self._kind, tuple(steps))
        self._are_required = [all(each.default is REQUIRED for each in step) for step, _ in path]

    def has_the_terms_of(self, kind: Kind) -> bool:
        """Return whether an index of some kind compares values as this field does."""
        return kind is self._kind or (self._kind is Kind.ANY and kind not in _TIMES)

    def could_be_missed(self, theirs: Field, low: bytes, high: bytes) -> bool:
        """Return whether an index could have a record elsewhere that reads as in a range of terms.

        That needs a record that lacks a member, which the index accepts and the view can read.
        """
        steps = zip(self.definition.steps, theirs.steps, self._are_required, strict=False)
        for ours, their, is_required in steps:
            if their.default == MISFIT:
                continue
            if not set(ours.aliases) <= set(their.aliases):
                return True
            may_match = ours.default == MISFIT or low <= ours.default < high
            if ours.default != their.default and may_match and not is_required:
                return True
        return False

    def to_json(self, value: object, *, is_bound: bool = False) -> object:
        """Return what the model stores for a value, or raise `InvalidArgument`."""
        if value is None:
            return None
        if self._is_usual and (stored := self._usual_form(value)) is not None:
            return stored
        member = self._members[-1]
        if not is_bound and member.serializer and member.validator:
            try:
                stored = member.serializer(value)
                read = member.validator(stored)
                if type(value) is not str or member.serializer(read) != value:
                    check_equal(value, read)
                if isinstance(value, datetime) and value.utcoffset() is not None:
                    elsewhere = value.astimezone(timezone(timedelta(minutes=1)))
                    check_equal(stored, member.serializer(elsewhere))
                return stored
            except Exception as error:
                if is_interrupt(error):
                    raise
                raise self._mismatch(value) from error
        if not self._is_usual and isinstance(value, PurePath | str):
            return str(value)
        raise self._mismatch(value)

    def term_of(self, record: object, kind: Kind, depth: int = 0) -> bytes:
        """Return the term of this field in a decoded record, or in its part at some depth."""
        value = _unwrapped(record)
        for member in self._members[depth:]:
            found = value if isinstance(value, Mapping) else _fields_with_tag(value)
            value = _unwrapped(found.get(member.attribute))
        try:
            return term_for(kind, self.to_json(value))
        except InvalidArgument:
            return MISFIT

    def _usual_form(self, value: object) -> object:
        """Return the JSON value of a value that has the field's type, or is its stored text."""
        stored = _usual_form(value)
        if self._kind is Kind.ANY:
            classes = tuple(filter(None, self._classes))
            is_allowed = object in classes and not isinstance(value, datetime | time)
            is_own = isinstance(value, tuple(set(classes) - {object}))
            return stored if is_allowed or is_own or stored == value else None
        is_allowed = type(value) is str or _kind_of(type(value)) is self._kind
        is_foreign = (
            isinstance(value, Enum) and value != stored and type(value) not in self._classes
        )
        is_valid = is_allowed and not is_foreign and term_for(self._kind, stored) != MISFIT
        return stored if is_valid else None

    def _writes_as_usual(self, cls: Any) -> bool:
        if (serializer := self._members[-1].serializer) is None:
            return True
        samples = [each for base, (_, each) in _KINDS.items() if issubclass(cls, base)]
        sample: Any = next(iter(cls if issubclass(cls, Enum) else samples), "ab")
        kind = _kind_of(cls) or Kind.ANY
        for each in [sample, sample.replace(tzinfo=None)] if kind is Kind.DATETIME else [sample]:
            with suppress(ValueError):  # The serializer expects another type, or other fields.
                if term_for(kind, serializer(each)) == term_for(kind, _usual_form(each)):
                    return True
        return False

    def _default_term(self, at: int, members: list[Member]) -> bytes:
        terms = {
            self.term_of(each.default, self._kind, at + 1) if _has_default(each) else MISFIT
            for each in members
        }
        return terms.pop() if len(terms) == 1 else MISFIT

    def _null(self, members: list[Member]) -> bytes:
        """Return the default of a member that some variants lack."""
        if any(
            each.may_be_omitted and _has_default(each) and each.default is not None
            for each in members
        ):
            raise _not_indexable(self.name, "a missing value could be a default or another class")
        return NULL

    def _mismatch(self, value: object) -> InvalidArgument:
        given = type(value).__name__
        if self._classes == (object,):
            return InvalidArgument(
                f"cannot compare {quoted(self.name)} with a {given}, which JSON does not have; "
                "pass the stored text or number, or declare the field's type in a model"
            )
        held = " | ".join([cls.__name__ if cls else "its own type" for cls in self._classes])
        return InvalidArgument(
            f"cannot compare {quoted(self.name)}, which holds {held}, with this {given}; convert "
            "the value to one that the field can hold"
        )


@lru_cache(maxsize=1024)
def view_field(codec: ModelCodec | None, name: str) -> ViewField:
    """Return a field of a model, or of plain JSON. Raise `InvalidArgument` if none can be indexed.

    The name is a path of attributes or stored names, separated by dots or else by `__`.
    """
    parts = name.split(".") if "." in name or not all(name.split("__")) else name.split("__")
    variants = [_JSON] if codec is None else [*codec.variants(codec.shape)]
    path: list[tuple[list[Member], bool]] = []
    runs_code = False
    while parts:
        runs_code = runs_code or any(each.runs_code for each in variants)
        found, length = _find(name, variants, parts)
        members = [
            each._replace(default=COMPUTED) if runs_code and not each.may_be_omitted else each
            for each in found
        ]
        path.append((members, len(members) == len(variants)))
        variants = [
            variant
            for each in members
            for variant in (codec.variants(each.shape) if codec and each.shape else [_JSON])
        ]
        del parts[:length]
    for variant in variants:
        _check_scalar(name, variant)
    field = ViewField(path, variants)
    check_fields([field.name])
    return field


def _find(path: str, owners: list[Variant], parts: list[str]) -> tuple[list[Member], int]:
    """Return the next member in each variant that has it, and how many parts its name takes."""
    declared = [member for owner in owners for member in owner.members or ()]
    for length in range(len(parts), 0, -1):
        name = "__".join(parts[:length])
        found = [each for each in declared if each.attribute == name]
        found = found or [each for each in declared if each.stored == name]
        if length == 1:
            untyped = [each for each in owners if each.cls is object or each.values is not None]
            found += [Member(name, name, each.values, None, True) for each in untyped]
        names = {each.stored for each in found}
        if len(names) > 1 or not all(each and "." not in each for each in names):
            raise _not_indexable(path, f"{quoted(name)} is not stored under one name without dots")
        if found:
            return found, length
    owner = " | ".join(dict.fromkeys([getattr(each.cls, "__name__", "it") for each in owners]))
    if owners and all(each.cls is list for each in owners):
        raise _not_indexable(path, "only JSON objects have fields, but this is a JSON array")
    closest = get_close_matches(parts[0], [each.attribute for each in declared], n=1, cutoff=0)
    advice = f"; did you mean {quoted(closest[0])}?" if closest else ""
    raise _not_indexable(path, f"{owner} has no field {quoted(parts[0])}{advice}")


def _check_scalar(path: str, variant: Variant) -> None:
    if (cls := variant.cls) is None:
        return
    if issubclass(cls, Decimal | bytes | timedelta):
        raise _not_indexable(
            path,
            f"{cls.__name__} is stored as text that does not compare like the value; index an "
            "int, float or str field instead",
        )
    if cls is list:
        raise _not_indexable(path, "it is stored as a JSON array")
    if cls is dict or variant.members is not None:
        raise _not_indexable(
            path,
            f"{cls.__name__} is stored as a JSON object; index one of its fields, as in "
            f"{quoted(path + '.NAME')}",
        )


def _has_default(member: Member) -> bool:
    return member.default is not REQUIRED and member.default is not COMPUTED


def _not_indexable(path: str, reason: str) -> InvalidArgument:
    return InvalidArgument(f"cannot index {quoted(path)}: {reason}")


def _kind_of(cls: Any) -> Kind | None:
    """Return the kind of a class, or None if only its serializer knows how it is stored."""
    if cls is None or cls is object:
        return cls and Kind.ANY
    if issubclass(cls, Enum):
        kinds = {_kind_of(type(each.value)) for each in cls.__members__.values()}
        return kinds.pop() if len(kinds) == 1 else Kind.ANY
    return next((kind for base, (kind, _) in _KINDS.items() if issubclass(cls, base)), None)


def _has_own_order(cls: Any) -> bool:
    return cls.__lt__ not in [
        vars(base)["__lt__"] for base in (object, *_KINDS) if base is not bool
    ]


def _usual_form(value: object) -> object:
    """Return the JSON value that msgspec and pydantic write by default, if that is known."""
    if isinstance(value, Enum):
        return _usual_form(value.value)
    if isinstance(value, str):
        return str.__str__(value)  # A subclass may override `__str__`.
    if isinstance(value, date | time):
        return value.isoformat()
    if isinstance(value, UUID | PurePath):
        return str(value)
    return next((base(value) for base in (bool, int, float) if isinstance(value, base)), None)


def _unwrapped(value: Any) -> Any:
    """Return what a pydantic root model holds, and None for msgspec's `UNSET`."""
    if getattr(value, "__pydantic_root_model__", False):
        return _unwrapped(value.root)
    return None if type(value).__name__ == "UnsetType" else value


def _fields_with_tag(value: object) -> Mapping[str, Any]:
    config = getattr(value, "__struct_config__", None)
    return (fields_of(value) or {}) | ({config.tag_field: config.tag} if config else {})

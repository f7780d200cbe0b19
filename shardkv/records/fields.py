"""Resolves a field of a view's model, and derives the index definition that matches it.

This performs no I/O. `shardkv/records/indexes/agreement.py` states the invariant.
"""

from collections.abc import Mapping, Sequence
from difflib import get_close_matches
from functools import lru_cache
from typing import Any, Final

from shardkv.errors import InvalidArgument
from shardkv.protocol.index_fields import MISFIT, TIMES, Field, Kind, Step, term_for
from shardkv.protocol.index_terms import NULL
from shardkv.protocol.indexes import check_fields
from shardkv.records.comparison import fields_of, unwrapped
from shardkv.records.field_values import FieldValues, not_indexable
from shardkv.records.models.base import COMPUTED, REQUIRED, Member, ModelCodec, Variant
from shardkv.util.text import quoted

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
    """

    def __init__(self, path: Sequence[tuple[list[Member], bool]], variants: list[Variant]) -> None:
        self._members = [members[0] for members, _ in path]
        self.name = ".".join([str(member.stored) for member in self._members])
        self.values = FieldValues(self.name, self._members[-1], [each.cls for each in variants])
        steps = [
            Step(
                str(members[0].stored),
                self._default_term(at, members, is_everywhere),
                tuple(sorted({alias for member in members for alias in member.aliases})),
            )
            for at, (members, is_everywhere) in enumerate(path)
        ]
        self.definition = Field(self.values.kind, tuple(steps))
        self._are_required = [all(each.default is REQUIRED for each in step) for step, _ in path]

    def has_the_terms_of(self, kind: Kind) -> bool:
        """Return whether an index of some kind compares values as this field does."""
        return kind is self.values.kind or (self.values.kind is Kind.ANY and kind not in TIMES)

    def could_be_missed(self, theirs: Field, low: bytes, high: bytes) -> bool:
        """Return whether a record could match a range of terms but be indexed outside it.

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

    def term_of(self, record: object, kind: Kind, depth: int = 0) -> bytes:
        """Return the term of this field in a decoded record, or in its part at some depth."""
        value = unwrapped(record)
        for member in self._members[depth:]:
            found = value if isinstance(value, Mapping) else _fields_with_tag(value)
            value = unwrapped(found.get(member.attribute))
        try:
            return term_for(kind, self.values.to_json(value))
        except InvalidArgument:
            return MISFIT

    def _default_term(self, at: int, members: list[Member], is_everywhere: bool) -> bytes:
        """Return the term of a record that lacks a member. A shard does not know its variant."""
        terms = [
            MISFIT
            if each.default is REQUIRED or each.default is COMPUTED
            else self.term_of(each.default, self.values.kind, at + 1)
            for each in members
        ]
        # A record that lacks it must be accepted if one of the variants writes such records.
        choices = {
            term
            for term, each in zip(terms, members, strict=True)
            if term != MISFIT and (each.may_be_omitted or not is_everywhere)
        }
        choices |= set() if is_everywhere else {NULL}
        if len(choices) > 1:
            raise not_indexable(
                self.name,
                "the classes of a union read a record without it differently; remove its default, "
                "or make that None",
            )
        if choices:
            return choices.pop()
        return terms[0] if len(set(terms)) == 1 else MISFIT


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
        if None in names:
            raise not_indexable(path, f"{quoted(name)} is not stored")
        if len(names) > 1 or any("." in str(each) for each in names):
            raise not_indexable(path, f"{quoted(name)} is not stored under one name without dots")
        if found:
            return found, length
    owner = " | ".join(dict.fromkeys([getattr(each.cls, "__name__", "it") for each in owners]))
    if owners and all(each.cls is list for each in owners):
        raise not_indexable(path, "only JSON objects have fields, but this is a JSON array")
    closest = get_close_matches(parts[0], [each.attribute for each in declared], n=1, cutoff=0)
    advice = f"; did you mean {quoted(closest[0])}?" if closest else ""
    raise not_indexable(path, f"{owner} has no field {quoted(parts[0])}{advice}")


def _check_scalar(path: str, variant: Variant) -> None:
    if (cls := variant.cls) is None:
        return
    if cls is list:
        raise not_indexable(path, "it is stored as a JSON array")
    if cls is dict or variant.members is not None:
        raise not_indexable(
            path,
            f"{cls.__name__} is stored as a JSON object; index one of its fields, as in "
            f"{quoted(path + '.NAME')}",
        )


def _fields_with_tag(value: object) -> Mapping[str, Any]:
    config = getattr(value, "__struct_config__", None)
    return (fields_of(value) or {}) | ({config.tag_field: config.tag} if config else {})

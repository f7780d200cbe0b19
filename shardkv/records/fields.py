"""Resolves a field of a view's model, and derives the index definition that matches it.

This performs no I/O. `shardkv/records/indexes/agreement.py` states the invariant.
"""

from collections.abc import Mapping, Sequence, Set
from difflib import get_close_matches
from functools import cached_property, lru_cache
from typing import Any, Final

from shardkv.errors import InvalidArgument
from shardkv.protocol.index_fields import (
    CONVERTED,
    LIST_SUFFIX,
    MISFIT,
    Field,
    Kind,
    Step,
    split_terms,
)
from shardkv.protocol.index_terms import NULL
from shardkv.protocol.indexes import check_fields
from shardkv.records.comparison import fields_of, unwrapped
from shardkv.records.field_values import FieldValues, not_indexable
from shardkv.records.models.base import (
    COMPUTED,
    REQUIRED,
    Member,
    ModelCodec,
    Variant,
    unless_rejected,
)
from shardkv.util.text import quoted

_JSON: Final = Variant(object)


class ViewField:
    """A field of a view's records.

    Args:
        path: For each step, the member in every variant that has it, and whether that is all of
            the variants.
        values: What the field can hold or, for a list, what its items can.

    Attributes:
        name: The dotted path of stored names, by which an index knows the field. That of a list
            ends with `LIST_SUFFIX`.
        definition: How an index must read the field.
    """

    def __init__(
        self,
        name: str,
        path: Sequence[tuple[list[Member], bool]],
        values: FieldValues,
        is_list: bool,
        ignores_case: bool = False,
    ) -> None:
        self.name, self.values, self._path = name, values, path
        self._members = [members[0] for members, _ in path]
        self.definition = Field(values.kind, (), ignores_case, is_list)  # to derive the defaults
        steps = [
            Step(
                str(members[0].stored),
                self._default_term(at, members, is_everywhere),
                tuple(sorted({alias for member in members for alias in member.aliases})),
            )
            for at, (members, is_everywhere) in enumerate(path)
        ]
        self.definition = self.definition._replace(steps=tuple(steps))
        self._are_required = [all(each.default is REQUIRED for each in step) for step, _ in path]

    @cached_property
    def folded(self) -> "ViewField":
        """The same field, but ignoring case if it holds text."""
        is_list = self.definition.is_list
        return ViewField(self.name, self._path, self.values, is_list, self.values.has_text)

    def has_the_terms_of(self, theirs: Field) -> bool:
        """Return whether an index with some definition compares values as this field does."""
        ours = self.definition
        if (ours.ignores_case, ours.is_list) != (theirs.ignores_case, theirs.is_list):
            return False
        return theirs.kind is ours.kind or (ours.kind is Kind.ANY and theirs.kind not in CONVERTED)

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
            if ours.default == their.default or is_required:
                continue
            if any(term == MISFIT or low <= term < high for term in split_terms(ours.default)):
                return True
        return False

    def term_of(self, record: object, kind: Kind, depth: int = 0) -> bytes:
        """Return the term of this field in a decoded record, or in its part at some depth."""
        value = unwrapped(record)
        for member in self._members[depth:]:
            if value is None:
                break
            found = value if isinstance(value, Mapping) else _fields_with_tag(value)
            value = unwrapped(found.get(member.attribute))
        definition, to_json = self.definition._replace(kind=kind), self.values.to_json
        try:
            if not definition.is_list:
                return definition.term_of(to_json(value))
            is_collection = isinstance(value, list | tuple | Set)
            return definition.term_of_member([*map(to_json, value)] if is_collection else value)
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

    The name is a path of attributes or stored names, separated by dots or else by `__`. Where
    no model declares a list, `LIST_SUFFIX` does.
    """
    is_list, name = name.endswith(LIST_SUFFIX), name.removesuffix(LIST_SUFFIX)
    parts = name.split(".") if "." in name or not all(name.split("__")) else name.split("__")
    check_fields([".".join(parts)])  # The work below grows faster than the name's length.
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
    member, stored = path[-1][0][0], ".".join([str(members[0].stored) for members, _ in path])
    if is_list := is_list or any(each.items for each in variants):
        member, variants = _items_of(name, codec, member, variants)
    for variant in variants:
        _check_scalar(name, variant)
    check_fields([stored])
    values = FieldValues(stored, member, [each.cls for each in variants])
    return ViewField(stored + LIST_SUFFIX * is_list, path, values, is_list)


def _items_of(
    path: str, codec: ModelCodec | None, member: Member, lists: list[Variant]
) -> tuple[Member, list[Variant]]:
    """Return a member that stands for one item of a list, and the types of the items."""
    if not lists or not all(each.items or each.cls is object for each in lists):
        raise not_indexable(
            path,
            "only a field that is always a list, tuple or set has items; for other values, use "
            "filter() instead of __contains",
        )
    items = [_JSON for each in lists if not each.items]
    if codec is not None:
        items += [item for each in lists for shape in each.items for item in codec.variants(shape)]
    if any(each.items or each.members is not None or each.cls in (list, dict) for each in items):
        raise not_indexable(path, "its items are stored as JSON arrays or objects")
    write, read, collection = member.serializer, member.validator, lists[0].cls or list
    if write is None or read is None:
        return member, items
    if unless_rejected(lambda: write(collection())) != []:
        raise not_indexable(path, "its serializer does not store a JSON array")
    return member._replace(
        serializer=lambda item: write(collection([item]))[0],
        validator=lambda stored: next(iter(read([stored]))),
    ), items


def _find(path: str, owners: list[Variant], parts: list[str]) -> tuple[list[Member], int]:
    """Return the next member in each variant that has it, and how many parts its name takes."""
    declared = [member for owner in owners for member in owner.members or ()]
    longest = len(parts) if declared else 1  # Only a model can declare a name that contains `__`.
    for length in range(longest, 0, -1):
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
    if owners and all(each.items or each.cls is list for each in owners):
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

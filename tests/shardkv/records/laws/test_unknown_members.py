"""An older worker's update keeps the fields that only a newer model has.

The oracle makes the same edit to the record as the newer model reads it.
"""

from dataclasses import dataclass

import pytest
from hypothesis import strategies as st

import shardkv
from tests.shardkv.records.laws.budget import efforts, for_all
from tests.shardkv.records.laws.field_types import MODEL_LIBRARIES, define, field_types
from tests.shardkv.records.laws.models import contents
from tests.support.both_clients import EMBEDDED, done, opened, run, transact

CONTAINERS = {
    "field": (lambda item: item, lambda items: items[0]),
    "optional": (lambda item: item | None, lambda items: items[0]),
    "list": (lambda item: list[item], list),
    "tuple": (lambda item: tuple[item, ...], tuple),
    "dict": (lambda item: dict[str, item], lambda items: {f"k{i.id}": i for i in items}),
}
"""How a model can hold others: a function for the annotation, and one for the value."""


def children(node):
    held = getattr(node, "held", [])
    if isinstance(held, dict):
        return list(held.values())
    return list(held) if isinstance(held, list | tuple) else [held]


def change(node):
    node.number += 100


def change_children(node):
    for child in children(node):
        change(child)


def remove(node):
    del node.held[0 if isinstance(node.held, list) else next(iter(node.held))]


def change_and_remove(node):
    change_children(node)
    remove(node)


def change_and_reverse(node):
    change(node.held[0])
    node.held.reverse()


EDITS = {
    "nothing": (lambda node: None, CONTAINERS, ()),
    "change": (change, CONTAINERS, ()),
    "change children": (change_children, CONTAINERS, ()),
    "remove": (remove, ("list", "dict"), ()),
    "reverse": (lambda node: node.held.reverse(), ("list",), ()),
    "change and remove": (change_and_remove, ("list", "dict"), ("list",)),
    "change and reverse": (change_and_reverse, ("list",), ("list",)),
}
"""Each edit with the containers that it applies to, and those in which it may be refused."""


@dataclass(frozen=True)
class Case:
    client: str
    library: str
    containers: list[str]
    """How each level of the record holds the next."""
    added: object
    """The type of the field that the newer model has at every level."""
    width: int
    edit: str
    depth: int
    is_transaction: bool

    def models(self, added):
        """Return the class of each level, outermost first."""
        members = {"id": int, "number": int, **added}
        classes = [define(self.library, "Node", members)]
        for container in reversed(self.containers):
            held = CONTAINERS[container][0](classes[0])
            classes.insert(0, define(self.library, "Node", {"held": held, **members}))
        return classes

    def record(self, classes, depth=0, number=0):
        added = self.added.values[number % len(self.added.values)]
        values = {"id": number, "number": 0, "added": added}
        if depth < len(self.containers):
            items = [self.record(classes, depth + 1, number + n) for n in range(self.width)]
            values["held"] = CONTAINERS[self.containers[depth]][1](items)
        return classes[depth](**values)

    def edited(self, record):
        node = record
        for _ in range(self.depth):
            node = children(node)[-1]
        EDITS[self.edit][0](node)
        return record


@st.composite
def cases(draw, edit):
    library = draw(st.sampled_from(MODEL_LIBRARIES))
    around = st.lists(st.sampled_from(list(CONTAINERS)), max_size=1)
    outer, inner = draw(around), draw(around)
    return Case(
        draw(st.sampled_from(EMBEDDED)),
        library,
        [*outer, draw(st.sampled_from(list(EDITS[edit][1]))), *inner],
        draw(st.sampled_from([each for each in field_types(library) if each.is_storable])),
        draw(st.integers(2, 3)),
        edit,
        len(outer),
        draw(st.booleans()),
    )


async def check_update(case):
    classes = case.models({"added": case.added.annotation})
    async with opened(case.client, shards=1) as kv:
        newer, older = kv.view("record/", classes[0]), kv.view("record/", case.models({})[0])
        await done(newer.put("key", case.record(classes)))
        expected = case.edited(case.record(classes))

        async def read_and_write(t):
            await done(older.put("key", case.edited(await done(older.get("key")))))

        try:
            if case.is_transaction:
                await transact(kv, read_and_write)
            else:
                await done(older.modify("key", case.edited))
        except shardkv.EncodeError:
            assert case.containers[case.depth] in EDITS[case.edit][2], "an update was refused"
            expected = case.record(classes)
        assert contents(await done(newer.get("key"))) == contents(expected)


@efforts
@pytest.mark.parametrize("edit", EDITS)
def test_an_update_keeps_the_members_that_its_model_does_not_know(edit, effort):
    for_all(cases(edit), lambda case: run(case.client, check_update(case)), 5 * effort, edit)

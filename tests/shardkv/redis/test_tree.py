"""Tests that compare the buffered B-tree with a dictionary, through flushes and reloads."""

from itertools import count
from random import Random

import msgpack
import pytest

from shardkv.protocol.redis_segments import MARK
from shardkv.redis.data import tree_flush
from shardkv.redis.data.segments import decode_segment, node_fields, node_from_fields, unpack
from shardkv.redis.data.tree import Branch, Tree
from tests.support.redis_keys import use_tiny_segments

KEYS = {
    "bytes": lambda rng: rng.randbytes(1) + bytes(rng.randrange(3)) + b"abcd"[: rng.randrange(5)],
    "tuples": lambda rng: (float(rng.randrange(9)), b"ab" * rng.randrange(7), rng.randrange(9))[
        : rng.choice((2, 3, 3))
    ],
}


class Stored:
    """A tree and its segments. Committing reloads the tree from its encoded root."""

    def __init__(self, is_hashed=False):
        self.segments = {}
        self.tree = Tree(is_hashed=is_hashed)
        self.tree.load = self.load
        self.loads = 0
        self._numbers = count()

    def load(self, numbers, height):
        self.loads += len(numbers)
        nodes = [decode_segment(self.segments[number]) for number in numbers]
        assert {node.height for node in nodes} == {height}
        return nodes

    def store(self, data):
        self.segments[number := next(self._numbers)] = data
        return number

    def commit(self):
        tree = self.tree
        tree_flush.flush(tree, self.store)
        for number in tree.dropped:
            del self.segments[number]
        reachable = set(self.numbers(tree.root))
        if tree.has_garbage:
            self.segments = {number: self.segments[number] for number in reachable}
        assert reachable == self.segments.keys()
        tree.release()
        tree.root = node_from_fields(unpack(MARK + msgpack.packb(node_fields(tree.root))))
        tree.load = self.load

    def numbers(self, node):
        for child in node.children if isinstance(node, Branch) else ():
            yield child.number
            yield from self.numbers(decode_segment(self.segments[child.number]))


@pytest.mark.long
@pytest.mark.parametrize("kind", KEYS)
@pytest.mark.parametrize("seed", range(20))
def test_a_tree_behaves_like_a_sorted_dictionary(kind, seed, monkeypatch):
    use_tiny_segments(monkeypatch)
    rng, stored, model, height = Random(seed), Stored(is_hashed=kind == "bytes"), {}, 0
    tree = stored.tree
    for step in range(200):
        order = sorted(model)
        keys = {KEYS[kind](rng) for _ in range(rng.choice((1, 2, 30)))}
        keys = sorted(keys | {*rng.sample(order, min(len(order), 2))})
        start = rng.randint(0, len(order))
        stop = min(start + rng.choice((0, 1, 3, 20, 500)), len(order))
        present = {key: model[key] for key in keys if key in model}
        match rng.choice(("update", "update", "update", "delete", "read", "read", "remove")):
            case "update":
                assert tree.update(dict.fromkeys(keys, step)) == present
                model.update(dict.fromkeys(keys, step))
            case "delete":
                tree.delete(present)
                model = {key: value for key, value in model.items() if key not in present}
            case "remove" if stop - start < 30 or rng.random() < 0.3:
                tree.remove(start, stop)
                model = {key: model[key] for key in order[:start] + order[stop:]}
            case _:
                assert tree.find(keys) == present
                assert tree.rank(keys[0]) == sum([key < keys[0] for key in order])
                assert tree.slice(start, stop) == [(key, model[key]) for key in order[start:stop]]
        assert len(tree) == len(model)
        if rng.random() < 0.4:
            stored.commit()
            height = max(height, tree.root.height)
    assert tree.slice(0, len(tree)) == sorted(model.items())
    assert height >= 2


@pytest.mark.long
def test_a_tree_shrinks_with_its_content():
    stored, keys = Stored(), [(number,) for number in range(30_000)]
    stored.tree.insert([(key, 1) for key in keys])
    stored.commit()
    full = len(stored.segments)

    for step in range(1, 10):
        stored.tree.delete(keys[step::10])
        stored.commit()
    assert len(stored.segments) < full / 2
    stored.tree.delete(keys[::10])
    stored.commit()
    assert not stored.segments and stored.tree.root.height == 0


def test_a_long_range_is_removed_without_reading_it():
    stored = Stored()
    stored.tree.insert([((number,), 1) for number in range(20_000)])
    stored.commit()

    stored.tree.remove(10, 19_990)
    stored.commit()

    assert stored.loads <= 4
    assert [key for (key,), _ in stored.tree.slice(8, 12)] == [8, 9, 19_990, 19_991]


@pytest.mark.long
def test_keys_with_a_long_common_prefix_do_not_make_an_endless_tree():
    stored, keys = Stored(), [bytes(100_000) + b"%02d" % number for number in range(40)]
    stored.tree.insert([(key, 1) for key in keys])
    stored.commit()

    assert stored.tree.root.height <= 4
    assert stored.tree.find(keys) == dict.fromkeys(keys, 1)


@pytest.mark.long
@pytest.mark.parametrize("order", [sorted, reversed, list])
def test_keys_that_share_a_long_prefix_keep_the_tree_shallow(order):
    prefix, stored = bytes(tree_flush.SHARED_PREFIX_BYTES), Stored()
    shuffled = Random(1).sample(range(40), 40)
    for number in order(shuffled if order is list else range(40)):
        stored.tree.insert([((0.0, prefix + bytes([number])), 1)])
        stored.commit()

    assert stored.tree.root.height <= 6
    for number in shuffled:
        stored.tree.delete([(0.0, prefix + bytes([number]))])
        stored.commit()
    assert len(stored.tree) == 0

"""Compares the key tree with a dictionary."""

from __future__ import annotations

import random

import pytest

from kvserver.storage.mvcc.key_history import KeyHistory, created_by
from kvserver.storage.mvcc.key_tree import KeyTree
from kvserver.storage.mvcc.revision import RevisionKey, revision_key

pytestmark = pytest.mark.integration

KEYS = sorted([b"", *(b"%d" % number for number in range(150))])
Model = dict[bytes, tuple[RevisionKey, KeyHistory | None]]


def check_interval(tree: KeyTree, model: Model, rng: random.Random) -> None:
    first, end = rng.choice(KEYS), rng.choice([None, *rng.sample(KEYS, 3)])
    keys = sorted(key for key in model if first <= key and (end is None or key < end))
    assert tree.count(first, end) == len(keys)
    assert tree.keys(first, end) == keys
    assert tree.revisions(first, end) == [model[key][0] for key in keys]
    assert tree.histories(first, end) == [model[key][1] for key in keys]
    skipped = rng.randrange(len(keys) + 2)
    assert tree.skip(first, end, skipped) == (keys[skipped] if skipped < len(keys) else end)


@pytest.mark.parametrize("leaf_keys", [2, 5, 16])
def test_key_tree_holds_the_same_items_as_a_dict_after_inserts_and_deletes(leaf_keys: int) -> None:
    rng, tree = random.Random(leaf_keys), KeyTree(leaf_keys)
    model: Model = {}
    key = b""
    for number in range(9000):
        key = rng.choice(KEYS[KEYS.index(key) :][:3] if rng.random() < 0.5 else KEYS)
        assert tree.seek(key) == (key in model)
        if key in model:
            assert (tree.revision(), tree.history()) == model[key]
        if rng.random() < (0.9, 0.5, 0)[number // 1000 % 3]:
            revision = revision_key(number, number % 3)
            value = revision, created_by(revision) if number % 2 else None
            if key in model:
                tree.replace(*value)
            else:
                tree.insert(key, *value)
            model[key] = value
        elif model.pop(key, None):
            tree.remove()
        assert tree.size == len(model)
        assert max(tree._sizes) <= leaf_keys
        assert len(tree._sizes) == 1 or min(tree._sizes) > leaf_keys // 4
        check_interval(tree, model, rng)

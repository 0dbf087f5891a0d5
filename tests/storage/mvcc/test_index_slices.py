"""The index built and let go in slices, for a member that serves meanwhile (design D6)."""

from __future__ import annotations

import gc
import random

from kvserver.storage.mvcc.index_builder import IndexBuilder
from kvserver.storage.mvcc.key_tree import KeyTree
from kvserver.storage.mvcc.revision import tombstone_key
from tests.storage.mvcc.rig import Rig

KEYS = 12_000


def busy_store() -> Rig:
    """Keys in random order, some put again, some dead, some leased."""
    rig = Rig(5)
    chance = random.Random(4)
    names = [b"k%06d" % number for number in range(KEYS)]
    chance.shuffle(names)
    for number, name in enumerate(names):
        rig.put(name, lease=5 if number % 50 == 0 else 0)
    for name in names[::3]:
        rig.put(name)
    for name in names[::4]:
        rig.delete(name)
    return rig


def test_sliced_build_equals_the_index_of_the_store() -> None:
    rig = busy_store()
    built = IndexBuilder()
    for pairs in rig.backend.scan_all():
        for first in range(0, len(pairs), 10):
            built.add(pairs[first : first + 10])
    index = rig.store.index
    for ours, theirs in ((built.index.live, index.live), (built.index.dead, index.dead)):
        for column in (KeyTree.keys, KeyTree.revisions, KeyTree.histories):
            assert column(ours, b"", None) == column(theirs, b"", None)
    assert built.leases == rig.store.leases
    assert built.newest_revision == tombstone_key(rig.store.revision, 0)


def test_store_adopts_a_prepared_index() -> None:
    rig = busy_store()
    before = (rig.store.revision, rig.all(), rig.hash_kv())
    built = IndexBuilder()
    for pairs in rig.backend.scan_all():
        built.add(pairs)
    rig.leases.keys[5] = set()
    rig.store.restore(built)
    assert rig.store.index is built.index
    assert (rig.store.revision, rig.all(), rig.hash_kv()) == before
    assert rig.leases.keys[5] == set(built.leases)
    assert rig.put(b"and on").header.revision == before[0] + 1


def test_old_index_is_freed_in_steps() -> None:
    index = busy_store().store.index
    rounds = 1
    while not index.discard_some(1000):
        rounds += 1
    assert rounds > KEYS // 2000
    assert index.live.keys(b"", None) == index.dead.keys(b"", None) == []


def test_histories_are_no_work_for_the_garbage_collector() -> None:
    """Otherwise it would pause the event loop for 0.3 s after a deletion of 400,000 keys."""
    histories = busy_store().store.index.dead.histories(b"", None)
    assert len(histories) == KEYS // 4
    assert not any(map(gc.is_tracked, histories))

"""The memory that `kvctl tree` needs."""

import tracemalloc

import pytest

from kvserver.tools.kvctl.files import Folder

pytestmark = pytest.mark.integration


def test_tree_of_a_deep_key_needs_little_memory() -> None:
    top = Folder()
    top.add([b"a"] * 3000, depth=0)
    tracemalloc.start()
    try:
        assert sum(1 for _ in top.lines(b"/")) == 3000
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 6_000_000  # the indents of all levels have 18 MB

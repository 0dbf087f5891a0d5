"""Only a few views at a time hold large values."""

import gc
import queue

import pytest
from django.test import signals
from django.urls import reverse

from console.cluster_api import read_slots
from console.domain.byte_text import show
from console.domain.records import Key

pytestmark = pytest.mark.integration


@pytest.fixture
def taken(monkeypatch) -> queue.Queue:
    """The only slot, which another view has taken."""
    slot = queue.Queue(1)
    slot.put(None)
    monkeypatch.setattr(read_slots, "_taken", slot)
    monkeypatch.setattr(read_slots, "WAIT_SECONDS", 0)
    return slot


@pytest.mark.parametrize("page", ["keys", "key", "key_history", "history", "watch", "locks"])
def test_page_with_large_values_needs_a_slot_and_returns_it(
    as_viewer, store, prefix, taken, page
) -> None:
    store.put(prefix + b"k", bytes(read_slots.SMALL_BYTES))
    query = {"prefix": show(prefix), "key": show(prefix + b"k")}
    assert as_viewer.get(reverse(page, args=["one"]), query).status_code == 503
    taken.get()
    assert as_viewer.get(reverse(page, args=["one"]), query).status_code == 200
    assert taken.empty()


def test_page_of_a_small_key_needs_no_slot(as_viewer, store, prefix, taken) -> None:
    store.put(prefix, b"small")
    assert as_viewer.get(reverse("key", args=["one"]), {"key": show(prefix)}).status_code == 200


def test_large_values_are_freed_when_their_page_ends(as_viewer, store, prefix, monkeypatch) -> None:
    monkeypatch.setattr(read_slots, "GARBAGE_BYTES_MAX", 0)
    # The test client would keep the templates' contexts.
    monkeypatch.setattr(signals.template_rendered, "send", lambda **_: [])
    store.put(prefix + b"k", bytes(read_slots.SMALL_BYTES))
    assert as_viewer.get(reverse("keys", args=["one"]), {"prefix": show(prefix)}).status_code == 200
    assert not [one for one in gc.get_objects() if type(one) is Key and one.key == prefix + b"k"]

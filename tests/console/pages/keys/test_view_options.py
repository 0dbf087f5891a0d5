"""The View menu of the key list and of a key's page."""

from __future__ import annotations

import pytest

from console.domain.byte_text import show
from console.domain.keys.view_options import InvalidInput, number_of
from console.web.revision_field import time_of
from tests.console.support.pages import errors, fact, select


@pytest.mark.parametrize("text", ["2117", "2 117", "2\N{NARROW NO-BREAK SPACE}117"])
def test_revision_can_be_typed_as_it_is_displayed(text: str) -> None:
    assert (time_of(text), number_of(text)) == (None, 2117)


@pytest.mark.parametrize("text", ["21 17", "2  117", " 117"])
def test_digits_in_other_groups_are_no_number(text: str) -> None:
    with pytest.raises(InvalidInput):
        number_of(text)


@pytest.mark.integration
@pytest.mark.parametrize("page", ["keys?prefix", "key?key"])
def test_unusable_revision_is_an_error_in_the_menu(as_viewer, store, prefix, page: str) -> None:
    compacted = store.put(prefix, b"1")
    newest = store.put(prefix, b"2")
    store.compact(newest)
    address = f"/c/one/{page}={show(prefix)}&read=&sep=/&rev="
    for text in ("soon", str(compacted), str(newest + 1)):
        response = as_viewer.get(address + text)
        assert (response.status_code, errors(response)) == (400, {"rev"})
        assert select(response, ".view-options[open] #rev")[0]["value"] == text
    assert fact(as_viewer.get(f"{address} {newest} "), "viewed-revision") == str(newest)

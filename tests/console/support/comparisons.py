"""Requests to the pages that compare keys and apply the differences."""

from __future__ import annotations

from django.urls import reverse

from console.cluster_api import Reader
from console.models import Cluster
from kvserver.client.key_ranges import prefix_range
from tests.console.support.pages import hidden, select


def submit(browser, page, route: str = "copy_keys", **fields):
    """Send the form of a comparison with its checkboxes as they are, unless `fields` has others."""
    checked = [box["value"] for box in select(page, "[name=difference][checked]")]
    form = {**hidden(page.text), "difference": checked, **fields}
    return browser.post(reverse(route, args=["one"]), form, follow=True)


def apply(browser, page, status: int = 200, **fields) -> None:
    assert submit(browser, page, "import_keys", step="start", **fields).status_code == status


def values(prefix: bytes) -> dict[bytes, bytes | None]:
    reader = Reader(Cluster.objects.get(slug="one"))
    part = reader.part(prefix_range(prefix), 100, has_values=True)
    return {key.key.removeprefix(prefix): key.value for key in part.keys}

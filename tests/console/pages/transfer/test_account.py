"""Keydeck's members record which account made a change in the console."""

from __future__ import annotations

import pytest
from django.urls import reverse

from console.monitoring.authors import changes_of
from tests.console.support.previews import apply, ask

pytestmark = [pytest.mark.integration, pytest.mark.also_on_etcd]


def test_members_record_the_account_of_a_page_and_of_a_job(
    as_editor, cluster, store, server, prefix
) -> None:
    def newest_author() -> str:
        revision = store.revision()
        return changes_of(cluster, [revision])[revision].author  # a number ignores `Authorship`

    expected = "127.0.0.1 (for eddie)" if server.is_keydeck else ""
    store.put(prefix + b"a/key", b"v")
    apply(as_editor, ask(as_editor, "copy_keys", prefix=prefix + b"a/", target=prefix + b"b/"))
    assert newest_author() == expected
    store.put(prefix + b"a/key", b"other")
    as_editor.post(
        reverse("new_key", args=["one"]), {"key": (prefix + b"new").decode(), "value": "v"}
    )
    assert newest_author() == expected

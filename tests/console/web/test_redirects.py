"""The page to which a request returns is always one of the console's."""

from __future__ import annotations

import pytest

from console.web.redirects import referring_path


@pytest.mark.parametrize(
    ("referrer", "path"),
    [
        ("http://host/accounts?page=2", "/accounts?page=2"),
        ("http://host//other.example/", ""),
        ("http://host/\\other.example/", ""),
        ("javascript:alert(1)", ""),
    ],
)
def test_referring_path_never_leads_to_another_site(rf, referrer: str, path: str) -> None:
    assert referring_path(rf.get("/", headers={"Referer": referrer})) == path

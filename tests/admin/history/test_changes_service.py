"""Merging the members' records of who wrote a revision."""

from __future__ import annotations

import pytest

from kvserver.admin.history.changes_service import best_authors
from kvserver.proto.changes_pb2 import Author, AuthorsResponse


@pytest.mark.parametrize(
    ("method", "user", "address", "shown"),
    [
        ("LeaseRevoke", "root", "", ""),
        ("LeaseRevoke", "root", "10.0.0.1:5", "root"),
        ("LeaseRevoke", "ann", "", "ann"),
        ("DeleteRange", "root", "", "root"),
    ],
)
def test_only_an_expired_lease_has_no_user(
    method: str, user: str, address: str, shown: str
) -> None:
    author = Author(revision=2, request=method, user=user, address=address)
    assert best_authors([AuthorsResponse(authors=[author])])[2].user == shown


@pytest.mark.parametrize("address", [{"address": "10.0.0.1:5"}, {"is_address_hidden": True}, {}])
@pytest.mark.parametrize("step", [1, -1])
def test_record_with_the_account_is_preferred(address: dict, step: int) -> None:
    authors = [
        Author(revision=2, user="root (for ann)", **address),
        Author(revision=2, user="root"),
    ]
    assert best_authors([AuthorsResponse(authors=authors[::step])])[2].user == "root (for ann)"

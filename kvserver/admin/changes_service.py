"""Merges the responses of the Changes service, which etcd lacks."""

from __future__ import annotations

from collections.abc import Iterable

from kvserver.proto import changes_pb2


def best_authors(responses: Iterable[changes_pb2.AuthorsResponse]) -> dict[int, changes_pb2.Author]:
    """Merge the members' records, by revision. The member that received a write knows most."""
    authors = [author for response in responses for author in response.authors]
    for author in authors:
        # The leader revokes expired leases as root, without a client.
        if (author.request, author.user, author.address) == ("LeaseRevoke", "root", ""):
            author.user = ""
    authors.sort(key=lambda author: (bool(author.address), bool(author.time)))
    return {author.revision: author for author in authors}

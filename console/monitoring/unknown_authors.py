"""Finds out why changes have no author, so that History can say so."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Mapping

from console.cluster_api import ClusterError
from console.cluster_api.authors import CALL_SECONDS, AuthorLookup, authors_from_all_members
from console.models import Cluster
from console.monitoring.authors import Change
from console.monitoring.sampler import sampler
from kvserver.admin.history.unknown_authors import why_unknown


def explained(
    cluster: Cluster, changes: Mapping[int, Change]
) -> tuple[dict[int, Change], dict[int, str]]:
    """Ask all members about the changes that have no author, because `changes_of` waits only
    briefly, and only for the connection's endpoints. Return the changes with the authors that were
    found, and a part of a sentence for each revision that still has none."""
    completed = dict(changes)
    unknown = [revision for revision, change in changes.items() if not change.author]
    if not unknown:
        return completed, {}
    try:
        health = (sampler.latest(cluster) or sampler.poll(cluster)).health
        lookup = authors_from_all_members(cluster, health, unknown, CALL_SECONDS)
    except ClusterError:
        return completed, dict.fromkeys(unknown, "no member returned its records")
    reasons = {}
    for revision in unknown:
        record = lookup.authors.get(revision)
        if record and record.name:
            old = changes[revision]
            times = record.at or old.since, record.at or old.until
            completed[revision] = Change(*times, record.name, record.address)
        else:
            reasons[revision] = _reason(lookup, revision)
    return completed, reasons


def _reason(lookup: AuthorLookup, revision: int) -> str:
    if lookup.is_refused:
        return "etcd records neither authors nor times. Times marked ≈ are estimates"
    record = lookup.authors.get(revision)
    if record and record.is_address_hidden:
        return "the client had no user, and only root may see its address"
    return why_unknown(record.request if record else "", lookup.unanswered, lookup.etcd_members)


def by_reason(reasons: Mapping[int, str]) -> list[tuple[str, list[int]]]:
    """Return each reason with its revisions, for history/_author_reasons.html."""
    revisions = defaultdict(list)
    for revision, reason in reasons.items():
        if reason:
            revisions[reason].append(revision)
    return list(revisions.items())

"""The link from the end of the cluster's history to its continuation in the continuous backup."""

from __future__ import annotations

from console.backups import continuous_backup
from console.domain.roles import Role
from console.web.access import ConsoleRequest
from console.web.key_urls import Pairs, page_url, pairs_url
from console.web.visibility import sees_all_results


def backup_url(request: ConsoleRequest, compacted: int, filters: Pairs) -> str:
    """Return the URL of the changes up to the revision `compacted`. It is empty if nothing is
    compacted, there is no backup, or the account may not open it."""
    cluster = request.cluster
    may_open = request.role >= Role.OPERATOR and sees_all_results(cluster, request.user)
    if not (compacted and may_open):
        return ""
    if not (cluster.backup_url or continuous_backup.directory_of(cluster).is_dir()):
        return ""
    return pairs_url(page_url(cluster, "backup_history"), [*filters, ("at", str(compacted))])

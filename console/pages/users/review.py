"""Reads what an access review needs: the keys that each user may access, and its last use."""

from __future__ import annotations

from time import time
from typing import Any, NamedTuple

from console.cluster_api import ClusterError, auth
from console.cluster_api.connected_clients import last_uses
from console.cluster_api.directory_cache import CALLS_MAX
from console.domain.users.directory import RIGHTS, EtcdRole, EtcdUser, ranges_by_right
from console.monitoring.sampler import sampler
from console.monitoring.summary import last_poll
from console.web.access import ConsoleRequest
from kvserver.admin.last_use import LastUse, LastUses
from kvserver.client.key_ranges import prefix_range

Reach = list[tuple[str, tuple[object, ...]]]


class Row(NamedTuple):
    """`reach` is as in `ranges_by_right`, or empty if the user's roles weren't all read."""

    user: EtcdUser
    reach: Reach
    last_use: LastUse | None


def rows_of(request: ConsoleRequest, names: list[str], uses: LastUses | None) -> list[Row]:
    """Read the named users and their roles, with at most CALLS_MAX calls."""
    users = auth.users(request.reader, names)
    needed = dict.fromkeys(role for user in users if not user.is_admin for role in user.roles)
    read_names = list(needed)[: CALLS_MAX - len(names)]
    roles = {name: EtcdRole(name) for name in read_names}  # a role may have just been deleted
    roles |= {role.name: role for role in auth.roles(request.reader, read_names)}
    return [Row(user, _reach(user, roles), uses.of(user.name) if uses else None) for user in users]


def _reach(user: EtcdUser, roles: dict[str, EtcdRole]) -> Reach:
    if user.is_admin:
        return [(right, (prefix_range(b""),)) for right in RIGHTS]
    if not all(name in roles for name in user.roles):
        return []
    return ranges_by_right([roles[name] for name in user.roles])


def read_last_uses(request: ConsoleRequest) -> LastUses | None:
    """Return the members' records, or None on etcd. After a failure, every use is unknown, so that
    the rest of the page still works."""
    poll = last_poll(request.cluster) or sampler.poll(request.cluster)
    try:
        return last_uses(request.cluster, [row.member for row in poll.health.rows])
    except ClusterError as error:
        return LastUses({}, problem=error.message)


def last_use_context(request: ConsoleRequest, name: str) -> dict[str, Any]:
    """Return the context of `users/_last_use.html`."""
    uses = read_last_uses(request)
    if uses is None:
        return {"last_use": None}
    use = uses.of(name)
    seconds = max(time() - use.time, 0) if use.time else None
    return {"last_use": use, "seconds_since_use": seconds, "use_problem": uses.problem}

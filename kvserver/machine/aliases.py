"""`keydeck alias`: changes the further DNS names and IP addresses at which clients reach the
cluster, such as a load balancer's. All members' certificates for clients have all aliases."""

from __future__ import annotations

from collections.abc import Sequence

from kvserver.machine.cluster import Cluster
from kvserver.machine.machine import Machine
from kvserver.machine.refresh import refresh
from kvserver.machine.steps import retry
from kvserver.machine.validation import check_alias
from kvserver.tools.cli.arguments import CommandFailed


def changed_aliases(
    aliases: Sequence[str], names: Sequence[str], *, removes: bool = False
) -> list[str]:
    """Return `aliases` with `names` added or removed. Raises `CommandFailed` if a name is invalid,
    or if a name to remove isn't an alias."""
    changed = set(aliases)
    for name in {name.lower().removesuffix(".") for name in names}:
        check_alias(name)
        if not removes:
            changed.add(name)
        elif name in changed:
            changed.remove(name)
        else:
            listed = ", ".join(aliases) or "none"
            raise CommandFailed(f"{name} is not an alias; the cluster has {listed}")
    return sorted(changed)


def store_aliases(machine: Machine, cluster: Cluster, aliases: list[str]) -> None:
    """Store the aliases in the cluster, and put them into this machine's certificate. The timers
    of the other machines do the same. Raises `CommandFailed` if the cluster accepts no writes."""
    if retry(cluster.health).alarms:
        raise CommandFailed("an alarm blocks all writes to the cluster: see `kvctl doctor`")
    retry(lambda: cluster.publish(aliases=aliases))
    refresh(machine)

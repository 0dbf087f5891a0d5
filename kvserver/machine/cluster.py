"""The calls that `keydeck init`, `join`, `restore` and `refresh` make to the cluster, as root.

The "settings" (`state.Settings`) are what all machines must know, such as the members' addresses
and the backup's location. Each machine has a copy. To "publish" the settings is to write them to a
key in the cluster, from which the other machines update their copies.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from dataclasses import replace
from typing import Any

from kvserver import errors
from kvserver.admin.endpoint_guard import EndpointGuard
from kvserver.admin.health.diagnosis import diagnose
from kvserver.admin.health.model import Health
from kvserver.admin.health.observer import Observer
from kvserver.client import CallFailed, Client, Compare, Put
from kvserver.machine.addresses import address_in, described
from kvserver.machine.discovery import REQUEST_SECONDS, root_config
from kvserver.machine.state import SETTINGS_KEY, Authorities, Settings, decrypt, encrypt, newest
from kvserver.machine.steps import NotYet


def observe(authorities: Authorities, addresses: Iterable[str], cluster_id: int = 0) -> Health:
    """Diagnose the cluster at these addresses. With `cluster_id`, other clusters are ignored."""
    with Client(root_config(authorities, addresses)) as client:
        guard = EndpointGuard(client, cluster_id) if cluster_id else None
        return diagnose(Observer(client, guard=guard).observe(REQUEST_SECONDS))


class Cluster:
    """The cluster that `settings` describe. Methods raise `NotYet` if the cluster has no quorum,
    and `CallFailed` if a request fails."""

    def __init__(self, authorities: Authorities, settings: Settings) -> None:
        self.authorities = authorities
        self.settings = settings

    def health(self) -> Health:
        """Diagnose the cluster. Raises `NotYet` unless it has a quorum."""
        health = observe(self.authorities, self.settings.addresses, self.settings.cluster_id)
        if health.has_quorum and health.has_member_list:
            return health
        members = [row.member for row in health.rows]
        problems = [f"{described(member)}: {member.failure or 'responds'}" for member in members]
        raise NotYet(
            f"no quorum of the cluster {self.settings.cluster_id:x} responds "
            f"({'; '.join(problems)}). Run `kvctl doctor` on a member"
        )

    @contextmanager
    def client(self) -> Iterator[Client]:
        """Yield a client of one voter. The leader is preferred, because it is the first to apply
        each change."""
        rows = [row for row in self.health().rows if row.is_usable and not row.member.is_learner]
        if not rows:
            raise NotYet("no voter responds: run `kvctl doctor` on a member")
        chosen = max(rows, key=lambda row: row.is_leader).member
        with Client(root_config(self.authorities, [address_in(chosen.reached_at)])) as client:
            yield client

    def publish(self, **changes: Any) -> Settings:
        """Store the settings in the cluster, with the current voters' addresses, and return them.

        `changes` are new values for fields of `Settings`. Raises `NotYet` if another machine
        changes the settings at the same time."""
        with self.client() as client:
            stored = client.get(SETTINGS_KEY)
            published = decrypt(stored.value, self.authorities) if stored else None
            if published and published.cluster_id != self.settings.cluster_id:
                published = None  # copied from another cluster, by a restore or an import
            current = newest(published, self.settings)
            voters = [member for member in client.list_members().members if not member.isLearner]
            addresses = sorted(address_in(voter.peerURLs[0]) for voter in voters)
            former = [address for address in current.former_addresses if address not in addresses]
            wanted = replace(current, addresses=addresses, former_addresses=former, **changes)
            if wanted != current:
                wanted = replace(wanted, version=current.version + 1)
            if wanted != published:
                self._store(client, wanted, stored.mod_revision if stored else 0)
        self.settings = wanted
        return wanted

    def _store(self, client: Client, settings: Settings, mod_revision: int) -> None:
        """Write the settings. Raises `NotYet` if their key no longer has `mod_revision`."""
        # Skip the write during an alarm, because it would fail and prevent replacing a member.
        # `refresh` stores the settings later.
        if client.list_alarms().alarms:
            return
        unchanged = Compare(SETTINGS_KEY, "mod", "=", mod_revision)
        put = Put(SETTINGS_KEY, encrypt(settings, self.authorities))
        if not client.txn([unchanged], [put]).succeeded:
            raise NotYet("another machine is changing the cluster's settings: try again")

    def remove_member(self, member_id: int) -> None:
        """Remove a member. A leader first transfers its leadership, which avoids an election."""
        self.move_leadership_from(member_id)
        with self.client() as client, unless_done(errors.MemberNotFound):
            client.remove_member(member_id)

    def move_leadership_from(self, member_id: int) -> None:
        """If this member is the leader, make another voter the leader."""
        health = self.health()
        if health.leader and health.leader.id == member_id and health.leader.reached_at:
            voters = [row for row in health.rows if not (row.is_leader or row.member.is_learner)]
            successor = next((row.member for row in voters if row.is_dependable), None)
            if successor is None:
                raise NotYet("no other member can take over as the leader: run `kvctl doctor`")
            with self.client() as client:
                client.move_leader(successor.id)

    def enable_authentication(self) -> None:
        with self.client() as client:
            if "root" not in client.list_roles().roles:
                client.add_role("root")
            if "root" not in client.list_users().users:
                client.add_user("root", None)
            if "root" not in client.get_user("root").roles:
                client.grant_role("root", "root")
            if not client.auth_status().enabled:
                client.enable_auth()

    def disarm_alarms_of_former_members(self) -> None:
        """End the alarms that were restored with the data. They would block all writes."""
        with self.client() as client:
            members = {member.ID for member in client.list_members().members}
            for alarm in client.list_alarms().alarms:
                if alarm.memberID not in members:
                    client.disarm_alarm(alarm.memberID, alarm.alarm)


@contextmanager
def unless_done(error: type[errors.RequestError]) -> Iterator[None]:
    """Suppress a `CallFailed` with the message of `error`. Use this where the error means that an
    earlier attempt has succeeded, such as "member not found" for a removal."""
    try:
        yield
    except CallFailed as failure:
        if failure.message != error.message:
            raise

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

from cryptography import x509

from kvserver import errors
from kvserver.admin.endpoint_guard import EndpointGuard
from kvserver.admin.fan_out import fan_out
from kvserver.admin.health.diagnosis import Health, diagnose
from kvserver.admin.health.observer import Observer
from kvserver.client import CallFailed, Client, ClientConfig, Compare, Put
from kvserver.machine.addresses import address_in, client_endpoint, described
from kvserver.machine.state import SETTINGS_KEY, Authorities, Settings, decrypt, encrypt, newest
from kvserver.machine.steps import NotYet
from kvserver.proto import rpc_pb2
from kvserver.tls.authority import AUTHORITY_SECONDS, issue

REQUEST_SECONDS = 3.0


def root_config(authorities: Authorities, addresses: Iterable[str]) -> ClientConfig:
    """Return the configuration of a client that signs in as root with a new certificate.

    The certificate is never stored, and is valid for as long as the CA. It therefore also works on
    a machine whose clock or certificate files are wrong."""
    authority = authorities.client
    start = x509.load_pem_x509_certificate(authority.certificate).not_valid_before_utc
    pair = issue(authority, "root", (), start.timestamp(), AUTHORITY_SECONDS)
    endpoints = tuple(map(client_endpoint, dict.fromkeys(addresses)))
    return ClientConfig(endpoints, authority.certificate, pair.certificate, pair.key)


def find_settings(
    authorities: Authorities, known: Settings, more_addresses: Iterable[str] = ()
) -> Settings:
    """Read the cluster's settings from each member, and return the newest copy, which may be
    `known`.

    This needs no quorum. If the cluster was restored meanwhile, the result has a new cluster ID."""
    stored = _stored_settings(authorities, [*known.addresses, *more_addresses])
    return newest(known, *stored.values())


def _stored_settings(
    authorities: Authorities, addresses: Iterable[str]
) -> dict[str, Settings | None]:
    """Return the settings that each responding member has, by its address."""
    request = rpc_pb2.RangeRequest(key=SETTINGS_KEY.encode(), serializable=True)
    with Client(root_config(authorities, addresses)) as client:
        endpoints = client.config.endpoints
        results = fan_out(client, endpoints, lambda stubs: stubs.kv.Range, request, REQUEST_SECONDS)
    return {
        result.endpoint.host: decrypt(result.response.kvs[0].value, authorities)
        for result in results
        if result.response and result.response.kvs
    }


def notify_replaced_cluster(authorities: Authorities, settings: Settings) -> None:
    """Write the restored cluster's `settings` to the old cluster, if that is running again.

    `keydeck refresh` on the old machines then sees the settings and stops their members. The old
    machines can't fetch the settings themselves, because they may know no address of the restored
    cluster. Raises `CallFailed` if the write fails."""
    if not settings.former_addresses:
        return
    stored = _stored_settings(authorities, settings.former_addresses)
    old_members = [
        address
        for address, member_settings in stored.items()
        if member_settings and member_settings.founded_at < settings.founded_at
    ]
    if old_members:
        print(
            f"A replaced cluster runs at {', '.join(old_members)}. If it doesn't stop by itself, "
            "run `systemctl disable --now keydeck` there."
        )
        with Client(root_config(authorities, old_members)) as client:
            client.put(SETTINGS_KEY, encrypt(settings, authorities))


def observe(authorities: Authorities, addresses: Iterable[str], cluster_id: int = 0) -> Health:
    """Diagnose the cluster at these addresses. With `cluster_id`, other clusters are ignored."""
    with Client(root_config(authorities, addresses)) as client:
        guard = EndpointGuard(client, cluster_id) if cluster_id else None
        return diagnose(Observer(client, guard=guard).observe(REQUEST_SECONDS))


class Cluster:
    """The cluster that `settings` describe. Methods raise `NotYet` if the cluster has no quorum or
    its leader doesn't respond, and `CallFailed` if a request fails."""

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
            f"no quorum of the cluster responds ({'; '.join(problems)}). Check the network, and "
            "start the stopped members. If they are lost, use `keydeck restore`"
        )

    @contextmanager
    def leader(self) -> Iterator[Client]:
        """Yield a client of the leader, which is the first to apply each change."""
        leader = self.health().leader
        if leader is None or not leader.reached_at:
            raise NotYet("the leader doesn't respond: run `kvctl doctor` on a member")
        with Client(root_config(self.authorities, [address_in(leader.reached_at)])) as client:
            yield client

    def publish(self, **changes: Any) -> Settings:
        """Store the settings in the cluster, with the current voters' addresses, and return them.

        `changes` are new values for fields of `Settings`. Raises `NotYet` if another machine
        changes the settings at the same time."""
        with self.leader() as client:
            stored = client.get(SETTINGS_KEY)
            published = decrypt(stored.value, self.authorities) if stored else None
            if published and published.cluster_id != self.settings.cluster_id:
                published = None  # the old cluster's settings, restored from the backup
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

    def enable_authentication(self) -> None:
        with self.leader() as client:
            add_user_with_role(client, "root", "root")
            if not client.auth_status().enabled:
                client.enable_auth()

    def disarm_alarms_of_former_members(self) -> None:
        """End the alarms that were restored with the data. They would block all writes."""
        with self.leader() as client:
            members = {member.ID for member in client.list_members().members}
            for alarm in client.list_alarms().alarms:
                if alarm.memberID not in members:
                    client.disarm_alarm(alarm.memberID, alarm.alarm)


def add_user_with_role(client: Client, user: str, role: str, password: str | None = None) -> None:
    """Create whichever of the user, the role and the grant is missing. Raises `CallFailed` if a
    request fails."""
    if role not in client.list_roles().roles:
        client.add_role(role)
    if user not in client.list_users().users:
        client.add_user(user, password)
    if role not in client.get_user(user).roles:
        client.grant_role(user, role)


@contextmanager
def unless_done(error: type[errors.RequestError]) -> Iterator[None]:
    """Suppress a `CallFailed` with the message of `error`. Use this where the error means that an
    earlier attempt has succeeded, such as "member not found" for a removal."""
    try:
        yield
    except CallFailed as failure:
        if failure.message != error.message:
            raise

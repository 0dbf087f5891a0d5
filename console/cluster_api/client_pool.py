"""Keeps the etcd clients that all pages share: one per cluster connection and etcd user.

An endpoint's address can later be reused by another cluster. So before a client is returned, the
cluster ID that each endpoint reports is compared with the ID stored in the `Cluster` row."""

from __future__ import annotations

import socket
import threading
import time
from dataclasses import dataclass, replace
from datetime import datetime

from django.conf import settings

from console.cluster_api.errors import OtherCluster
from console.cluster_api.personal_credentials import password_of
from console.encryption import decrypt
from console.models import Cluster, PersonalCredentials
from kvserver.admin.endpoint_guard import EndpointGuard
from kvserver.admin.health.observer import Observer
from kvserver.admin.history.replay_limit import ReplayLimit
from kvserver.client import Client, ClientConfig, Endpoint

CHECK_SECONDS = 2.0


@dataclass(slots=True)
class Connection:
    """The client of one cluster, and its helpers. `guard` stops the client from using endpoints
    that belong to another cluster."""

    client: Client
    guard: EndpointGuard
    observer: Observer
    replay_limit: ReplayLimit
    used_at: float = 0.0

    def checked_client(self) -> Client:
        """Check which cluster the endpoints belong to, and return the client. Raises `OtherCluster`
        if only endpoints of another cluster respond."""
        self.guard.check(CHECK_SECONDS)
        if self.guard.foreign and not self.guard.is_confirmed:
            endpoints = ", ".join(sorted(map(str, self.guard.foreign)))
            raise OtherCluster("UNAVAILABLE", f"another cluster responds at {endpoints}", endpoints)
        return self.client


class ClientPool:
    """A cache with one etcd `Client` per cluster connection. Changed settings get a new client;
    jobs and calls that began earlier finish with the old one. People who sign in with their own
    etcd credentials each get a separate client until they sign out."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._clients: dict[tuple[int, PersonalCredentials | None, datetime], Connection] = {}

    def of(self, cluster: Cluster) -> Client:
        """Return the shared client of `cluster`. Call this before each request, because it checks
        the endpoints. Raises `OtherCluster` if only endpoints of another cluster respond."""
        return self.connection(cluster).checked_client()

    def connection(self, cluster: Cluster) -> Connection:
        """Return the pool's entry for `cluster`, and create it if needed. Unlike `of`, this doesn't
        check the endpoints."""
        now = time.monotonic()
        key = (cluster.pk, cluster.credentials, cluster.changed_at)
        with self._lock:
            entry = self._clients.get(key)
            if entry is None:
                entry = self.connect(cluster)
                self._drop_unused(cluster, now)
                self._clients[key] = entry
            entry.guard.cluster_id = self._id_of(cluster) or entry.guard.cluster_id
            entry.used_at = now
            return entry

    def connect(self, cluster: Cluster) -> Connection:
        """Create a connection outside the pool."""
        client = Client(client_config(cluster))
        guard = EndpointGuard(client, self._id_of(cluster))
        return Connection(client, guard, Observer(client, guard=guard), ReplayLimit())

    def store_id(self, cluster: Cluster) -> None:
        """Store the ID that the cluster has reported, if the connection has none yet. This is a
        separate step, because the threads that poll clusters don't use the database."""
        if cluster.etcd_cluster_id:
            return
        if reported_id := self._id_of(cluster):
            unchanged = Cluster.objects.filter(pk=cluster.pk, changed_at=cluster.changed_at)
            unchanged.filter(etcd_cluster_id="").update(etcd_cluster_id=f"{reported_id:x}")

    def _id_of(self, cluster: Cluster) -> int:
        """Return the stored cluster ID. If there is none, return the ID that the cluster has
        reported to any client with these settings, or 0."""
        if cluster.etcd_cluster_id:
            return int(cluster.etcd_cluster_id, 16)
        for (pk, _, changed_at), entry in self._clients.copy().items():
            if (pk, changed_at) == (cluster.pk, cluster.changed_at) and entry.guard.cluster_id:
                return entry.guard.cluster_id
        return 0

    def forget(self, cluster: Cluster) -> None:
        """Drop the client that uses `cluster.credentials`. A call in progress can finish."""
        with self._lock:
            self._clients.pop((cluster.pk, cluster.credentials, cluster.changed_at), None)

    def _drop_unused(self, cluster: Cluster, now: float) -> None:
        """Drop the clients of expired sessions, and those with older settings of this connection.
        Their channels close when the last call has finished."""
        for key, entry in list(self._clients.items()):
            pk, _, changed_at = key
            is_outdated = pk == cluster.pk and changed_at < cluster.changed_at
            if is_outdated or now - entry.used_at > settings.SESSION_COOKIE_AGE:
                del self._clients[key]

    def close(self) -> None:
        with self._lock:
            for entry in self._clients.values():
                entry.client.close()
            self._clients.clear()


clients = ClientPool()
USER_AGENT = "keydeck-console"


def client_config(cluster: Cluster) -> ClientConfig:
    return ClientConfig(
        endpoints=tuple(Endpoint.parse(text) for text in cluster.endpoint_list),
        tls_ca=cluster.tls_ca.encode() or None,
        tls_certificate=cluster.tls_certificate.encode() or None,
        tls_key=decrypt(cluster.tls_key_encrypted).encode() or None,
        tls_server_name=cluster.tls_server_name or None,
        user=cluster.user_name or None,
        password=password_of(cluster) or None,
        follows_any_cluster=True,  # `EndpointGuard` checks the ID
        user_agent=USER_AGENT,
    )


def check_endpoint(text: str, *, prefers_tls: bool = False) -> str:
    """Return the endpoint in its normalised form. With `prefers_tls`, an endpoint without a scheme
    gets https://. Raises `ValueError` if `text` isn't a valid endpoint."""
    if prefers_tls and "://" not in text:
        text = f"https://{text}"
    return str(Endpoint.parse(text))


def endpoint_spellings(text: str) -> set[str]:
    """Return a normalised endpoint, and the same endpoint with each IP address of its host. This
    blocks while the host name is resolved."""
    endpoint = Endpoint.parse(text)
    try:
        found = socket.getaddrinfo(endpoint.host, None, type=socket.SOCK_STREAM)
    except (OSError, UnicodeError):
        found = []
    return {text, *(str(replace(endpoint, host=str(address[0]))) for *_, address in found)}

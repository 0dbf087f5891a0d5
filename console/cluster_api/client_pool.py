"""Keeps the etcd clients that all pages share: one per cluster connection and etcd user."""

from __future__ import annotations

import threading
import time
from dataclasses import dataclass
from datetime import datetime

from django.conf import settings

from console.cluster_api.personal_credentials import password_of
from console.encryption import decrypt
from console.models import Cluster, PersonalCredentials
from kvserver.admin.observer import FailoverObserver
from kvserver.client import Client, ClientConfig, Endpoint


@dataclass(slots=True)
class _Entry:
    client: Client
    observer: FailoverObserver
    used_at: float


class ClientPool:
    """A cache with one etcd `Client` per cluster connection. Changed settings get a new client;
    jobs and calls that began earlier finish with the old one. People who sign in with their own
    etcd credentials each get a separate client until they sign out. Health polls add the other
    members to a client's endpoints."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._clients: dict[tuple[int, PersonalCredentials | None, datetime], _Entry] = {}
        self._last_observers: dict[int, FailoverObserver] = {}

    def of(self, cluster: Cluster) -> Client:
        return self._entry(cluster).client

    def observer_of(self, cluster: Cluster) -> FailoverObserver:
        observer = self._last_observers[cluster.pk] = self._entry(cluster).observer
        return observer

    def connect(self, cluster: Cluster) -> tuple[Client, FailoverObserver]:
        """Create a client outside the pool, with the members that the last poll has found."""
        client = Client(client_config(cluster))
        return client, FailoverObserver(client, self._last_observers.get(cluster.pk))

    def _entry(self, cluster: Cluster) -> _Entry:
        now, key = time.monotonic(), (cluster.pk, cluster.credentials, cluster.changed_at)
        with self._lock:
            entry = self._clients.get(key)
            if entry is None:
                self._drop_unused(cluster, now)
                entry = self._clients[key] = _Entry(*self.connect(cluster), now)
            entry.used_at = now
            return entry

    def forget(self, cluster: Cluster) -> None:
        """Drop the client that uses `cluster.credentials`. A call in progress can finish."""
        with self._lock:
            self._clients.pop((cluster.pk, cluster.credentials, cluster.changed_at), None)

    def _drop_unused(self, cluster: Cluster, now: float) -> None:
        """Drop the clients of expired sessions, and those with older settings of this connection.
        Their channels close when the last call has finished."""
        for key, entry in list(self._clients.items()):
            is_outdated = key[0] == cluster.pk and key[2] < cluster.changed_at
            if is_outdated or now - entry.used_at > settings.SESSION_COOKIE_AGE:
                del self._clients[key]

    def close(self) -> None:
        with self._lock:
            for entry in self._clients.values():
                entry.client.close()
            self._clients.clear()
            self._last_observers.clear()


clients = ClientPool()


def client_config(cluster: Cluster) -> ClientConfig:
    return ClientConfig(
        endpoints=tuple(Endpoint.parse(text) for text in cluster.endpoint_list),
        tls_ca=cluster.tls_ca.encode() or None,
        tls_certificate=cluster.tls_certificate.encode() or None,
        tls_key=decrypt(cluster.tls_key_encrypted).encode() or None,
        tls_server_name=cluster.tls_server_name or None,
        user=cluster.user_name or None,
        password=password_of(cluster) or None,
    )


def check_endpoint(text: str) -> str:
    """The endpoint in its normalised form; raises ValueError with the reason."""
    return str(Endpoint.parse(text))

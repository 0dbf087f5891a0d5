"""The operator's threads: one for each EtcdCluster, one for backups and restores.

kopf watches the objects and says which ones have changed; the threads then read everything
themselves, so a missed change only causes a delay of some seconds.
"""

from __future__ import annotations

import threading
from collections.abc import Mapping
from contextlib import suppress
from typing import Any

import httpx2
from lightkube import ApiError, Client
from prometheus_client import Counter, Gauge

from kvserver.client import CallFailed
from kvserver.observability.logs import Logger
from kvserver.platform.clock import Clock
from kvserver.tools.operator.backups import Backups
from kvserver.tools.operator.objects import EtcdBackup, EtcdCluster, EtcdRestore, Objects
from kvserver.tools.operator.reconciler import Reconciler, Settings
from kvserver.tools.operator.spec import ClusterSpec

RETRY_SECONDS = 3.0
BACKUP_SECONDS = 5.0
FAILURES = Counter(
    "keydeck_operator_reconcile_failures_total",
    "Reconciliations that failed and were tried again",
    ["namespace", "cluster"],
)
CLUSTERS = Gauge("keydeck_operator_clusters", "EtcdClusters that the operator looks after")

Key = tuple[str, str]
"""The namespace and name of an EtcdCluster."""


class Controller:
    """Starts and stops the threads that reconcile clusters and backups."""

    def __init__(self, client: Client, settings: Settings, clock: Clock, log: Logger) -> None:
        self._client = client
        self._settings = settings
        self._clock = clock
        self._log = log
        self._lock = threading.Lock()
        self._loops: dict[Key, ClusterLoop] = {}
        self._namespaces: dict[str, NamespaceLoop] = {}
        self._is_active = False

    def activate(self) -> None:
        """Start reconciling. Until this is called, the controller only keeps a list of the
        clusters."""
        with self._lock:
            self._is_active = True
            loops = [*self._loops.values(), *self._namespaces.values()]
        for loop in loops:
            loop.start()

    def changed(self, namespace: str, name: str) -> None:
        """Handle a new EtcdCluster, or a change to it or to one of its objects."""
        with self._lock:
            loop = self._loops.get((namespace, name))
            if loop is None:
                loop = self._loops[namespace, name] = ClusterLoop(
                    self._client, namespace, name, self._settings, self._clock, self._log
                )
                CLUSTERS.set(len(self._loops))
                if self._is_active:
                    loop.start()
        loop.wake()
        self.backups_changed(namespace)

    def deleted(self, namespace: str, name: str) -> None:
        with self._lock:
            loop = self._loops.pop((namespace, name), None)
            CLUSTERS.set(len(self._loops))
        if loop is not None:
            loop.stop()

    def backups_changed(self, namespace: str) -> None:
        with self._lock:
            loop = self._namespaces.get(namespace)
            if loop is None:
                loop = self._namespaces[namespace] = NamespaceLoop(
                    self._client, namespace, self._settings, self._clock, self._log
                )
                if self._is_active:
                    loop.start()
        loop.wake()

    def stop(self) -> None:
        with self._lock:
            loops = [*self._loops.values(), *self._namespaces.values()]
        for loop in loops:
            loop.stop()
        for loop in loops:
            loop.join()


class Loop:
    """A thread that calls `work` periodically and whenever it is woken."""

    def __init__(self, name: str, log: Logger) -> None:
        self._log = log
        self._changed = threading.Event()
        self._stopped = threading.Event()
        self._thread = threading.Thread(target=self._run, name=name, daemon=True)

    def start(self) -> None:
        self._thread.start()

    def wake(self) -> None:
        self._changed.set()

    def stop(self) -> None:
        self._stopped.set()
        self._changed.set()

    def join(self) -> None:
        if self._thread.is_alive():
            self._thread.join(timeout=10)

    def _run(self) -> None:
        while not self._stopped.is_set():
            self._changed.clear()
            try:
                seconds = self.work()
            except (ApiError, CallFailed, httpx2.HTTPError) as error:
                self._log.warn("trying again", loop=self._thread.name, error=str(error))
                self.failed(str(error))
                seconds = RETRY_SECONDS
            except Exception as error:  # doesn't affect the other clusters
                self._log.error("unexpected error", loop=self._thread.name, exc=error)
                self.failed(repr(error))
                seconds = RETRY_SECONDS
            self._changed.wait(seconds)
        self.close()

    def work(self) -> float:
        """Reconcile once; return the seconds until the next run, unless the thread is woken
        earlier."""
        raise NotImplementedError

    def failed(self, error: str) -> None:
        """Handle an exception raised by `work`. A hook for subclasses."""

    def close(self) -> None:
        """Release resources when the thread ends. A hook for subclasses."""


class ClusterLoop(Loop):
    def __init__(
        self,
        client: Client,
        namespace: str,
        name: str,
        settings: Settings,
        clock: Clock,
        log: Logger,
    ) -> None:
        super().__init__(f"{namespace}/{name}", log)
        self._objects = Objects(client, namespace, clock)
        self._namespace, self._name = namespace, name
        self._reconciler = Reconciler(client, namespace, settings, clock, log)

    def work(self) -> float:
        cluster: Mapping[str, Any] | None = self._objects.find(EtcdCluster, self._name)
        if cluster is None or cluster["metadata"].get("deletionTimestamp"):
            return BACKUP_SECONDS
        return self._reconciler.reconcile(cluster)

    def failed(self, error: str) -> None:
        FAILURES.labels(self._namespace, self._name).inc()
        with suppress(httpx2.HTTPError):  # ApiError is one
            self._objects.set_status(EtcdCluster, self._name, {"reason": error})

    def close(self) -> None:
        self._reconciler.close()


class NamespaceLoop(Loop):
    """The thread that reconciles the backups and restores of one namespace."""

    def __init__(
        self, client: Client, namespace: str, settings: Settings, clock: Clock, log: Logger
    ) -> None:
        super().__init__(f"{namespace}/backups", log)
        self._objects = Objects(client, namespace, clock)
        self._tools_image = settings.tools_image
        self._backups = Backups(self._objects, settings.tools_image, clock)

    def work(self) -> float:
        for cluster in self._objects.list(EtcdCluster):
            spec = ClusterSpec.parse(cluster, self._tools_image)
            if spec.backup is not None and not spec.is_paused:
                self._backups.schedule(cluster, spec.backup)
        for backup in self._objects.list(EtcdBackup):
            self._backups.reconcile_backup(backup)
        for restore in self._objects.list(EtcdRestore):
            self._backups.reconcile_restore(restore)
        return BACKUP_SECONDS

"""Leader election among operator replicas with a Kubernetes Lease (spec/operator.md R14)."""

from __future__ import annotations

import threading
from collections.abc import Callable
from typing import Any, cast

import httpx2
from lightkube import ApiError, Client
from lightkube.resources.coordination_v1 import Lease
from lightkube.types import PatchType

from kvserver.observability.logs import Logger
from kvserver.operator.objects import CONFLICT, Objects, error_text
from kvserver.platform.clock import Clock, utc

NAME = "keydeck-operator"


class LeaderLease:
    """The Kubernetes Lease that elects the active operator replica. A replica that can't renew the
    Lease stops before another replica may acquire it."""

    def __init__(
        self,
        client: Client,
        namespace: str,
        identity: str,
        lease_seconds: int,
        clock: Clock,
        log: Logger,
    ) -> None:
        self._client = client
        self._objects = Objects(client, namespace, clock)
        self._namespace = namespace
        self._identity = identity
        self._lease_seconds = lease_seconds
        self._renew_seconds = lease_seconds / 5
        self._valid_seconds = lease_seconds - self._renew_seconds
        """How long a renewal lets this replica work. The rest of the duration is for stopping."""
        self._valid_until = clock.monotonic() + self._valid_seconds
        self._clock = clock
        self._log = log
        self._is_held = False
        self._seen_version = ""
        """The last seen resourceVersion of the Lease while another operator replica holds it."""
        self._seen_at = 0.0

    def wait(self, stopped: threading.Event) -> bool:
        """Wait until this operator acquires the lease. Returns False if `stopped` is set first."""
        while not self._try_acquire_or_renew():
            if stopped.wait(self._renew_seconds):
                return False
        return not stopped.is_set()

    def keep_renewing(self, stopped: threading.Event, on_lost: Callable[[], None]) -> None:
        """Renew the Lease until `stopped` is set. If the Lease is about to expire, call `on_lost`
        and return."""
        started = self._clock.monotonic()
        while not stopped.wait(self._pause_after(started)):
            started = self._clock.monotonic()
            if self._seconds_left() > 0:
                # Renew in a thread, because a request's timeout can exceed the time that is left.
                renewal = threading.Thread(target=self._try_acquire_or_renew, daemon=True)
                renewal.start()
                renewal.join(self._seconds_left())
            if self._seconds_left() <= 0:
                on_lost()
                return

    def _pause_after(self, started: float) -> float:
        """The interval counts from a renewal's start, so one that timed out is repeated at once."""
        seconds = started + self._renew_seconds - self._clock.monotonic()
        return max(0, min(seconds, self._seconds_left()))

    def _seconds_left(self) -> float:
        return self._valid_until - self._clock.monotonic()

    def release(self) -> None:
        """Release the lease, so that another operator doesn't have to wait for it to expire."""
        if not self._is_held:
            return
        patch = {"spec": {"holderIdentity": "", "leaseDurationSeconds": 1}}
        try:
            self._client.patch(
                Lease, NAME, patch, namespace=self._namespace, patch_type=PatchType.MERGE
            )
        except httpx2.HTTPError as error:
            self._log.warn("can't release the leader election Lease", error=error_text(error))

    def _try_acquire_or_renew(self) -> bool:
        """Try to acquire or renew the lease; return whether that succeeded. The API server rejects
        the update if another operator has changed the lease meanwhile."""
        self._is_held = False
        started = self._clock.monotonic()  # other replicas may see the renewal before its response
        try:
            lease = self._objects.find(Lease, NAME)
            if lease is None:
                self._client.create(self._lease(None))
            elif lease.spec.holderIdentity in ("", None, self._identity) or self._is_expired(lease):
                self._client.replace(self._lease(lease.metadata.resourceVersion))
            else:
                return False
        except httpx2.HTTPError as error:
            if not isinstance(error, ApiError) or error.status.code != CONFLICT:
                self._log.warn(
                    "can't acquire or renew the leader election Lease", error=error_text(error)
                )
            return False
        self._is_held = True
        self._valid_until = started + self._valid_seconds
        return True

    def _is_expired(self, lease: Any) -> bool:
        """Whether the Kubernetes Lease has gone unrenewed for its whole duration. The time counts
        from when this operator saw the last renewal, because the holder's clock may differ."""
        now = self._clock.monotonic()
        version = lease.metadata.resourceVersion
        if version != self._seen_version:
            self._seen_version = version
            self._seen_at = now
        return now - self._seen_at >= (lease.spec.leaseDurationSeconds or 0)

    def _lease(self, version: str | None) -> Lease:
        lease: Any = Lease.from_dict(
            {
                "apiVersion": "coordination.k8s.io/v1",
                "kind": "Lease",
                "metadata": {
                    "name": NAME,
                    "namespace": self._namespace,
                    **({"resourceVersion": version} if version else {}),
                },
                "spec": {
                    "holderIdentity": self._identity,
                    "leaseDurationSeconds": self._lease_seconds,
                    "renewTime": utc(self._clock.wall()).strftime("%Y-%m-%dT%H:%M:%S.%fZ"),
                },
            }
        )
        return cast(Lease, lease)

"""`python -m kvserver.tools.operator` runs the operator."""

from __future__ import annotations

import asyncio
import os
import signal
import socket
import threading
from collections.abc import Mapping
from typing import Any, cast

import click
import kopf
from lightkube import Client, KubeConfig
from prometheus_client import start_http_server

from kvserver.observability.logs import LEVELS, Logger, StreamSink
from kvserver.platform.clock import SystemClock
from kvserver.tools.operator.controller import Controller
from kvserver.tools.operator.lease import LeaderLease
from kvserver.tools.operator.manifests import CLUSTER
from kvserver.tools.operator.objects import FIELD_MANAGER, GROUP
from kvserver.tools.operator.reconciler import Settings
from kvserver.tools.operator.tasks import TASK

STANDARD_ERROR = 2
SECONDS_PER_DAY = 24 * 3600.0


@click.command(help="Runs clusters of Keydeck or etcd members on Kubernetes.")
@click.option("--kubeconfig", help="Path; otherwise $KUBECONFIG or the pod's service account.")
@click.option("--namespace", "namespaces", multiple=True, help="To look after; default: all.")
@click.option(
    "--lease-namespace", envvar="POD_NAMESPACE", default="default", help="Of the leader's Lease."
)
@click.option(
    "--image",
    envvar="KEYDECK_IMAGE",
    required=True,
    help="Keydeck's image, for backups, restores and conversions.",
)
@click.option("--listen", default="0.0.0.0", help="Address for /metrics and /healthz.")
@click.option("--metrics-port", default=8080, show_default=True)
@click.option("--health-port", default=8081, show_default=True)
@click.option(
    "--lease-seconds",
    default=15,
    show_default=True,
    help="After this time without a sign of the active operator, another one takes over.",
)
@click.option("--certificate-days", default=90.0, show_default=True, help="Lifetime.")
@click.option("--log-level", type=click.Choice(list(LEVELS)), default="info", show_default=True)
def main(
    kubeconfig: str | None,
    namespaces: tuple[str, ...],
    lease_namespace: str,
    image: str,
    listen: str,
    metrics_port: int,
    health_port: int,
    lease_seconds: int,
    certificate_days: float,
    log_level: str,
) -> None:
    if kubeconfig:
        os.environ["KUBECONFIG"] = kubeconfig
    clock = SystemClock()
    log = Logger((StreamSink(STANDARD_ERROR),), LEVELS[log_level])
    config = KubeConfig.from_file(kubeconfig) if kubeconfig else None
    client = Client(config, field_manager=FIELD_MANAGER)
    controller = Controller(client, Settings(image, certificate_days * SECONDS_PER_DAY), clock, log)
    identity = f"{socket.gethostname()}-{os.getpid()}"
    lease = LeaderLease(client, lease_namespace, identity, lease_seconds, clock, log)
    start_http_server(metrics_port, listen)
    stopped = threading.Event()

    def lead() -> None:
        if lease.wait(stopped):
            log.info("this operator is active", holder=identity)
            controller.activate()
            lease.keep_renewing(stopped, lost)

    def lost() -> None:
        log.error("the lease is lost; another operator may be active")
        os.kill(os.getpid(), signal.SIGTERM)

    threading.Thread(target=lead, name="lease", daemon=True).start()
    asyncio.run(
        kopf.operator(
            registry=registry_for(controller),
            settings=settings(),
            clusterwide=not namespaces,
            namespaces=namespaces,
            standalone=True,
            # By default kopf looks up the user's name, which an arbitrary user ID doesn't have.
            identity=cast("Any", identity),
            liveness_endpoint=f"http://{listen}:{health_port}/healthz",
        )
    )
    stopped.set()
    controller.stop()
    lease.release()


def settings() -> kopf.OperatorSettings:
    found = kopf.OperatorSettings()
    found.posting.enabled = False  # the operator records its events itself
    found.scanning.disabled = True  # it would need the right to read all CRDs and namespaces
    return found


def registry_for(controller: Controller) -> kopf.OperatorRegistry:
    """Register the kopf handlers, which only notify the controller of changed clusters."""
    registry = kopf.OperatorRegistry()

    @kopf.on.login(registry=registry)
    def on_login(**found: Any) -> kopf.ConnectionInfo | None:
        return kopf.login_with_service_account(**found) or kopf.login_with_kubeconfig(**found)

    @kopf.on.event(GROUP, "etcdclusters", registry=registry)
    def on_cluster(type: str, namespace: str | None, name: str, **_: Any) -> None:
        (controller.deleted if type == "DELETED" else controller.changed)(namespace or "", name)

    @kopf.on.event("pods", labels={CLUSTER: kopf.PRESENT}, registry=registry)
    def on_pod(namespace: str | None, labels: Mapping[str, str], **_: Any) -> None:
        controller.pod_changed(namespace or "", labels[CLUSTER])

    @kopf.on.event("pods", labels={TASK: kopf.PRESENT}, registry=registry)
    @kopf.on.event(GROUP, "etcdbackups", registry=registry)
    @kopf.on.event(GROUP, "etcdrestores", registry=registry)
    def on_backup(namespace: str | None, **_: Any) -> None:
        controller.backups_changed(namespace or "")

    return registry


if __name__ == "__main__":
    main()

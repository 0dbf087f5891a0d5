"""`python -m kvserver.operator` runs the operator."""

from __future__ import annotations

import os
import signal
import socket
import threading

import click

from kvserver.observability.logs import LEVELS, Logger, StreamSink
from kvserver.platform.clock import SystemClock

STANDARD_ERROR = 2
SECONDS_PER_DAY = 24 * 3600.0


@click.command(help="Runs clusters of Keydeck or etcd members on Kubernetes.")
@click.option(
    "--kubeconfig", help="The kubeconfig file. Default: $KUBECONFIG or the pod's service account."
)
@click.option(
    "--namespace",
    "namespaces",
    multiple=True,
    help="A namespace to manage; repeatable. Default: all namespaces.",
)
@click.option(
    "--lease-namespace",
    envvar="POD_NAMESPACE",
    default="default",
    help="The namespace of the Lease that elects the active operator.",
)
@click.option(
    "--image",
    envvar="KEYDECK_IMAGE",
    required=True,
    help="Keydeck's image, for backups, restores and conversions.",
)
@click.option("--listen", default="", help="The address for /metrics. Default: all addresses.")
@click.option("--metrics-port", default=8080, show_default=True, help="The port for /metrics.")
@click.option(
    "--lease-seconds",
    default=15,
    show_default=True,
    help="Another operator takes over if the Lease isn't renewed for this long.",
)
@click.option(
    "--certificate-days",
    default=90.0,
    show_default=True,
    help="How long the certificates of members and clients are valid.",
)
@click.option("--log-level", type=click.Choice(list(LEVELS)), default="info", show_default=True)
def main(
    kubeconfig: str | None,
    namespaces: tuple[str, ...],
    lease_namespace: str,
    image: str,
    listen: str,
    metrics_port: int,
    lease_seconds: int,
    certificate_days: float,
    log_level: str,
) -> None:
    # gRPC would log a rejected certificate as "Corruption detected". The diagnosis names the cause.
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    stopped = threading.Event()
    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, lambda *_: stopped.set())
    # These slow imports come after the signal handlers, because a container's first process (PID 1)
    # discards signals until it has handlers.
    from httpx2 import Timeout
    from lightkube import Client, KubeConfig
    from prometheus_client import start_http_server

    from kvserver.operator.controller import Controller
    from kvserver.operator.lease import LeaderLease
    from kvserver.operator.objects import FIELD_MANAGER
    from kvserver.operator.reconciler import Settings

    clock = SystemClock()
    log = Logger((StreamSink(STANDARD_ERROR),), LEVELS[log_level])
    config = KubeConfig.from_file(kubeconfig) if kubeconfig else None
    client = Client(config, field_manager=FIELD_MANAGER)
    controller = Controller(client, Settings(image, certificate_days * SECONDS_PER_DAY), clock, log)
    identity = f"{socket.gethostname()}-{os.getpid()}"
    # A stalled request must time out early enough for another attempt.
    lease_client = Client(config, field_manager=FIELD_MANAGER, timeout=Timeout(lease_seconds / 3))
    lease = LeaderLease(lease_client, lease_namespace, identity, lease_seconds, clock, log)
    is_ipv6 = ":" in os.environ.get("KUBERNETES_SERVICE_HOST", "")
    all_addresses = "::" if is_ipv6 else "0.0.0.0"
    start_http_server(metrics_port, listen or all_addresses)

    def stop_after_lost_lease() -> None:
        log.error(
            "lost the leader election Lease; stopping, because another operator may be active"
        )
        # Don't wait for the current steps, which can outlast the Lease. Their progress is stored.
        os._exit(1)

    if lease.wait(stopped):
        log.info("this operator is active", holder=identity)
        # Renew until the last step has ended, which can be long after a signal.
        finished = threading.Event()
        renewals = threading.Thread(
            target=lease.keep_renewing, args=(finished, stop_after_lost_lease), daemon=True
        )
        renewals.start()
        controller.run(namespaces or ("*",), stopped)
        finished.set()
        renewals.join()
    lease.release()


if __name__ == "__main__":
    main()

"""Runs the console process: prepares its database and starts its web server."""

from __future__ import annotations

import os
import ssl
import threading
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from channels.routing import get_default_application
from django.conf import settings
from django.core.management import CommandError
from django.db import OperationalError

from console.cluster_api.client_pool import clients
from console.encryption import SecretLost, decrypt, encrypt
from console.jobs import runner
from console.jobs.backups.continuous import ContinuousBackups
from console.jobs.scheduler import scheduler
from console.models import LOCAL, Cluster
from console.monitoring.alerts import alert_checks
from console.monitoring.background import exclusive, lease, lease_renewal
from console.monitoring.deliveries import alert_deliveries
from console.monitoring.recorder import health_polls, recorder
from console.serving.first_start import (
    bootstrap_admin,
    check_keys,
    migrate,
    register_connection,
    setup_lock,
)
from kvserver.client import ClientConfig, Endpoint
from kvserver.client.tls import tls_context
from kvserver.platform.memory import return_freed_memory

EXIT_SECONDS_MAX = 10.0
"""Enough for a write in progress to end and be recorded in the audit log."""
CERTIFICATES_RELOAD_SECONDS = 60.0
CA, CERTIFICATE, KEY = "ca.crt", "tls.crt", "tls.key"


def serve(
    host: str,
    port: int,
    name: str,
    endpoints: Sequence[str],
    *,
    first_password: Callable[[str], None],
    ready: Callable[[], None],
) -> None:
    """Run the console until SIGINT or SIGTERM. `name` and `endpoints` describe the first cluster.
    `first_password` is called with the admin's password if the database is new."""
    return_freed_memory()
    try:
        with setup_lock():
            migrate()
            check_keys()
            password = bootstrap_admin()
            register_connection(name, endpoints)
            if password:
                first_password(password)
        try:
            read_certificates(is_start=True)
        except (OSError, ValueError) as error:
            raise CommandError(f"KEYDECK_CLUSTER_CERTIFICATES: {error}") from None
        _run_server(host, port, ready)
    finally:
        clients.close()
    # Python joins the threads of requests at exit, but one that needs the stopped event loop waits
    # forever.
    forced_exit = threading.Timer(EXIT_SECONDS_MAX, os._exit, [0])
    forced_exit.daemon = True
    forced_exit.start()


def _run_server(host: str, port: int, ready: Callable[[], None]) -> None:
    # Importing daphne's server installs its reactor, which has to happen before anything else asks
    # for one.
    from console.serving.server import ConsoleServer  # isort: skip
    from daphne.endpoints import build_endpoint_description_strings
    from twisted.internet import reactor

    from console.pages.watch.consumer import MESSAGE_BYTES_MAX

    tickers = (
        lease_renewal(),
        runner.heartbeats(),
        scheduler(),
        ContinuousBackups(),
        recorder(),
        health_polls(),
        alert_checks(),
        alert_deliveries(),
        exclusive("certificates", lambda: CERTIFICATES_RELOAD_SECONDS, read_certificates),
    )
    lease.renew()
    for ticker in tickers:
        ticker.begin()
    server = ConsoleServer(
        application=get_default_application(),
        endpoints=build_endpoint_description_strings(host=host, port=port),
        server_name="keydeck",
        # daphne would call `ready` before the reactor handles signals.
        ready_callable=lambda: reactor.callWhenRunning(ready),
        websocket_handshake_timeout=10,
        websocket_max_message_size=MESSAGE_BYTES_MAX,
        websocket_max_frame_size=MESSAGE_BYTES_MAX,
        # Cancelling a handler doesn't stop its thread, but removes it from the memory budget.
        application_close_timeout=300,
    )
    try:
        server.run()
    finally:
        for ticker in tickers:
            ticker.stop()
        with suppress(OperationalError):  # then the heartbeats and the lease expire instead
            runner.interrupt_all()
            lease.release()


def read_certificates(*, is_start: bool = False) -> None:
    """Copy changed certificate files into the stored cluster connection. Another program renews
    them, for example in a mounted Kubernetes Secret. Raises OSError or ValueError, and then keeps
    the stored ones. An empty file removes a certificate only at the start."""
    directory = settings.CLUSTER_CERTIFICATES
    cluster = Cluster.objects.filter(slug=LOCAL).first()
    if not directory or cluster is None:
        return
    files = [Path(directory, name).read_text() for name in (CA, CERTIFICATE, KEY)]
    with suppress(SecretLost):
        if files == [cluster.tls_ca, cluster.tls_certificate, decrypt(cluster.tls_key_encrypted)]:
            return
    ca, certificate, key = files
    is_emptied = (cluster.tls_ca and not ca) or (cluster.tls_certificate and not certificate)
    if is_emptied and not is_start:
        raise ValueError(f"{CA} or {CERTIFICATE} is empty; restart the console if that is intended")
    cluster.tls_ca, cluster.tls_certificate = ca, certificate
    _check_certificates(cluster, key)
    cluster.tls_key_encrypted = encrypt(key)
    cluster.save(update_fields=["tls_ca", "tls_certificate", "tls_key_encrypted", "changed_at"])


def _check_certificates(cluster: Cluster, key: str) -> None:
    ca, certificate = cluster.tls_ca.encode(), cluster.tls_certificate.encode()
    if b"PRIVATE KEY-----" in ca + certificate:
        raise ValueError(f"only {KEY} may contain a private key")
    endpoints = tuple(map(Endpoint.parse, cluster.endpoint_list))
    try:
        tls_context(ClientConfig(endpoints, ca or None, certificate, key.encode()))
    except ssl.SSLError as error:
        raise ValueError(
            f"the files must be unencrypted PEM, and {KEY} must match {CERTIFICATE}: {error}"
        ) from None

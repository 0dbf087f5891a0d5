"""Runs the console process: its database, its background tasks and its web server."""

from __future__ import annotations

import os
import ssl
import threading
from collections.abc import Callable, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

from django.conf import settings
from django.core.management import CommandError
from django.db import OperationalError

from console.cluster_api.client_pool import clients
from console.domain.disk_space import reserve_on_disks_of
from console.encryption import SecretLost, decrypt, encrypt
from console.jobs import runner, scheduler, worker
from console.jobs.backups.continuous import ContinuousBackups
from console.models import LOCAL, Cluster
from console.monitoring import alerts, deliveries
from console.monitoring.background import RENEW_SECONDS, exclusive, lease
from console.monitoring.recorder import health_polls, recorder
from console.monitoring.ticker import Ticker
from console.serving.application import create_application
from console.serving.database_record import record_database
from console.serving.early_databases import convert_early_database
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
from kvserver.platform.process_limits import raise_open_files_limit

EXIT_SECONDS_MAX = 10.0
"""How long an exiting console waits for its threads. This is long enough for a write in progress to
finish and be recorded in the audit log."""
CERTIFICATES_RELOAD_SECONDS = 60.0
CA = "ca.crt"
CERTIFICATE = "tls.crt"
KEY = "tls.key"


def prepare(name: str = "", endpoints: Sequence[str] = ()) -> None:
    """Migrate the database, and create the first admin if there are no accounts. If `endpoints` are
    given, store a connection to that cluster under `name`.

    Raises `CommandError` if the database, the console's keys or the cluster's certificates are
    unusable."""
    return_freed_memory()
    raise_open_files_limit()
    with setup_lock():
        convert_early_database()
        migrate()
        check_keys()
        record_database()
        password = bootstrap_admin()
        # CLUSTER_ID is set on machines that `keydeck init` has set up. There, a printed password
        # would enter the systemd journal, so `keydeck init` sets and shows another password.
        if password and not settings.CLUSTER_ID:
            print("\n  First start. Sign in as  admin")
            print(f"  with the password        {password}")
            print("  It is shown only once. Choose your own password after signing in.")
            print("  This console has no alert recipients yet. Add them under Alerts.", flush=True)
        if endpoints:
            register_connection(name, endpoints)
    try:
        read_certificates(is_start=True)
    except (OSError, ValueError) as error:
        raise CommandError(f"KEYDECK_CLUSTER_CERTIFICATES: {error}") from None


class BackgroundTasks:
    """The threads that take backups, record samples and send alerts."""

    def __init__(self) -> None:
        self._while_running = ExitStack()
        self._tickers = (
            Ticker("lease", lambda: RENEW_SECONDS, lease.renew),
            Ticker("job heartbeats", lambda: worker.HEARTBEAT_SECONDS, runner.record_heartbeats),
            exclusive("scheduler", lambda: scheduler.TICK_SECONDS, scheduler.run_tasks),
            ContinuousBackups(),
            recorder(),
            health_polls(),
            exclusive("alerts", lambda: alerts.CHECK_SECONDS, alerts.check_clusters),
            exclusive("backup checks", lambda: alerts.BACKUP_CHECK_SECONDS, alerts.check_backups),
            Ticker("deliveries", lambda: deliveries.TICK_SECONDS, deliveries.Dispatcher()),
            exclusive("certificates", lambda: CERTIFICATES_RELOAD_SECONDS, read_certificates),
        )

    def start(self) -> None:
        reserve = reserve_on_disks_of(settings.CONSOLE_DIR, settings.SNAPSHOT_DIR)
        self._while_running.enter_context(reserve)
        lease.renew()
        for ticker in self._tickers:
            ticker.begin()

    def stop(self) -> None:
        for ticker in self._tickers:
            ticker.stop()
        with suppress(OperationalError):  # then the heartbeats and the lease expire instead
            runner.interrupt_all()
            lease.release()
        clients.close()
        self._while_running.close()


def serve(
    host: str, port: int, name: str, endpoints: Sequence[str], *, ready: Callable[[], None]
) -> None:
    """Run the console until SIGINT or SIGTERM. `name` and `endpoints` describe the cluster to
    connect to. `ready` is called when the server accepts requests."""
    prepare(name, endpoints)
    _run_server(host, port, ready)
    # Force the exit after a delay. Python waits for all request threads at exit, and a thread that
    # needs the stopped event loop would never finish.
    forced_exit = threading.Timer(EXIT_SECONDS_MAX, os._exit, [0])
    forced_exit.daemon = True
    forced_exit.start()


def _run_server(host: str, port: int, ready: Callable[[], None]) -> None:
    # Import daphne's server first. It installs an asyncio-based reactor (Twisted's event loop);
    # importing `reactor` before that would install the default reactor.
    from console.serving.server import ConsoleServer  # isort: skip
    from daphne.endpoints import build_endpoint_description_strings
    from twisted.internet import reactor

    server = ConsoleServer(
        application=create_application(),
        endpoints=build_endpoint_description_strings(host=host, port=port),
        server_name="keydeck",
        # daphne would call `ready` before the reactor handles signals.
        ready_callable=lambda: reactor.callWhenRunning(ready),
        websocket_handshake_timeout=10,
        # Wait long before cancelling the request of a closed connection. Cancelling would free its
        # slot in `ViewLimit` while its view keeps running.
        application_close_timeout=300,
    )
    tasks = BackgroundTasks()
    tasks.start()
    try:
        server.run()
    finally:
        tasks.stop()


def read_certificates(*, is_start: bool = False) -> None:
    """Copy the files in KEYDECK_CLUSTER_CERTIFICATES into the stored connection if they have
    changed. Another program renews them, for example in a mounted Kubernetes Secret.

    Raises OSError or ValueError if the files are unusable; the stored certificates are then kept.
    An empty file removes a stored certificate if `is_start` is set, and is an error otherwise."""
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
        raise ValueError(
            f"{CA} or {CERTIFICATE} is empty, so the previous certificates stay in use; "
            "to remove a certificate, restart the console"
        )
    cluster.tls_ca = ca
    cluster.tls_certificate = certificate
    _check_certificates(cluster, key)
    cluster.tls_key_encrypted = encrypt(key)
    cluster.save(update_fields=["tls_ca", "tls_certificate", "tls_key_encrypted", "changed_at"])


def _check_certificates(cluster: Cluster, key: str) -> None:
    ca = cluster.tls_ca.encode()
    certificate = cluster.tls_certificate.encode()
    if b"PRIVATE KEY-----" in ca + certificate:
        raise ValueError(f"only {KEY} may contain a private key")
    endpoints = tuple(map(Endpoint.parse, cluster.endpoint_list))
    try:
        tls_context(ClientConfig(endpoints, ca or None, certificate, key.encode()))
    except ssl.SSLError as error:
        raise ValueError(
            f"the files must be unencrypted PEM, and {KEY} must match {CERTIFICATE}: {error}"
        ) from None

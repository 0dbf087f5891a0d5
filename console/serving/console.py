"""Runs the console process: prepares its database and starts its web server."""

from __future__ import annotations

from collections.abc import Callable, Sequence

from console.cluster_api.client_pool import clients
from console.jobs.backups.snapshot_job import discard_unfinished
from console.jobs.scheduler import scheduler
from console.jobs.worker import mark_interrupted
from console.monitoring.notifier import notifications
from console.monitoring.recorder import recorder
from console.serving.certificate_files import certificate_files, read_certificates
from console.serving.first_start import bootstrap_admin, migrate, register_connection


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
    migrate()
    mark_interrupted()
    discard_unfinished()
    try:
        password = bootstrap_admin()
        register_connection(name, endpoints)
        read_certificates()
        if password:
            first_password(password)
        _run_server(host, port, ready)
    finally:
        clients.close()


def _run_server(host: str, port: int, ready: Callable[[], None]) -> None:
    # Importing daphne's server installs its reactor, which has to happen before anything else asks
    # for one.
    from console.serving.server import ConsoleServer  # isort: skip
    from daphne.endpoints import build_endpoint_description_strings
    from twisted.internet import reactor

    from console.pages.watch.consumer import MESSAGE_BYTES_MAX
    from console.serving.asgi import application

    tickers = (scheduler(), recorder(), notifications(), certificate_files())
    for ticker in tickers:
        ticker.begin()
    server = ConsoleServer(
        application=application,
        endpoints=build_endpoint_description_strings(host=host, port=port),
        server_name="keydeck",
        # daphne would call `ready` before the reactor handles signals.
        ready_callable=lambda: reactor.callWhenRunning(ready),
        websocket_handshake_timeout=10,
        websocket_max_message_size=MESSAGE_BYTES_MAX,
        websocket_max_frame_size=MESSAGE_BYTES_MAX,
        application_close_timeout=5,
    )
    try:
        server.run()
    finally:
        for ticker in tickers:
            ticker.stop()

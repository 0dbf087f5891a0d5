"""`manage.py serve`: starts one or more members and their console, without any setup.

With local members, this process only supervises its children. It starts the console by running this
command again with --no-member. With that flag, the process runs the web server itself."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from argparse import SUPPRESS
from contextlib import suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from django.conf import settings
from django.core.management.base import BaseCommand, CommandError, CommandParser
from django.db import connection

from console.serving.data_directory import create_files
from console.serving.database_checks import check_database
from console.serving.first_start import register_connection
from console.serving.ports import taken
from console.serving.supervisor import (
    HOST,
    Child,
    ChildFailed,
    LocalMember,
    Supervisor,
    local_members,
    log_directory,
)


class Command(BaseCommand):
    help = "Start the web console and a local cluster. Press Ctrl-C to stop both."
    requires_migrations_checks = False
    requires_system_checks = ()

    def add_arguments(self, parser: CommandParser) -> None:
        parser.add_argument(
            "--data-dir",
            default=str(settings.DATA_DIR),
            metavar="DIR",
            help="data directory (default: $KEYDECK_DATA_DIR or ./data)",
        )
        parser.add_argument(
            "--members",
            type=int,
            choices=(1, 3, 5),
            default=1,
            help="number of local members; their ports are 10 apart (default: %(default)s)",
        )
        for flag, port, purpose in (
            ("--client-port", 2379, "client port of the first member"),
            ("--peer-port", 2380, "peer port of the first member"),
            ("--console-port", 8000, "port of the web console"),
        ):
            parser.add_argument(
                flag, type=int, default=port, metavar="PORT", help=f"{purpose} (default: {port})"
            )
        parser.add_argument(
            "--console-host",
            default=HOST,
            metavar="HOST",
            help="listen address of the web console (default: %(default)s)",
        )
        parser.add_argument(
            "--client-host",
            default=HOST,
            metavar="IP",
            help="listen address of the members' client ports (default: %(default)s)",
        )
        parser.add_argument(
            "--no-member", action="store_true", help="start only the console; requires --endpoints"
        )
        parser.add_argument(
            "--endpoints",
            default="",
            metavar="URLS",
            help="comma-separated client URLs of an existing cluster",
        )
        # Passed by the supervisor to the console's process.
        parser.add_argument("--supervised-as", default="", help=SUPPRESS)
        # Passed by `systemctl reload`: store the endpoints for the running console, and exit.
        parser.add_argument("--reload", action="store_true", help=SUPPRESS)

    def handle(self, *args: Any, **options: Any) -> None:
        os.umask(0o077)
        if options["reload"]:
            check_database()
            register_connection(_connection_name(options), self._endpoints(options, []))
            return
        with suppress(KeyboardInterrupt):
            self._run(options)
        if not options["supervised_as"]:
            self.stdout.write("Stopped.")

    def _run(self, options: dict[str, Any]) -> None:
        cluster = [] if options["no_member"] else self._members(options)
        endpoints = self._endpoints(options, cluster)
        self._check_ports(options, cluster)
        create_files(settings.DATA_DIR, settings.CONSOLE_DIR)
        if cluster:
            check_database()  # before any member starts
            connection.close()
            self._supervise(options, cluster, endpoints)
            return
        from console.serving.console import serve  # not needed by the supervisor

        serve(
            options["console_host"],
            options["console_port"],
            _connection_name(options),
            endpoints,
            ready=partial(self._announce, options, endpoints),
        )

    def _supervise(
        self, options: dict[str, Any], cluster: list[LocalMember], endpoints: list[str]
    ) -> None:
        """Run the members and the console as child processes, until SIGINT or SIGTERM or until the
        only member exits. The members keep running if the console is killed."""
        # Make SIGTERM raise KeyboardInterrupt, so that the children are stopped.
        #
        # The console's process doesn't do this, because it has nothing to clean up before its web
        # server (Twisted) handles signals. The handler could also lose a SIGTERM: Python ignores a
        # KeyboardInterrupt that is raised inside a finalizer.
        signal.signal(signal.SIGTERM, signal.default_int_handler)
        host = options["console_host"]
        port = options["console_port"]
        command = [
            *(sys.executable, sys.argv[0], "serve", "--no-member"),
            f"--endpoints={','.join(endpoints)}",
            f"--data-dir={settings.DATA_DIR}",
            f"--console-host={host}",
            f"--console-port={port}",
            "--supervised-as=local",
        ]
        supervisor = Supervisor(cluster, Child("the console", command, port, host), self._report)
        try:
            supervisor.start()
            supervisor.watch()
        except ChildFailed as error:
            raise CommandError(str(error)) from None
        finally:
            supervisor.stop()

    def _report(self, text: str) -> None:
        self.stdout.write(f"  {text}")
        self.stdout.flush()

    def _members(self, options: dict[str, Any]) -> list[LocalMember]:
        directory = Path(settings.DATA_DIR)
        members = local_members(
            directory, options["members"], options["client_port"], options["peer_port"]
        )
        return [replace(member, client_host=options["client_host"]) for member in members]

    def _endpoints(self, options: dict[str, Any], cluster: list[LocalMember]) -> list[str]:
        if cluster:
            if options["endpoints"]:
                raise CommandError("--endpoints requires --no-member")
            return [member.client_url for member in cluster]
        from console.cluster_api import check_endpoint

        words = options["endpoints"].replace(",", " ").split()
        if not words:
            raise CommandError("--no-member needs --endpoints http://host:port,...")
        has_tls = bool(settings.CLUSTER_CERTIFICATES)
        try:
            return [check_endpoint(word, prefers_tls=has_tls) for word in words]
        except ValueError as error:
            raise CommandError(f"--endpoints: {error}") from None

    def _check_ports(self, options: dict[str, Any], cluster: list[LocalMember]) -> None:
        wanted = [("--console-port", options["console_host"], options["console_port"])]
        for member in cluster:
            wanted += [
                ("--client-port", member.client_host, member.client_port),
                ("--peer-port", HOST, member.peer_port),
            ]
        for flag, host, port in wanted:
            try:
                is_taken = taken(host, port)
            except OSError as error:
                raise CommandError(f"Can't listen on {host}:{port}: {error.strerror}") from None
            if is_taken:
                option = f'ARGS="{flag} PORT"' if "MAKELEVEL" in os.environ else flag
                raise CommandError(
                    f"{host}:{port} is in use by another program. Stop it, or choose another"
                    f" port with {option}"
                )

    def _announce(self, options: dict[str, Any], endpoints: list[str]) -> None:
        host = options["console_host"]
        if host in ("0.0.0.0", "::"):  # a browser can't open a wildcard address
            host = "localhost"
        elif ":" in host:  # IPv6
            host = f"[{host}]"
        address = f"http://{host}:{options['console_port']}{settings.BASE_PATH}"
        self.stdout.write("")
        self.stdout.write(f"  Console   {address}")
        self.stdout.write(f"  Cluster   {', '.join(endpoints)}")
        self.stdout.write(f"  Data      {settings.DATA_DIR}")
        if options["supervised_as"]:
            self.stdout.write(f"  Logs      {log_directory(settings.DATA_DIR)}")
        self.stdout.write("")
        if os.environ.get("NOTIFY_SOCKET"):  # a systemd unit with Type=notify
            subprocess.run(["systemd-notify", "--ready"], check=False)
        else:
            self.stdout.write("  Ctrl-C stops it.")
        self.stdout.flush()


def _connection_name(options: dict[str, Any]) -> str:
    return options["supervised_as"] or ("Keydeck" if settings.CLUSTER_ID else "existing cluster")

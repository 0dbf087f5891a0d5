"""Debian's PostgreSQL and PgBouncer in a temporary directory, on free ports."""

from __future__ import annotations

import os
import secrets
import shutil
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psycopg

from kvserver.testing.ports import free_ports
from tests.support.access.certificates import Authority, Identity
from tests.support.members.servers import wait_until
from tests.support.programs.tools import system_program
from tests.support.tiers import Tier, missing, require_tier


class Postgres:
    def __init__(self, directory: Path) -> None:
        require_tier(Tier.INTEGRATION, "PostgreSQL")
        versions = sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"))
        if not versions:
            missing("PostgreSQL", "install the package postgresql")
        self._programs, self.directory = versions[-1].parent, directory
        self._user = "nobody" if os.geteuid() == 0 else None  # it refuses to run as root
        if self._user:
            shutil.chown(directory, self._user)
        [self.port] = free_ports(1)
        self.url = f"postgresql://keydeck@127.0.0.1:{self.port}/postgres"
        self._run("initdb", "-U", "keydeck", "-A", "trust", "-E", "UTF8", "--no-locale", "-N")

    def start(self) -> None:
        options = f"-h 127.0.0.1 -p {self.port} -k {self.directory} -F"
        self._run("pg_ctl", "start", "-o", options, "-l", "log", "-t", "120")

    def stop(self) -> None:
        if (self.directory / "data" / "postmaster.pid").exists():
            self._run("pg_ctl", "stop", "-m", "fast")

    def configure(self, **settings: str) -> None:
        """Change settings of the server, and restart it."""
        for name, value in settings.items():
            self.query(f"ALTER SYSTEM SET {name} = '{value}'")
        self.stop()
        self.start()

    def offer_tls(self, identity: Identity | None = None) -> None:
        data = self.directory / "data"
        identity = identity or Authority().issue("postgres", "127.0.0.1")
        for path in identity.write(data, "server"):
            path.chmod(0o600)
            os.chown(path, data.stat().st_uid, -1)
        self.configure(ssl="on")

    def create_database(self, encoding: str = "UTF8") -> str:
        """Create an empty database, and return its URL."""
        name = f"console_{secrets.token_hex(4)}"
        self.query(f"CREATE DATABASE {name} ENCODING '{encoding}' TEMPLATE template0")
        return self.url.removesuffix("postgres") + name

    @contextmanager
    def pooler(self, url: str, connections: int) -> Iterator[str]:
        """Run PgBouncer in transaction mode, and yield the URL of the same database behind it."""
        [port] = free_ports(1)
        (self.directory / "pgbouncer.ini").write_text(
            f"[databases]\n* = host=127.0.0.1 port={self.port} user=keydeck\n"
            f"[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {port}\nunix_socket_dir =\n"
            f"auth_type = any\npool_mode = transaction\ndefault_pool_size = {connections}\n"
            "server_round_robin = 1\n"
        )
        (self.directory / "pgbouncer.ini").chmod(0o644)

        def is_listening() -> bool:
            with socket.socket() as probe:
                return probe.connect_ex(("127.0.0.1", port)) == 0

        command = [system_program("pgbouncer"), "pgbouncer.ini"]
        with subprocess.Popen(command, cwd=self.directory, user=self._user) as process:
            try:
                wait_until(is_listening, 60, "PgBouncer's port")
                yield url.replace(f":{self.port}/", f":{port}/")
            finally:
                process.kill()

    def query(self, statement: str, *values: Any, url: str = "") -> list[tuple[Any, ...]]:
        with psycopg.connect(
            url or self.url, autocommit=True, client_encoding="UTF8"
        ) as connection:
            cursor = connection.execute(statement, values or None)
            return cursor.fetchall() if cursor.description else []

    def _run(self, program: str, *arguments: str) -> None:
        command = [str(self._programs / program), "-D", "data", *arguments]
        subprocess.run(command, cwd=self.directory, user=self._user, check=True, timeout=180)


@contextmanager
def running_postgres() -> Iterator[Postgres]:
    # Not in pytest's directory, which only its owner may enter.
    with tempfile.TemporaryDirectory(prefix="keydeck-postgres-") as directory:
        postgres = Postgres(Path(directory))
        try:
            postgres.start()
            yield postgres
        finally:
            postgres.stop()

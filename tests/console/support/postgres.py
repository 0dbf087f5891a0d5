"""Debian's PostgreSQL in a temporary directory, on a free port."""

from __future__ import annotations

import os
import shutil
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import psycopg

from kvserver.testing.ports import free_ports
from tests.support.tiers import Tier, missing, require_tier


class Postgres:
    def __init__(self, directory: Path) -> None:
        require_tier(Tier.SYSTEM, "PostgreSQL")
        versions = sorted(Path("/usr/lib/postgresql").glob("*/bin/initdb"))
        if not versions:
            missing("PostgreSQL", "install the package postgresql")
        self._programs, self._directory = versions[-1].parent, directory
        self._user = "nobody" if os.geteuid() == 0 else None  # it refuses to run as root
        if self._user:
            shutil.chown(directory, self._user)
        [self._port] = free_ports(1)
        self.url = f"postgresql://keydeck@127.0.0.1:{self._port}/postgres"
        self._run("initdb", "-U", "keydeck", "-A", "trust", "-E", "UTF8", "--no-locale", "-N")

    def start(self) -> None:
        options = f"-h 127.0.0.1 -p {self._port} -k '' -F"
        self._run("pg_ctl", "start", "-o", options, "-l", "log", "-t", "120")

    def stop(self) -> None:
        if (self._directory / "data" / "postmaster.pid").exists():
            self._run("pg_ctl", "stop", "-m", "fast")

    def query(self, statement: str, *values: Any) -> list[tuple[Any, ...]]:
        with psycopg.connect(self.url) as connection:
            cursor = connection.execute(statement, values or None)
            return cursor.fetchall() if cursor.description else []

    def _run(self, program: str, *arguments: str) -> None:
        command = [str(self._programs / program), "-D", "data", *arguments]
        subprocess.run(command, cwd=self._directory, user=self._user, check=True, timeout=180)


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

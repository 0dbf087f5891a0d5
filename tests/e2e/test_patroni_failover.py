"""Patroni promotes a replica while another team's program tries to fill the database."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
import tempfile
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path

import psutil
import psycopg
import pytest

from kvserver.client import CallFailed, Client
from kvserver.testing.ports import free_ports
from tests.support.members.servers import wait_until
from tests.support.members.teams import PASSWORD, Teams, shared_cluster, write_until_refused
from tests.support.programs.tools import standalone_patroni
from tests.support.tiers import missing, require_root

pytestmark = pytest.mark.system("host")

SECONDS_MAX = 240
VALUE_BYTES = 100_000


class Node:
    """Patroni and its PostgreSQL, on loopback. They run as `nobody`, because PostgreSQL refuses
    root."""

    def __init__(self, name: str, teams: Teams, directory: Path) -> None:
        programs = sorted(Path("/usr/lib/postgresql").glob("*/bin"))
        if not programs:
            missing("PostgreSQL", "install the package postgresql")
        api_port, self._port = free_ports(2)
        self._data = directory / name
        api, address = f"127.0.0.1:{api_port}", f"127.0.0.1:{self._port}"
        hosts = [member.endpoint for member in teams.members]
        settings = {
            "namespace": "/patroni/",
            "scope": "orders",
            "name": name,
            "etcd3": {"hosts": hosts, "username": "patroni", "password": PASSWORD},
            "restapi": {"listen": api, "connect_address": api},
            "bootstrap": {"dcs": {"ttl": 20, "loop_wait": 1, "retry_timeout": 9}},
            "watchdog": {"mode": "off"},
            "postgresql": {
                "listen": address,
                "connect_address": address,
                "data_dir": str(self._data),
                "bin_dir": str(programs[-1]),
                "pgpass": f"{self._data}.pgpass",
                "parameters": {"unix_socket_directories": str(directory), "fsync": "off"},
                "pg_hba": [
                    "host all all 127.0.0.1/32 trust",
                    "host replication all 127.0.0.1/32 trust",
                ],
                "authentication": {
                    "superuser": {"username": "a"},
                    "replication": {"username": "b"},
                },
            },
        }
        (directory / f"{name}.yml").write_text(json.dumps(settings))
        self._process = subprocess.Popen(
            [Path(sys.executable).resolve(), "-m", "patroni", f"{name}.yml"],
            cwd=directory,
            env={"PYTHONPATH": str(directory / "packages"), "PATH": "/usr/bin:/bin"},
            user="nobody",
        )

    def runs(self, statement: str) -> bool:
        url = f"postgresql://a@127.0.0.1:{self._port}/postgres?connect_timeout=10"
        with suppress(psycopg.Error), psycopg.connect(url, autocommit=True) as connection:
            connection.execute(statement)
            return True
        return False

    def kill(self) -> None:
        self._process.kill()
        self._process.wait()
        pid_file = self._data / "postmaster.pid"
        with suppress(FileNotFoundError, psutil.NoSuchProcess):
            postgres = psutil.Process(int(pid_file.read_text().split()[0]))
            pid_file.unlink()
            for process in (*postgres.children(), postgres):
                with suppress(psutil.NoSuchProcess):
                    process.kill()


@contextmanager
def retrying_writer(client: Client) -> Iterator[None]:
    """Keep rewriting a key during the block, whether or not that succeeds."""
    has_ended = threading.Event()

    def write() -> None:
        while not has_ended.wait(0.05):
            with suppress(CallFailed):
                client.put("/batch/state", bytes(VALUE_BYTES))

    with ThreadPoolExecutor(1) as pool:
        writer = pool.submit(write)
        try:
            yield
        finally:
            has_ended.set()
        writer.result()


def test_patroni_fails_over_while_another_teams_loop_runs(tmp_path: Path) -> None:
    require_root("running Patroni as nobody")
    with ExitStack() as stack:
        quota = f"--quota-backend-bytes={32 * 2**20}"
        teams = stack.enter_context(shared_cluster(tmp_path, quota, size=3))
        teams.add("patroni")
        batch = teams.add("batch")
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        shutil.chown(directory, "nobody")
        shutil.copytree(standalone_patroni(), directory / "packages")

        primary = Node("primary", teams, directory)
        stack.callback(primary.kill)
        wait_until(lambda: primary.runs("create table before ()"), SECONDS_MAX, "the primary", 1)
        replica = Node("replica", teams, directory)
        stack.callback(replica.kill)
        wait_until(lambda: replica.runs("table before"), SECONDS_MAX, "the replica", 1)

        write_until_refused(batch, "/batch/state", VALUE_BYTES)
        with retrying_writer(batch):
            primary.kill()
            wait_until(lambda: replica.runs("create table after ()"), SECONDS_MAX, "failover", 1)
        assert teams.root.get("/patroni/orders/leader").value == b"replica"
        assert not teams.root.list_alarms().alarms

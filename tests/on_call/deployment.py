"""Runs a production set-up on one machine: three members, the console, the backup and Prometheus.

Addresses become free ports on loopback, paths move into one directory, and the rules' minutes
become two seconds each. The units' commands run without systemd."""

from __future__ import annotations

import json
import os
import re
import subprocess
from collections import defaultdict
from pathlib import Path
from string import Template
from typing import Any

import requests

from kvserver.client import Client
from kvserver.machine.addresses import client_urls, peer_url
from kvserver.machine.init import DEFAULT_VARIABLES
from kvserver.machine.services import UNITS, client_variables, server_variables
from kvserver.testing.ports import free_port
from kvserver.testing.watchdog import watchdog
from tests.support.access.certificates import Authority
from tests.support.members.servers import PROGRAMS
from tests.support.programs.etcd_binaries import REPOSITORY
from tests.support.programs.tools import system_program

DEPLOY = REPOSITORY / "deploy"
RULES = DEPLOY / "chart/files/alerts.yaml"
NAMES = ("m1", "m2", "m3")
ADDRESSES = {name: f"10.0.0.{name[1]}" for name in NAMES}
ENDPOINTS = client_urls(ADDRESSES.values())
ETC = Path("/etc/keydeck")
SETTINGS = {
    "console": {"KEYDECK_ENDPOINTS": ENDPOINTS, "KEYDECK_CLUSTER_CERTIFICATES": f"{ETC}/console"},
    "backup": client_variables(ETC, "backup", ENDPOINTS) | {"BACKUP_METRICS": "10.0.0.1:2382"},
}
QUOTA_BYTES = 16 * 2**20
SECONDS_MAX = 150


class Deployment:
    """The processes, by name. `server` is the members' program: Keydeck or etcd."""

    def __init__(self, directory: Path, server: Path) -> None:
        self.directory = directory
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.console_port = free_port()
        self._server = server
        self._ports: dict[str, int] = defaultdict(free_port)
        self._prometheus = f"127.0.0.1:{free_port()}"
        clients, peers = Authority("clients"), Authority("peers")
        for user in ("server", "console", "backup", "app"):
            (directory / "etc" / user).mkdir(parents=True)
            clients.identity.write(directory / "etc" / user, "ca")
            clients.issue(user, "127.0.0.1").write(directory / "etc" / user, "tls")
        (directory / "etc/peer").mkdir()
        peers.identity.write(directory / "etc/peer", "ca")
        peers.issue("peer", "127.0.0.1").write(directory / "etc/peer", "tls")

    def local(self, text: str) -> str:
        """Replace the addresses and paths of the real machines."""
        text = re.sub(r"10\.0\.0\.\d:\d+", lambda found: f"127.0.0.1:{self._ports[found[0]]}", text)
        text = text.replace("/etc/keydeck", f"{self.directory}/etc")
        text = text.replace("/var/lib/keydeck", f"{self.directory}/data")
        return text.replace("/opt/keydeck/bin", str(PROGRAMS))

    def _variables(self, text: str) -> dict[str, str]:
        return dict(re.findall(r"^(\w+)=(.*)", self.local(text), re.MULTILINE))

    def _local_variables(self, variables: dict[str, str]) -> dict[str, str]:
        return {name: self.local(value) for name, value in variables.items() if value}

    def spawn(self, name: str, command: list[str], variables: dict[str, str]) -> None:
        with (self.directory / f"{name}.log").open("ab") as log:
            self.processes[name] = subprocess.Popen(
                command,
                env=os.environ | variables,
                cwd=self.directory,
                stdout=log,
                stderr=log,
                process_group=watchdog().process_group,
            )

    def start_member(self, name: str, state: str = "new") -> None:
        own = server_variables(ETC, name, ADDRESSES[name]) | DEFAULT_VARIABLES
        own["ETCD_INITIAL_CLUSTER"] = ",".join(f"{n}={peer_url(ADDRESSES[n])}" for n in NAMES)
        variables = self._local_variables(own) | {
            "ETCD_DATA_DIR": f"{self.directory}/data/{name}",
            "ETCD_INITIAL_CLUSTER_STATE": state,
            "ETCD_QUOTA_BACKEND_BYTES": str(QUOTA_BYTES),
        }
        self.spawn(name, [str(self._server)], variables)

    def start_unit(self, name: str, *flags: str) -> None:
        """Start `console` or `backup`."""
        unit = self._variables((UNITS / f"keydeck-{name}.service").read_text())
        variables = dict(pair.split("=") for pair in unit["Environment"].split())
        variables |= self._local_variables(SETTINGS[name])
        command = Template(unit["ExecStart"]).substitute(variables).split()
        self.spawn(name, [*command, *flags], variables)

    def start_prometheus(self) -> None:
        settings = self.local((DEPLOY / "prometheus.yml").read_text())
        (self.directory / "prometheus.yml").write_text(settings.replace("30s", "1s"))
        # The forecast of the database's size, which waits for 30 minutes, can't be made faster.
        rules = re.sub(
            r"\b(?!30m)(\d+)m\b", lambda found: f"{2 * int(found[1])}s", RULES.read_text()
        )
        (self.directory / "alerts.yaml").write_text(rules)
        flags = [f"--web.listen-address={self._prometheus}", "--storage.tsdb.path=tsdb"]
        self.spawn(
            "prometheus", [system_program("prometheus"), "--config.file=prometheus.yml", *flags], {}
        )

    def kill(self, *names: str) -> None:
        for name in names:
            process = self.processes.pop(name)
            process.kill()
            process.wait()

    def _admin_variables(self) -> dict[str, str]:
        return self._local_variables(SETTINGS["backup"])

    def client(self, user: str) -> Client:
        files = self.directory / "etc" / user
        return Client(
            self._admin_variables()["ETCDCTL_ENDPOINTS"].split(","),
            ca_file=files / "ca.crt",
            cert_file=files / "tls.crt",
            key_file=files / "tls.key",
        )

    def shell(self, line: str, *, check: bool = True) -> subprocess.CompletedProcess[str]:
        """Run a command as an administrator."""
        variables = os.environ | self._admin_variables() | {"PATH": f"{PROGRAMS}:{os.defpath}"}
        done = subprocess.run(
            self.local(line), shell=True, env=variables, capture_output=True, text=True
        )
        assert not (check and done.returncode), done.stderr
        return done

    def doctor(self) -> list[dict[str, Any]]:
        done = self.shell("kvctl doctor -w json --backup /var/lib/keydeck/backup", check=False)
        assert done.stdout, done.stderr
        return json.loads(done.stdout)

    def prometheus(self, path: str, **parameters: object) -> Any:
        url = f"http://{self._prometheus}/api/v1/{path}"
        return requests.get(url, parameters, timeout=SECONDS_MAX).json()["data"]

    def alerts(self) -> list[dict[str, Any]]:
        return [one for one in self.prometheus("alerts")["alerts"] if one["state"] == "firing"]

    def log(self, name: str) -> str:
        return (self.directory / f"{name}.log").read_text()

"""A real S3 server, SeaweedFS, on loopback."""

from __future__ import annotations

import contextlib
import io
import json
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

from kvserver.backup import TargetError, open_target
from kvserver.testing.ports import free_ports
from tests.support.members.servers import wait_until
from tests.support.programs.tools import seaweedfs_programs

BUCKET = "backups"
WRITER = {"access_key_id": "writer", "secret_access_key": "the-writers-secret"}
READER = {"access_key_id": "reader", "secret_access_key": "the-readers-secret"}
ACTIONS = {"writer": ["Admin", "Read", "Write", "List"], "reader": ["Read", "List"]}
PORTS = [
    f"-{part}.{port}"
    for part in ("s3", "master", "volume", "filer")
    for port in ("port", "port.grpc")
]


@dataclass(frozen=True, slots=True)
class S3Server:
    process: subprocess.Popen[bytes]
    endpoint: str

    def url(self, prefix: str, bucket: str = BUCKET) -> str:
        return f"s3://{bucket}/{prefix}?endpoint={self.endpoint}"

    def accepts_writes(self) -> bool:
        """Whether an object can be stored. The first one creates the bucket."""
        assert self.process.poll() is None, "weed has ended"
        with contextlib.suppress(TargetError):
            open_target(self.url("ready"), WRITER).write("ready", io.BytesIO(b"yes"))
            return True
        return False


def variables(credentials: dict[str, str]) -> dict[str, str]:
    """Return the environment variables for `WRITER` or `READER`."""
    return {f"AWS_{name.upper()}": value for name, value in credentials.items()}


@contextlib.contextmanager
def running_s3(directory: Path) -> Iterator[S3Server]:
    ports = free_ports(len(PORTS))
    command = [
        seaweedfs_programs() / "weed",
        "server",
        "-s3",
        f"-dir={directory}",
        f"-s3.config={_write_identities(directory)}",
        "-ip=127.0.0.1",
        "-s3.port.iceberg=0",
        "-master.volumeSizeLimitMB=100",
        "-volume.max=20",
        "-volume.minFreeSpace=0",
        *(f"{flag}={port}" for flag, port in zip(PORTS, ports, strict=True)),
    ]
    with (
        (directory / "log").open("wb") as log,
        subprocess.Popen(command, stdout=log, stderr=log, cwd=directory) as process,
    ):
        try:
            server = S3Server(process, f"http://127.0.0.1:{ports[0]}")
            wait_until(server.accepts_writes, 180, "the S3 server accepts writes", 0.3)
            yield server
        finally:
            process.kill()


def _write_identities(directory: Path) -> Path:
    identities = [
        {
            "name": (name := found["access_key_id"]),
            "credentials": [{"accessKey": name, "secretKey": found["secret_access_key"]}],
            "actions": ACTIONS[name],
        }
        for found in (WRITER, READER)
    ]
    path = directory / "identities.json"
    path.write_text(json.dumps({"identities": identities}))
    return path

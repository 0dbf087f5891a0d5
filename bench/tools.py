"""`python -m bench.tools`: the CPU time of kvctl's commands, and of a copy in the console.

Each row is the ratio of two CPU times, which include the start of the program but not the member's
work. Every key has two versions of a JSON document, which differ in one field."""

from __future__ import annotations

import argparse
import json
import os
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path

from bench.clients import CALL_SECONDS_MAX, connect
from bench.clusters import WrongResult, running_cluster
from bench.ratios import table
from kvserver.admin.batches import Change, batched
from kvserver.client import Client
from tests.console.support.admin_session import AdminSession, csrf_token
from tests.console.support.pages import select
from tests.console.support.serving import ServeProcess, console_for
from tests.support.members.servers import KEYDECK, PROGRAMS, cpu_seconds

LOADS = {"small": (10_000, 200), "many": (100_000, 200), "large": (1_000, 48_000)}
"""The number of keys, and the approximate size of a value in bytes."""
RATIOS = (
    ("diff", "export", 5),
    ("history", "export", 5),
    ("YAML export", "export", 6),
    ("YAML import", "import", 2),
    ("copy in the console", "import", 2),
)
"""Two operations, and the target for the ratio of their CPU times."""
START_TARGET = 1.3
START_REPEATS = 9
KVCTL = str(PROGRAMS / "kvctl")
SOURCE = "/source/"
TARGET = "/target/"

Pair = tuple[float, float]
"""The CPU seconds of an operation, and of the operation that it is compared with."""


def command_seconds(command: Sequence[str]) -> float:
    """Run a command, and return its CPU time."""
    with subprocess.Popen(command, stdout=subprocess.DEVNULL) as process:
        _, status, usage = os.wait4(process.pid, 0)
    if status:
        raise WrongResult(f"{' '.join(command)} failed.")
    return usage.ru_utime + usage.ru_stime


def document(number: int, version: int, size_bytes: int) -> bytes:
    backends = [
        {"host": f"app-{number}-{index}.internal", "port": 8000 + index, "weight": 1}
        for index in range(size_bytes // 65)
    ]
    return json.dumps({"replicas": version, "backends": backends}).encode()


def write_version(client: Client, count: int, size_bytes: int, version: int) -> None:
    changes = (
        Change(f"{SOURCE}{number:08}".encode(), 0, document(number, version, size_bytes))
        for number in range(count)
    )
    for batch in batched(changes):
        client.txn(then=[change.operation for change in batch])


def copy_seconds(console: ServeProcess, admin: AdminSession) -> float:
    """Preview and apply a copy of `SOURCE` to `TARGET`, and return the console's CPU time."""

    def is_running(url: str) -> bool:
        headers = {"HX-Request": "true"}
        poll = admin.get(console.base + url, headers=headers, timeout=CALL_SECONDS_MAX)
        return poll.status_code == 200 and "HX-Refresh" not in poll.headers

    def submit(url: str, fields: dict[str, object], finished: str) -> str:
        """Post a form, wait for its job, and return the page, which must match `finished`."""
        fields["csrfmiddlewaretoken"] = csrf_token(admin)
        response = admin.post(console.base + url, fields, timeout=CALL_SECONDS_MAX)
        response.raise_for_status()
        for live in select(response.text, "#live[hx-get]"):
            while is_running(str(live["hx-get"])):
                time.sleep(1)  # as the job's page does
            response = admin.get(response.url, timeout=CALL_SECONDS_MAX)
        if not select(response.text, finished):
            raise WrongResult(f"The copy failed at {response.url}.")
        return response.text

    stat = Path(f"/proc/{console.console_pid()}/stat")
    before = cpu_seconds(stat)
    form = {"source": "cluster:local", "prefix": SOURCE, "target": TARGET}
    preview = submit("/c/local/keys/copy", dict(form), "#apply")
    fields: dict[str, object] = {
        name: [field["value"] for field in select(preview, f".differences [name={name}]")]
        for name in ("listed", "counted", "others", "ticked")
    }
    submit(str(select(preview, "#apply")[0]["formaction"]), fields, "[data-state=done]")
    return cpu_seconds(stat) - before


def measure(count: int, size_bytes: int, rounds: int) -> list[dict[str, float]]:
    """Return the CPU seconds of each operation in each round."""
    with (
        tempfile.TemporaryDirectory(prefix="keydeck-tools-") as name,
        running_cluster(KEYDECK, Path(name) / KEYDECK, 1, has_tls=False) as cluster,
        connect(cluster.members[0]) as client,
        console_for(cluster.members, Path(name)) as console,
        AdminSession(console) as admin,
    ):
        write_version(client, count, size_bytes, 1)
        revision = client.revision()
        write_version(client, count, size_bytes, 2)

        def kvctl(*arguments: str) -> float:
            return command_seconds([KVCTL, *cluster.client_flags(), *arguments])

        def checked(seconds: float) -> float:
            """Check that all keys were copied, and delete the copies."""
            if client.delete(TARGET, prefix=True).deleted != count:
                raise WrongResult("Some keys were not copied.")
            return seconds

        into_target = (f"--strip-prefix={SOURCE}", f"--prefix={TARGET}", "--yes")
        return [
            {
                "export": kvctl("export", SOURCE, f"--output={name}/keys.ndjson"),
                "YAML export": kvctl("export", SOURCE, f"--output={name}/keys.yaml"),
                "diff": kvctl("diff", SOURCE, f"--from-rev={revision}"),
                "history": kvctl("history", SOURCE, "--prefix"),
                "import": checked(kvctl("import", f"{name}/keys.ndjson", *into_target)),
                "YAML import": checked(kvctl("import", f"{name}/keys.yaml", *into_target)),
                "copy in the console": checked(copy_seconds(console, admin)),
            }
            for _ in range(rounds)
        ]


def start_pairs(*arguments: str) -> list[Pair]:
    libraries = [sys.executable, "-c", "import grpc, google.protobuf.message"]
    return [
        (command_seconds([KVCTL, *arguments]), command_seconds(libraries))
        for _ in range(START_REPEATS)
    ]


def row(name: str, pairs: list[Pair], target: float) -> list[str]:
    """Describe the pair with the median ratio."""
    seconds, base = sorted(pairs, key=lambda pair: pair[0] / pair[1])[len(pairs) // 2]
    return [name, f"{seconds:.2f} s / {base:.2f} s", f"{seconds / base:.2f}", str(target)]


def print_table(title: str, rows: list[list[str]]) -> None:
    print(table([title, "CPU time", "ratio", "target"], rows), end="\n\n", flush=True)


def print_start() -> None:
    with (
        tempfile.TemporaryDirectory(prefix="keydeck-tools-") as name,
        running_cluster(KEYDECK, Path(name) / KEYDECK, 1, has_tls=False) as cluster,
    ):
        rows = [
            row(
                f"kvctl {command}",
                start_pairs(*cluster.client_flags(), *command.split()),
                START_TARGET,
            )
            for command in ("version", "get a")
        ]
    print_table("start / importing grpc and protobuf", rows)


def main(argv: list[str]) -> None:
    parser = argparse.ArgumentParser(prog="python -m bench.tools", description=__doc__)
    parser.add_argument("--only", action="append", choices=("start", *LOADS))
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--scale", type=float, default=1.0, help="multiplies the number of keys")
    options = parser.parse_args(argv)
    for load in options.only or ("start", *LOADS):
        if load == "start":
            print_start()
            continue
        count, size_bytes = LOADS[load]
        count = max(1, round(count * options.scale))
        rounds = measure(count, size_bytes, options.rounds)
        rows = [
            row(f"{name} / {base}", [(one[name], one[base]) for one in rounds], target)
            for name, base, target in RATIOS
        ]
        print_table(f"{count:,} keys of {size_bytes:,} bytes", rows)


if __name__ == "__main__":
    main(sys.argv[1:])

"""The CPU time of kvctl and kvutl, next to that of etcdctl and etcdutl with the same arguments.

Both clients call the same member. The time that kvctl or kvutl needs to start is subtracted, and
shown in the first rows."""

from __future__ import annotations

import json
import os
import random
import shutil
import subprocess
import tempfile
import time
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from pathlib import Path

from bench.clients import connect
from bench.clusters import RUN_SECONDS_MAX, Cluster, WrongResult, running_cluster
from bench.ratios import Rounds, in_turn, table
from kvserver.admin.batches import Change, batched
from kvserver.client import Client, Put
from kvserver.proto.kv_pb2 import KeyValue
from tests.support.members.servers import ETCD, KEYDECK, PROGRAMS, wait_until
from tests.support.programs.etcd_binaries import etcd_release
from tests.support.storage.snapshots import etcdutl

PREFIX = "/data/"
COPIES = "/copies/"
FORMATS = ("-w simple", "--hex", "-w json", "-w fields", "-w protobuf")
TABLE_FORMATS = ("-w simple", "-w json", "-w fields", "-w table")
ITERATE = "the Python client's iterate, next to one Range"
QUIET_SECONDS = 1.0
"""A watch has printed all events when its output hasn't grown for this long."""


def json_value(source: random.Random) -> bytes:
    hosts = [{"host": f"app-{source.random()}", "tags": ["<a>", "ü"]} for _ in range(16_000)]
    return json.dumps(hosts, indent=None, ensure_ascii=False).encode()


DATA: dict[str, tuple[int, Callable[[random.Random], bytes]]] = {
    "100,000 small keys": (100_000, lambda source: source.randbytes(25).hex().encode()),
    "20 MB, binary": (20, lambda source: source.randbytes(1_000_000)),
    "20 MB, JSON": (20, json_value),
}
"""The number of keys, and the function that returns a value."""


@dataclass(frozen=True)
class Command:
    """A command line without the program and the endpoints."""

    line: str
    formats: tuple[str, ...] = FORMATS
    is_offline: bool = False
    """Whether it is a command of kvutl."""
    stdin: bytes = b""
    prepare: Callable[[], object] = lambda: None
    is_finished: Callable[[Path], bool] | None = None
    """Tells from the output file when to stop a command that doesn't exit."""

    @property
    def name(self) -> str:
        words = [word for word in self.line.split() if word.replace("-", "").isalpha()]
        return " ".join(["kvutl" if self.is_offline else "kvctl", *words])


def commands(cluster: Cluster, client: Client, values: list[bytes]) -> Iterator[Command]:
    """Store `values`, and yield the commands that work on them."""
    lease = client.grant_lease(86400).ID

    def store(prefix: str) -> None:
        changes = [Change(f"{prefix}{n:08}".encode(), 0, value) for n, value in enumerate(values)]
        for batch in batched(changes):
            client.txn(then=[Put(change.key, change.value or b"", lease) for change in batch])

    mirrored = min(len(values), 1000)  # etcdctl copies one key at a time

    def is_copied(_: Path) -> bool:
        time.sleep(QUIET_SECONDS)
        return client.range(COPIES, prefix=True, count_only=True).count == mirrored

    store(PREFIX)
    snapshot = cluster.directory / "snapshot.db"
    yield Command(f"snapshot save {snapshot}", ("",))
    for options in ("", "--keys-only", "--stream"):
        yield Command(f"get {PREFIX} --prefix {options}")
    yield Command(f"watch {PREFIX} --prefix --rev 1", is_finished=has_stopped_growing)
    yield Command(f"lease timetolive {lease:x} --keys")
    yield Command("put /one --prev-kv", stdin=values[0])
    escaped = "".join(chr(b) if chr(b).isalnum() and b < 128 else f"\\x{b:02x}" for b in values[0])
    yield Command("txn", stdin=f'\nput /one "{escaped}"\nget {PREFIX} --prefix\n\n\n'.encode())
    for line in ("endpoint status", "endpoint health", "endpoint hashkv", "member list"):
        yield Command(line, TABLE_FORMATS)
    for line in ("lease list", "lease grant 60", "alarm list", "role list", "user list"):
        yield Command(line, ("-w simple", "-w json"))
    yield Command(f"del {COPIES} --prefix --prev-kv", prepare=lambda: store(COPIES))
    yield Command(
        f"make-mirror {cluster.members[0].endpoint} --prefix {PREFIX}00000 --dest-prefix {COPIES}",
        ("",),
        prepare=lambda: client.delete(COPIES, prefix=True),
        is_finished=is_copied,
    )
    yield Command(f"snapshot status {snapshot}", TABLE_FORMATS, is_offline=True)
    hashed = cluster.directory / "hashed.db"
    yield Command(
        f"hashkv {hashed}",
        ("-w simple", "-w json", "-w table"),
        is_offline=True,
        prepare=lambda: shutil.copy(snapshot, hashed),  # etcdutl changes the file
    )
    restored = cluster.directory / "restored"
    yield Command(
        f"snapshot restore {snapshot} --data-dir {restored}",
        ("",),
        is_offline=True,
        prepare=lambda: shutil.rmtree(restored, ignore_errors=True),
    )


def has_stopped_growing(output: Path) -> bool:
    size = output.stat().st_size
    time.sleep(QUIET_SECONDS)
    return 0 < size == output.stat().st_size


def cpu_seconds(cluster: Cluster, kind: str, command: Command, output_format: str) -> float:
    """Run a command with the tool of `kind`, and return its CPU time."""
    release = etcd_release()
    if command.is_offline:
        program = [etcdutl(release) if kind == ETCD else PROGRAMS / "kvutl"]
    else:
        program = [release.etcdctl if kind == ETCD else PROGRAMS / "kvctl"]
    flags = [] if command.is_offline else [*cluster.client_flags(), "--command-timeout=10m"]
    arguments = [*map(str, program), *flags, *f"{command.line} {output_format}".split()]
    source, output, errors = (cluster.directory / name for name in ("stdin", "stdout", "stderr"))
    source.write_bytes(command.stdin)
    command.prepare()
    with (
        source.open("rb") as stdin,
        output.open("wb") as stdout,
        errors.open("wb") as stderr,
        subprocess.Popen(arguments, stdin=stdin, stdout=stdout, stderr=stderr) as process,
    ):
        if is_finished := command.is_finished:
            try:
                wait_until(lambda: is_finished(output), RUN_SECONDS_MAX, command.name)
            finally:
                process.kill()
        _, status, usage = os.wait4(process.pid, 0)
    if status and not is_finished:
        raise WrongResult(f"{' '.join(arguments)} failed:\n{errors.read_text()[-1000:]}")
    return usage.ru_utime + usage.ru_stime


def reading_seconds(read: Callable[[], Iterable[KeyValue]]) -> float:
    """Return this process's CPU time for reading the values."""
    start = time.process_time()
    if not sum(len(kv.value) for kv in read()):
        raise WrongResult("The Python client has read no values.")
    return time.process_time() - start


def measure(values: list[bytes], rounds: int) -> dict[str, Rounds]:
    """Return the CPU seconds of each command in each format, without the start of Keydeck's
    programs."""
    rows: defaultdict[str, Rounds] = defaultdict(Rounds)
    with (
        tempfile.TemporaryDirectory() as directory,
        running_cluster(KEYDECK, Path(directory, KEYDECK), 1, has_tls=False) as cluster,
        connect(cluster.members[0]) as client,
    ):
        starts = {}
        for command in (Command("get absent"), Command("version", is_offline=True)):
            for _ in range(5):
                for kind in (ETCD, KEYDECK):
                    rows[command.name].add(kind, cpu_seconds(cluster, kind, command, ""))
            starts[command.is_offline] = rows[command.name].median(KEYDECK)
        for command in commands(cluster, client, values):
            for output_format in command.formats:
                for number in range(rounds):
                    for kind in in_turn(number):
                        seconds = cpu_seconds(cluster, kind, command, output_format)
                        start = starts[command.is_offline] if kind == KEYDECK else 0
                        rows[f"{command.name} {output_format}"].add(kind, max(seconds - start, 0))
        for _ in range(5):
            rows[ITERATE].add(ETCD, reading_seconds(lambda: client.range(PREFIX, prefix=True).kvs))
            rows[ITERATE].add(KEYDECK, reading_seconds(lambda: client.iterate(PREFIX)))
    return rows


def compare(rounds: int, scale: float) -> str:
    """Measure all commands with `scale` times the number of keys, and return the table."""
    columns = []
    for count, value in DATA.values():
        source = random.Random(0)
        values = [value(source) for _ in range(max(1, round(count * scale)))]
        columns.append(measure(values, rounds))
    return table(
        ["CPU time, and its ratio to that of etcd's tool ↓", *DATA],
        (
            [name, *(f"{c[name].median(KEYDECK):.2f} s, {c[name].ratio()}" for c in columns)]
            for name in columns[0]
        ),
    )

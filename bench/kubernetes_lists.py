"""`python -m bench.kubernetes_lists`: a kube-apiserver with 300 MB of objects restarts, and then
serves concurrent lists without its watch cache. The Keydeck member sees 512 MiB of memory.

Exit status 1: that member exceeded its memory, or closed a connection.
"""

from __future__ import annotations

import argparse
import os
import re
import ssl
import sys
import tempfile
import time
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from http.client import HTTPSConnection
from pathlib import Path
from typing import NamedTuple

from lightkube.models.meta_v1 import ObjectMeta
from lightkube.resources.core_v1 import ConfigMap, Namespace

from bench.clusters import RUN_SECONDS_MAX, Cluster, WrongResult
from kvserver.testing.process import form_cluster
from tests.support.kubernetes.apiserver import TOKEN, ControlPlane, api_server
from tests.support.members.cost import MEMORY_BYTES, Meter, closed_connections
from tests.support.members.servers import ETCD, KEYDECK, ServerProcess, running, wait_until
from tests.support.programs.tools import kubernetes_programs

NAMESPACES = 60
OBJECTS_PER_NAMESPACE = 250
OBJECT_BYTES = 20_000
LISTS = 50


class Outcome(NamedTuple):
    restart_seconds: float
    lists_seconds: float
    peak_bytes: int
    """The member's highest memory, without the pages of mapped files."""
    closed_connections: int


def fill_namespace(plane: ControlPlane, number: int) -> None:
    namespace = f"team-{number}"
    plane.client.create(Namespace(metadata=ObjectMeta(name=namespace)))
    for index in range(OBJECTS_PER_NAMESPACE):
        metadata = ObjectMeta(name=f"settings-{index}", namespace=namespace)
        data = {"value": os.urandom(OBJECT_BYTES // 2).hex()}
        plane.client.create(ConfigMap(metadata=metadata, data=data))


def lists_namespace(plane: ControlPlane, number: int, query: str = "") -> bool:
    """List a namespace's objects as protobuf, like a controller. Return whether all arrived."""
    context = ssl.create_default_context()
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    connection = HTTPSConnection("127.0.0.1", plane.port, timeout=RUN_SECONDS_MAX, context=context)
    headers = {"Authorization": f"Bearer {TOKEN}", "Accept": "application/vnd.kubernetes.protobuf"}
    try:
        path = f"/api/v1/namespaces/team-{number}/configmaps{query}"
        connection.request("GET", path, headers=headers)
        return connection.getresponse().read().count(b"settings-") == OBJECTS_PER_NAMESPACE
    finally:
        connection.close()


def peak_bytes(member: ServerProcess) -> int:
    """Sample the member's anonymous memory until it ends, and return the highest value."""
    status = Path(f"/proc/{member.pid}/status")
    peak = 0
    try:
        while found := re.search(r"RssAnon:\s*(\d+) kB", status.read_text()):
            peak = max(peak, int(found[1]) * 1024)
            time.sleep(0.01)
    except (FileNotFoundError, ProcessLookupError):
        pass
    return peak


def measure(kind: str, directory: Path) -> Outcome:
    member = Cluster(kind, directory, has_tls=False).new_member()
    form_cluster([member])
    if kind == KEYDECK:
        Meter(member)  # sets the memory that the member sees
    started = partial(api_server, kubernetes_programs(), directory, [member])
    with ThreadPoolExecutor(LISTS + 1) as pool, running(member):
        peak = pool.submit(peak_bytes, member)
        with started("--watch-cache=false") as plane, ThreadPoolExecutor(4) as writers:
            list(writers.map(partial(fill_namespace, plane), range(NAMESPACES)))
        began = time.perf_counter()
        with started() as plane:
            is_cached = partial(lists_namespace, plane, 0, "?resourceVersion=0")
            wait_until(is_cached, RUN_SECONDS_MAX, "the watch cache is filled")
            restart_seconds = time.perf_counter() - began
        with started("--watch-cache=false") as plane:
            began = time.perf_counter()
            if not all(pool.map(partial(lists_namespace, plane), range(LISTS))):
                raise WrongResult(f"A list failed with {kind}.")
            lists_seconds = time.perf_counter() - began
        closed = closed_connections(member) if kind == KEYDECK else 0
    return Outcome(restart_seconds, lists_seconds, peak.result(), closed)


def main() -> int:
    argparse.ArgumentParser(
        prog="python -m bench.kubernetes_lists", description=__doc__
    ).parse_args()
    with tempfile.TemporaryDirectory(prefix="keydeck-kubernetes-") as data:
        theirs = measure(ETCD, Path(data, ETCD))
        ours = measure(KEYDECK, Path(data, KEYDECK))
    print("| | etcd | Keydeck | ratio |\n|---|---:|---:|---:|")
    for label, etcd, keydeck in (
        ("restart of the API server, s", theirs.restart_seconds, ours.restart_seconds),
        (f"{LISTS} concurrent lists of 5 MB, s", theirs.lists_seconds, ours.lists_seconds),
        ("the member's highest memory, MiB", theirs.peak_bytes / 2**20, ours.peak_bytes / 2**20),
    ):
        print(f"| {label} | {etcd:.1f} | {keydeck:.1f} | {keydeck / etcd:.2f} |")
    print(f"\nKeydeck closed {ours.closed_connections} connections.")
    return int(ours.peak_bytes > MEMORY_BYTES or ours.closed_connections > 0)


if __name__ == "__main__":
    sys.exit(main())

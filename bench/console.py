"""`python -m bench.console`: the console's processor time for many keys, and for large values.

It starts a member and the console, writes the keys, and sends the requests that a browser sends.
The exit status is 1 if an action takes longer than its limit, or if a list of changes is too short
or lacks a description.
"""

from __future__ import annotations

import argparse
import gzip
import re
import sys
import tempfile
import time
from collections.abc import Iterator
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from urllib.parse import urlencode
from urllib.request import HTTPCookieProcessor, ProxyHandler, Request, build_opener

from bench import console_documents as documents
from bench.clients import connect, fill
from bench.clusters import running_cluster
from tests.console.support.serving import ServeProcess, console_for
from tests.support.members.servers import ETCD, KEYDECK, cpu_seconds

LIMIT_MS = 100
VALUE = b'{"host": "db-1.internal", "port": 5432, "pool": {"min": 2, "max": 20}, "tls": true}'
IN_PANE = {"HX-Request": "true", "X-Without-Tree": "1"}

Call = tuple[str, dict[str, str]]
"""The path and headers of a request."""


@dataclass(frozen=True, slots=True)
class Cost:
    """The mean processor time of the console for one action, and the time until it is done."""

    cpu_ms: float
    elapsed_ms: float


def key(number: int) -> bytes:
    """Half of the keys are in one flat folder, the others in 100 folders."""
    if number % 2:
        return b"/sessions/%08d" % number
    return b"/services/%02d/%08d" % (number // 2 % 100, number)


def actions() -> Iterator[tuple[str, list[Call]]]:
    """The actions of a user, each with all of its requests."""

    def level(prefix: str) -> Call:
        return f"keys/tree?prefix={prefix}&level=1", IN_PANE

    name = key(241).decode()  # not among the first rows of its folder
    its_row = f"keys/tree?prefix=/sessions/&level=2&key={name}", IN_PANE
    yield "open Keys", [("keys", {})]
    for label, folder in (("keys", "/sessions/"), ("folders", "/services/")):
        page = f"keys?prefix={folder}"
        yield f"click a folder of {label}", [(page, IN_PANE), level(folder)]
        yield f"follow a link to a folder of {label}", [(page, {}), level("")]
    yield "click a key", [(f"key?key={name}", IN_PANE), its_row]
    yield (
        "follow a link to a key",
        [(f"key?key={name}", {}), level("/sessions/"), level(""), its_row],
    )
    yield "check an open page for changes", [(f"keys/revisions?key={name}", IN_PANE)]


class Session:
    """A signed-in client of the console."""

    def __init__(self, console: ServeProcess) -> None:
        self._console = console
        self._opener = build_opener(ProxyHandler({}), HTTPCookieProcessor())
        login = f"{console.base}/login"
        form = self._opener.open(login).read().decode()
        [token, *_] = re.findall(r'name="csrfmiddlewaretoken" value="(\w+)"', form)
        fields = {"csrfmiddlewaretoken": token, "username": "admin", "password": console.password}
        self._opener.open(login, urlencode(fields).encode()).read()

    def send(self, calls: list[Call]) -> None:
        for path, headers in calls:
            url = f"{self._console.base}/c/local/{path}"
            request = Request(url, headers=headers | {"Accept-Encoding": "gzip"})
            with self._opener.open(request) as response:
                body = response.read()
            if response.headers["Content-Encoding"]:
                body = gzip.decompress(body)
            if not re.search(rb'/sessions/|/services/|"store"', body) or response.url != url:
                raise RuntimeError(f"{path} shows no keys")

    def measure(self, calls: list[Call], repeats: int) -> Cost:
        self.send(calls)  # compiles the templates
        stat = Path(f"/proc/{self._console.console_pid()}/stat")
        cpu, began = cpu_seconds(stat), time.perf_counter()
        for _ in range(repeats):
            self.send(calls)
        elapsed = time.perf_counter() - began
        return Cost((cpu_seconds(stat) - cpu) * 1000 / repeats, elapsed * 1000 / repeats)


def run(kind: str, directory: Path, keys: int, repeats: int) -> dict[str, Cost]:
    with running_cluster(kind, directory / kind, 1, has_tls=False) as cluster:
        with connect(cluster.members[0]) as client:
            fill(client, [key(number) for number in range(keys)], VALUE)
        with console_for(cluster.members, directory) as console:
            session = Session(console)
            return {name: session.measure(calls, repeats) for name, calls in actions()}


def report_keys(kind: str, directory: Path, keys: int, repeats: int) -> bool:
    """Print the costs with many keys, and return whether all are within the limit."""
    costs = run(kind, directory, keys, repeats)
    print(f"| {kind}, {keys:,} keys | processor time | elapsed |\n|---|---:|---:|")
    for action, cost in costs.items():
        print(f"| {action} | {cost.cpu_ms:.0f} ms | {cost.elapsed_ms:.0f} ms |")
    return all(cost.cpu_ms < LIMIT_MS for cost in costs.values())


def report_documents(kind: str, directory: Path, forms: list[str], sizes: list[str]) -> bool:
    """Print the costs with large values, and return whether all are within the limit."""
    is_acceptable = True
    with (
        running_cluster(kind, directory / kind, 1, has_tls=False) as cluster,
        connect(cluster.members[0]) as client,
        console_for(cluster.members, directory) as console,
    ):
        list(documents.measure(client, console, "json", documents.Size(200, 2)))  # loads templates
        for size, form in product(sizes, forms):
            print(f"\n| {kind}, {form}, {size} | processor time | rows | without a description |")
            print("|---|---:|---:|---:|")
            for one in documents.measure(client, console, form, documents.SIZES[size]):
                print(f"| {one.action} | {one.seconds:.2f} s | {one.rows} | {one.undescribed} |")
                is_acceptable &= one.is_acceptable(documents.SIZES[size])
    return is_acceptable


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.console", description=__doc__)
    parser.add_argument("--only", choices=("keys", "documents"))
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--repeats", type=int, default=20)
    parser.add_argument("--forms", nargs="+", choices=documents.FORMS, default=documents.FORMS)
    parser.add_argument("--sizes", nargs="+", choices=documents.SIZES, default=[*documents.SIZES])
    parser.add_argument("--etcd", action="store_true", help="use an etcd member")
    options = parser.parse_args(argv)
    kind = ETCD if options.etcd else KEYDECK
    results = []
    if options.only != "documents":
        with tempfile.TemporaryDirectory(prefix="keydeck-console-") as name:
            results.append(report_keys(kind, Path(name), options.keys, options.repeats))
    if options.only != "keys":
        with tempfile.TemporaryDirectory(prefix="keydeck-console-") as name:
            results.append(report_documents(kind, Path(name), options.forms, options.sizes))
    return int(not all(results))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

"""`python -m bench.console`: the console's processor time for opening folders and keys.

It starts a member and the console, writes the keys, and sends the requests that a browser sends.
The exit status is 1 if an action takes longer than the limit.
"""

from __future__ import annotations

import argparse
import gzip
import re
import sys
import tempfile
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from urllib.parse import urlencode
from urllib.request import HTTPCookieProcessor, ProxyHandler, Request, build_opener

from bench.targets import CALL_SECONDS_MAX, Target, etcd_target, keydeck_target
from kvserver.proto import rpc_pb2 as rpc
from tests.console.support.serving import ServeProcess, console_for
from tests.support.etcd_binaries import etcd_release
from tests.support.servers import cpu_seconds

LIMIT_MS = 100
TXN_KEYS = 100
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


def load(target: Target, keys: int) -> None:
    """Write the keys. Neighbours get different revisions, so each row has its own author."""
    txns = -(-keys // TXN_KEYS)

    def write(first: int) -> None:
        numbers = range(first, keys, txns)
        puts = [rpc.RequestOp(request_put=rpc.PutRequest(key=key(n), value=VALUE)) for n in numbers]
        target.kv.Txn(rpc.TxnRequest(success=puts), timeout=CALL_SECONDS_MAX)

    with ThreadPoolExecutor(4) as pool:
        list(pool.map(write, range(txns)))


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


def run(target: Target, directory: Path, keys: int, repeats: int) -> dict[str, Cost]:
    target.start()
    try:
        load(target, keys)
        with console_for([target.server], directory) as console:
            session = Session(console)
            return {name: session.measure(calls, repeats) for name, calls in actions()}
    finally:
        target.stop()


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.console", description=__doc__)
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--repeats", type=int, default=20)
    parser.add_argument("--etcd", action="store_true", help="use an etcd member")
    options = parser.parse_args(argv)
    with tempfile.TemporaryDirectory(prefix="keydeck-console-") as name:
        data = Path(name) / "member" / "data"
        target = etcd_target(etcd_release(), data) if options.etcd else keydeck_target(data)
        costs = run(target, Path(name), options.keys, options.repeats)
    print(f"| {target.label}, {options.keys:,} keys | processor time | elapsed |\n|---|---:|---:|")
    for action, cost in costs.items():
        print(f"| {action} | {cost.cpu_ms:.0f} ms | {cost.elapsed_ms:.0f} ms |")
    return int(any(cost.cpu_ms >= LIMIT_MS for cost in costs.values()))


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

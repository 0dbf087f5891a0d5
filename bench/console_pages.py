"""`python -m bench.console_pages`: how long another client's puts wait while a page is open.

It gives a member a large folder and a long history, and opens every page and tab that links lead to
in Chromium. The pages that read the history are opened again after large transactions, and after
large values. The exit status is 1 if a page adds more than the limit to the slowest put.

It also measures the console's processor time for History's first page, which has its own limit.
"""

from __future__ import annotations

import argparse
import re
import sys
import tempfile
from collections import deque
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from urllib.parse import parse_qs, urlsplit

from playwright.sync_api import Page

from bench.clients import KEY, connect, fill, repeating
from bench.clusters import running_cluster
from kvserver.client import Client, Put
from tests.console.support import shapes
from tests.console.support.admin_session import AdminSession
from tests.console.support.browser import running_chromium, visit
from tests.console.support.serving import ServeProcess, console_for
from tests.support.members.servers import ETCD, KEYDECK, cpu_seconds
from tests.support.recorded_writes import recorded_writes, replay, write_node_heartbeats

LIMIT_MS = 100
PROCESSOR_SECONDS_MAX = 0.5
WRITERS = 32
CLUSTER = "/c/local"
FIRST_PAGES = (
    "",
    "/maintenance",
    "/maintenance?defragment=on&revision=50",
    "/keys",
    "/keys?prefix=/devices/",
    "/keys?prefix=/missing/",
    "/keys/search?q=pg-main",
    "/key?key=/service/pg-main/config",
    "/key/history?key=/service/pg-main/config",
    "/key/history?key=/service/pg-main/members/pg1",
    "/key/history?key=/missing",
    "/history",
    "/history?show=deleted",
    "/history?prefix=/devices/",
    "/history?until=50",
    "/revision/2",
    "/watch",
    "/watch?prefix=/devices/",
)
"""Where following the links begins. These addresses name large or old data."""
HISTORY_PAGES = (
    "/history?prefix=/service/",
    "/history",
    "/history?show=deleted",
    "/key/history?key=/missing",
    "/watch",
)
ACTIONS = re.compile(r"/(export|raw|download|restore-previous|keys/delete)\b")
"""Links that start a download or a job."""


def write_data(client: Client, keys: int, revisions: int) -> None:
    def heartbeat(number: int) -> None:
        if number % 2:
            client.put(f"/service/pg-main/members/pg{number % 3}", shapes.patroni_member(number))
        else:
            client.put(f"/registry/leases/kube-node-lease/node-{number % 20}", leases[number % 60])

    def write(first: int) -> None:
        for number in range(first, revisions, WRITERS):
            heartbeat(number)

    leases = [shapes.node_lease(second) for second in range(60)]
    client.put("/service/pg-main/config", shapes.patroni_config(100))
    client.put("/service/pg-main/leader", "pg1", lease=client.grant_lease(24 * 3600).ID)
    client.put("/registry/deployments/default/web", shapes.deployment(3))
    fill(client, [b"/devices/dev-%d" % number for number in range(keys)], b'{"online":true}')
    with ThreadPoolExecutor(WRITERS) as pool:
        list(pool.map(write, range(WRITERS)))


def rewrite(client: Client, *, keys: int, value_bytes: int, times: int) -> None:
    """Write the same keys in each of `times` transactions, so that their number stays the same."""
    puts = [Put(f"/state/node-{number}", b"x" * value_bytes) for number in range(keys)]
    for _ in range(times):
        client.txn(then=puts)


def _tab_of(url: str) -> str:
    """Identify a page or tab, whichever key, member or revision it shows."""
    parts = urlsplit(url)
    query = parse_qs(parts.query)
    path = re.sub(r"/[0-9a-f]*\d[0-9a-f]*\b", "/ID", parts.path)
    return f"{path} {query.get('show')} {query.get('sort')}"


def _slowest_put_ms(client: Client, page: Page, url: str, seconds: float) -> float:
    with repeating(partial(client.put, KEY, b"x")) as latencies:
        response = page.goto(url)
        page.wait_for_timeout(seconds * 1000)
    if response and (response.status >= 500 or "/login" in page.url):
        raise RuntimeError(f"{url} can't be opened")
    return max(latencies) * 1000


def measure(
    client: Client, console: ServeProcess, options: argparse.Namespace
) -> Iterator[tuple[str, float, float]]:
    """Yield each page with the milliseconds of the slowest put while it is closed and open."""
    base = console.base + CLUSTER
    seconds = options.seconds
    waiting = deque(base + path for path in FIRST_PAGES if not options.history_only)
    seen = set(map(_tab_of, waiting))
    with running_chromium() as browser, visit(browser, console.base) as tab:
        page = tab.page
        tab.open("/login")
        page.get_by_label("Name").fill("admin")
        page.get_by_label("Password").fill(console.password or "")
        with page.expect_navigation():
            page.keyboard.press("Enter")
        while waiting:
            url = waiting.popleft()
            closed_ms = _slowest_put_ms(client, page, "about:blank", seconds)
            open_ms = _slowest_put_ms(client, page, url, seconds)
            yield url.removeprefix(console.base), closed_ms, open_ms
            for link in page.evaluate("[...document.links].map(link => link.href)"):
                is_page = link.startswith(console.base) and "/guides" not in link
                if is_page and not ACTIONS.search(link) and _tab_of(link) not in seen:
                    seen.add(_tab_of(link))
                    waiting.append(link)
        for label, keys, value_bytes, times in (
            ("large transactions", 100, 500, options.transactions),
            ("large values", 1, 1_000_000, options.values),
        ):
            page.goto("about:blank")
            rewrite(client, keys=keys, value_bytes=value_bytes, times=times)
            for path in HISTORY_PAGES:
                # Open first: the puts of a measurement make the large revisions less recent.
                open_ms = _slowest_put_ms(client, page, base + path, seconds)
                closed_ms = _slowest_put_ms(client, page, "about:blank", seconds)
                yield f"{CLUSTER}{path} after {label}", closed_ms, open_ms


def write_patroni(client: Client, hours: float) -> None:
    writes = recorded_writes(idle_seconds=int(hours * 3600))
    for write in writes:
        if write.key.startswith(b"/service/") and not write.is_delete:
            client.put(write.key, write.value)


def write_nodes(client: Client, nodes: int) -> None:
    replay(client)
    write_node_heartbeats(client, nodes, seconds=300)


def _processor_seconds(console: ServeProcess, admin: AdminSession, path: str) -> float:
    """The console's processor time for the slowest of three requests."""
    stat = Path(f"/proc/{console.console_pid()}/stat")
    costs = []
    for _ in range(3):
        before = cpu_seconds(stat)
        admin.page(path)
        costs.append(cpu_seconds(stat) - before)
    return max(costs)


def measure_history(kind: str, options: argparse.Namespace) -> float:
    """Print the processor time of History after heartbeats, and return the first page's highest."""
    worst_seconds = 0.0
    print(f"\n| processor time of History, {kind} | first page | counts |\n|---|---:|---:|")
    with (
        tempfile.TemporaryDirectory(prefix="keydeck-console-") as name,
        running_cluster(kind, Path(name) / kind, 1, has_tls=False) as cluster,
        connect(cluster.members[0]) as client,
        console_for(cluster.members, Path(name)) as console,
        AdminSession(console) as admin,
    ):
        admin.page("/history")  # loads the templates
        for label, write in (
            (f"{options.hours:g} hours of Patroni", partial(write_patroni, client, options.hours)),
            (f"then {options.nodes} nodes", partial(write_nodes, client, options.nodes)),
        ):
            write()
            page_seconds = _processor_seconds(console, admin, "/history")
            counts_seconds = _processor_seconds(console, admin, "/history?show=counts")
            print(f"| {label} | {page_seconds:.2f} s | {counts_seconds:.2f} s |", flush=True)
            worst_seconds = max(worst_seconds, page_seconds)
    return worst_seconds


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.console_pages", description=__doc__)
    parser.add_argument("--keys", type=int, default=100_000)
    parser.add_argument("--revisions", type=int, default=500_000)
    parser.add_argument("--transactions", type=int, default=3000, help="of 100 keys each")
    parser.add_argument("--values", type=int, default=200, help="of 1 MB each")
    parser.add_argument("--history-only", action="store_true", help="skip the other pages")
    parser.add_argument("--seconds", type=float, default=6, help="how long a page stays open")
    parser.add_argument("--only", choices=(ETCD, KEYDECK))
    parser.add_argument("--hours", type=float, default=12, help="of Patroni's heartbeats")
    parser.add_argument("--nodes", type=int, default=100, help="with five minutes of heartbeats")
    parser.add_argument("--processor-only", action="store_true", help="skip the delays of puts")
    options = parser.parse_args(argv)
    kinds = [options.only] if options.only else [ETCD, KEYDECK]
    seconds = max(measure_history(kind, options) for kind in kinds)
    print(f"\nThe first page took {seconds:.2f} s; the limit is {PROCESSOR_SECONDS_MAX} s.")
    is_slow = seconds > PROCESSOR_SECONDS_MAX
    if options.processor_only:
        return int(is_slow)
    worst_ms = 0.0
    for kind in kinds:
        with (
            tempfile.TemporaryDirectory(prefix="keydeck-console-") as name,
            running_cluster(kind, Path(name) / kind, 1, has_tls=False) as cluster,
            connect(cluster.members[0]) as client,
        ):
            write_data(client, options.keys, options.revisions)
            print(f"\n| slowest put, {kind} | page closed | page open |\n|---|---:|---:|")
            with console_for(cluster.members, Path(name)) as console:
                for path, closed_ms, open_ms in measure(client, console, options):
                    print(f"| {path} | {closed_ms:.0f} ms | {open_ms:.0f} ms |", flush=True)
                    worst_ms = max(worst_ms, open_ms - closed_ms)
    print(f"\nA page added at most {worst_ms:.0f} ms; the limit is {LIMIT_MS} ms.")
    return int(is_slow or worst_ms > LIMIT_MS)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

"""`python -m bench.console_access`: the processor time of the pages under Access, for a company.

The cluster has 2,000 users with two roles each, and 500 roles. One more role has 1,000 permissions
and 200 of the users. Each page is opened after a change, so that it has to read all users and roles
again. The exit status is 1 if one request costs the console more than the limit.
"""

from __future__ import annotations

import argparse
import html
import re
import sys
import tempfile
import time
from pathlib import Path

from bench.clients import connect
from bench.clusters import running_cluster
from kvserver.client import Client
from tests.console.support.admin_session import AdminSession
from tests.console.support.serving import SECONDS_MAX, ServeProcess, console_for
from tests.support.members.servers import ETCD, KEYDECK, cpu_seconds

PROCESSOR_SECONDS_MAX = 3.0
PAGES = (
    "/users",
    "/user?name=user-0",
    "/user/role?do=grant&user=user-0&role=auditor",
    "/roles",
    "/role?name=auditor",
    "/role/grant?name=auditor&kind=read&shape=prefix&key=/tenants/",
    "/role/revoke?name=auditor&key=/tenants/0/audit/&range_end=/tenants/0/audit0",
    "/role/delete?name=auditor",
    "/roles/team?name=auditor&kind=readwrite&key=/audit/&users=bea",
    "/permissions",
    "/permissions?shape=prefix&key=/tenants/",
    "/permissions?shape=all",
    "/permissions?shape=prefix&key=/tenants/&user=user-0&verb=read",
    "/permissions?shape=all&user=user-0&verb=put&prev=on",
    "/key/access?key=/tenants/0/audit/log",
    "/auth/enable",
)
CONTINUATION = re.compile(r'data-state="reading" hx-get="(.*?)"')


def create_company(client: Client, options: argparse.Namespace) -> None:
    client.add_role("auditor")
    for number in range(options.permissions):
        client.grant_permission("auditor", "read", f"/tenants/{number}/audit/", prefix=True)
    for number in range(options.roles):
        client.add_role(f"team-{number}")
        client.grant_permission(f"team-{number}", "readwrite", f"/teams/{number}/", prefix=True)
    for number in range(options.users):
        user = f"user-{number}"
        client.add_user(user, None)
        client.grant_role(user, f"team-{number % options.roles}")
        client.grant_role(user, f"team-{number // 7 % options.roles}")
    # This comes last, because etcd indexes every user's permissions again after each change.
    for number in range(min(options.holders, options.users)):
        client.grant_role(f"user-{number}", "auditor")


def open_page(console: ServeProcess, admin: AdminSession, path: str) -> list[float]:
    """Open a page and follow its progress. Return the console's processor seconds per request."""
    stat = Path(f"/proc/{console.console_pid()}/stat")
    costs: list[float] = []
    path = f"/c/local{path}"
    while path:
        headers = {"HX-Request": "true"} if costs else {}
        before = cpu_seconds(stat)
        response = admin.get(console.base + path, headers=headers, timeout=SECONDS_MAX)
        costs.append(cpu_seconds(stat) - before)
        response.raise_for_status()
        found = CONTINUATION.search(response.text)
        path = html.unescape(found[1]) if found else ""
    return costs


def measure(kind: str, options: argparse.Namespace) -> float:
    """Print a row for each page, and return the processor seconds of the most expensive request."""
    worst_seconds = 0.0
    print(f"\n| Access, {kind} | requests | most processor time | whole answer after |")
    print("|---|---:|---:|---:|")
    with (
        tempfile.TemporaryDirectory(prefix="keydeck-console-") as name,
        running_cluster(kind, Path(name) / kind, 1, has_tls=False) as cluster,
        connect(cluster.members[0]) as client,
        console_for(cluster.members, Path(name)) as console,
        AdminSession(console) as admin,
    ):
        create_company(client, options)
        for path in PAGES:
            client.add_role("change")
            client.delete_role("change")
            began = time.monotonic()
            costs = open_page(console, admin, path)
            seconds = time.monotonic() - began
            print(f"| {path} | {len(costs)} | {max(costs):.2f} s | {seconds:.1f} s |", flush=True)
            worst_seconds = max(worst_seconds, *costs)
    return worst_seconds


def main(argv: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.console_access", description=__doc__)
    parser.add_argument("--users", type=int, default=2000)
    parser.add_argument("--roles", type=int, default=500)
    parser.add_argument("--permissions", type=int, default=1000, help="of the large role")
    parser.add_argument("--holders", type=int, default=200, help="of the large role")
    parser.add_argument("--only", choices=(ETCD, KEYDECK))
    options = parser.parse_args(argv)
    kinds = [options.only] if options.only else [ETCD, KEYDECK]
    seconds = max(measure(kind, options) for kind in kinds)
    print(f"\nA request took at most {seconds:.2f} s; the limit is {PROCESSOR_SECONDS_MAX} s.")
    return int(seconds > PROCESSOR_SECONDS_MAX)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))

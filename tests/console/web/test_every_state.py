"""Every page and dialog that a link leads to, while one or two things are wrong with the cluster.

No page may crash, or deny something that exists. The cluster has keys, deleted keys, leases, a
lock, users and roles, so a page that says otherwise has not looked. A page may always report that
it couldn't find out, which is why timeouts don't affect the result.
"""

from __future__ import annotations

import html
import re
import time
from collections.abc import Iterator
from contextlib import closing
from datetime import timedelta
from functools import partial
from itertools import combinations
from urllib.parse import urljoin, urlsplit

import pytest
from django.test import Client as Browser
from django.urls import Resolver404, resolve

from console.cluster_api.client_pool import clients
from console.cluster_api.personal_credentials import remember, with_stored_user
from console.encryption import encrypt
from console.models import Account, Cluster, PersonalCredentials
from console.monitoring.recorder import record
from console.monitoring.sampler import sampler
from kvserver.client import CallFailed
from kvserver.proto import rpc_pb2
from tests.console.support.accounts import browser_of, make_account
from tests.console.support.health import clear_sampler_cache
from tests.console.support.timeouts import TIMEOUTS
from tests.console.support.users import as_user
from tests.support.access.clusters import FAST_HASHES, AuthAdmin
from tests.support.members.clusters import CALM, SECONDS_MAX, cluster_of
from tests.support.members.clusters import Cluster as Servers
from tests.support.members.servers import kinds, program, wait_until

pytestmark = pytest.mark.integration

STATES = ("one-prefix", "rejected", "tunnel", "full", "member-down", "no-quorum")
NOTHING = r"has no (keys|leases|users)\b|\| No (keys yet|leases|locks|users yet|roles yet) \|"
NOT_A_MEMBER = r"member was not found"
NO_PERMISSION = r"doesn't have permission|don't have access|requires the root role"
ALL_IS_WELL = r"No problems|3 of 3 healthy"
NO_ALARMS = r"No alarms|Alarms \| None"
RAW_GRPC = r"failed to connect to all|ipv4:|Deadline Exceeded|UNAVAILABLE|[A-Z]+_(EXCEEDED|DENIED)"
FALSE_CLAIMS = {
    "one-prefix": r"\| No (deleted keys|changes found) \|",
    "rejected": r"No problems|\| Healthy\.",
    "tunnel": r"Can't reach|3 of 3 healthy",
    "full": f"{ALL_IS_WELL}|{NO_ALARMS}",
    "member-down": ALL_IS_WELL,
    "no-quorum": f"{ALL_IS_WELL}|has a quorum|\\| Healthy \\|",
}
"""What no page may say in each state. `|` separates the blocks of a page."""
SHORT_SECONDS = 0.1
"""The console's timeouts when there is no quorum, and so no response to wait for."""
MORE_TIMEOUTS = (
    "console.cluster_api.connected_clients.CALL_SECONDS",
    "kvserver.admin.health.hashes.CATCH_UP_SECONDS_MAX",
    "kvserver.admin.health.hashes.HASH_SECONDS_MAX",
)
DEPENDS_ON_STATE = re.compile(r"/c/|/clusters(/live)?$|/alerts$")
LINK = re.compile(r'<\w+\s[^>]*?\b(?:href|hx-get)="[^>]*>')
ATTRIBUTE = re.compile(r'([\w-]+)="([^"]*)"')

Visit = tuple[str, str | None]
"""An address, and for a request of htmx the ID of its target."""


class Site:
    """Three members with authentication. Their advertised client URLs lead nowhere, so the console
    reaches only those that a connection lists."""

    def __init__(self, servers: Servers) -> None:
        self.processes = [member.process for member in servers.members]
        self.bookmarks: list[Visit] = []
        """The links of the healthy cluster, which error pages don't have."""
        self._is_full = False
        servers.lead(servers[0])
        self._first_id = servers[0].status().header.member_id
        with closing(self.processes[0].client()) as client:
            for key in (b"/app/config", b"/app/config", b"/app/gone", b"/other/a"):
                client.put(key, b"%d" % time.time_ns())
            client.delete(b"/app/gone")
            lease = client.grant_lease(3600).ID
            client.put(b"/other/lock/%x" % lease, b"", lease=lease)
            admin = AuthAdmin(client)
            admin.role("app", (2, b"/app/", b"/app0"))
            admin.user("bea", "app")
            admin.enable("pw")

    def enter(self, states: set[str]) -> None:
        running = 1 if "no-quorum" in states else 2 if "member-down" in states else 3
        changes_alarm = self._is_full != ("full" in states)
        for process in self.processes[: max(running, 2 * changes_alarm)]:
            if not process.running():
                process.spawn()
        if changes_alarm:
            self._is_full = not self._is_full
            wait_until(self._set_alarm, SECONDS_MAX, "the alarm has changed")
        for process in self.processes[running:]:
            process.kill()

    def _set_alarm(self) -> bool:
        action = "ACTIVATE" if self._is_full else "DEACTIVATE"
        request = rpc_pb2.AlarmRequest(action=action, memberID=self._first_id, alarm="NOSPACE")
        try:
            with as_user(self.processes[0], "root") as client:
                client.write(lambda stubs: stubs.maintenance.Alarm, request, SECONDS_MAX)
        except CallFailed:
            return False
        return True


@pytest.fixture(scope="module", params=kinds(etcd=pytest.mark.system("console")))
def site(request, tmp_path_factory) -> Iterator[Site]:
    flags = ["--advertise-client-urls=http://127.0.0.1:1", FAST_HASHES, *CALM]
    directory = tmp_path_factory.mktemp("states")
    with cluster_of(directory, *[program(request.param)] * 3, flags=flags) as servers:
        yield Site(servers)
        clients.close()


def open_console(site: Site, states: set[str]) -> Browser:
    """Connect to the cluster, bring it into `states`, and return an admin's browser."""
    listed = site.processes[: 1 if "tunnel" in states else 3]
    Cluster.objects.all().delete()
    cluster = Cluster.objects.create(
        slug="one",
        name="one",
        endpoints="\n".join(process.client_url for process in listed),
        etcd_user="root",
        etcd_password_encrypted=encrypt("wrong" if "rejected" in states else "pw"),
        asks_sign_in="one-prefix" in states,
    )
    browser = browser_of(Account.objects.filter(username="root").first() or make_account("root"))
    session = browser.session
    remember(session, cluster, PersonalCredentials("bea", "pw"))
    session.save()
    monitored = with_stored_user(cluster)
    # The quorum is lost after the console has signed in and seen the members.
    before = [states - {"no-quorum"} | {"member-down"}] if "no-quorum" in states else []
    for step in (*before, states):
        site.enter(step)
        wait_until(partial(is_diagnosed, monitored, step), SECONDS_MAX, f"the state is {step}")
    for seconds in (60, 0):
        record(cluster, sampler.poll(monitored).health, int(time.time()) - seconds)
    return browser


def is_diagnosed(cluster: Cluster, states: set[str]) -> bool:
    health = sampler.poll(cluster).health
    if "no-quorum" in states:
        return health.is_leaderless
    seen = bool(health.alarms), health.running_count
    expected = "full" in states, 2 if "member-down" in states else 3
    return health.has_quorum and (seen == expected or "rejected" in states)


def links(address: str, text: str) -> Iterator[Visit]:
    for tag in LINK.findall(text):
        attributes = {name: html.unescape(value) for name, value in ATTRIBUTE.findall(tag)}
        if "href" in attributes:
            yield urljoin(address, attributes["href"]).partition("#")[0], None
        if "hx-get" in attributes:
            yield urljoin(address, attributes["hx-get"]), attributes.get("hx-target", "").strip("#")


def crawl(browser: Browser, start: list[Visit]) -> Iterator[tuple[Visit, int, str]]:
    """Visit each route once as a page and once for htmx. Yields each status and HTML."""
    queue, seen = list(start), set()
    for address, target in queue:
        parts = urlsplit(address)
        try:
            route = resolve(parts.path).url_name, target is None
        except Resolver404:
            continue  # a static file
        if route in seen or parts.netloc or not DEPENDS_ON_STATE.match(parts.path):
            continue
        seen.add(route)
        headers = {} if target is None else {"HX-Request": "true", "HX-Target": target}
        response = browser.get(address, headers=headers, follow=True)
        text = "" if response.streaming else response.text
        queue += links(address, text)
        yield (address, target), response.status_code, text


def blocks(page: str) -> str:
    """The text of a page's content, with ` | ` between its blocks."""
    content = page[max(0, page.find("<main")) :].partition("</main>")[0]
    content = re.sub(r"(\s*</?(h\d|p|div|dt|dd|td|th|li)\b[^>]*>\s*)+", " | ", content)
    return " ".join(html.unescape(re.sub(r"<[^>]*>", "", content)).split())


CASES = [
    *(pytest.param({state}, id=state) for state in STATES),
    *(
        pytest.param(set(pair), id="+".join(pair), marks=pytest.mark.system("console"))
        for pair in sorted(combinations(STATES, 2), key=lambda pair: STATES.index(pair[1]))
        if pair != ("member-down", "no-quorum")  # the same as no quorum
    ),
]
"""Members are stopped last, so that they rarely have to be started again."""


@pytest.mark.parametrize("states", CASES)
def test_no_page_crashes_or_says_something_false(db, site: Site, states, monkeypatch) -> None:
    monkeypatch.setattr("console.pages.members.views_clients.COUNT_SECONDS", 1)
    monkeypatch.setattr("console.monitoring.sampler.POLL_AGE_MAX", timedelta(hours=1))
    if not site.bookmarks:
        site.bookmarks = [
            visit for visit, _, _ in crawl(open_console(site, set()), [("/c/one", None)])
        ]
        assert len(site.bookmarks) > 50
    clear_sampler_cache()
    browser = open_console(site, states)
    browser.raise_request_exception = False
    if "no-quorum" in states:
        for timeout in (*(f"console.{name}" for name in TIMEOUTS), *MORE_TIMEOUTS):
            monkeypatch.setattr(timeout, SHORT_SECONDS)
    claims = [NOTHING, NOT_A_MEMBER, RAW_GRPC, *(FALSE_CLAIMS[state] for state in states)]
    if "one-prefix" not in states:
        claims.append(NO_PERMISSION)
    faults = []
    for (address, _), status, page in crawl(browser, site.bookmarks):
        if status == 500:
            faults.append((address, "500"))
        text = blocks(page)
        faults += [(address, found[0]) for claim in claims if (found := re.search(claim, text))]
    assert not faults, "\n".join(map(str, faults))

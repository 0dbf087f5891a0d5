"""The Maintenance page and its job, against Keydeck and etcd (spec/maintenance.md §4)."""

from __future__ import annotations

from contextlib import closing
from pathlib import Path

import pytest
from django.test import Client as Browser

from console.cluster_api import Writer, maintenance
from console.cluster_api.client_pool import clients
from console.domain.roles import Role
from console.jobs import runner as work
from console.models import AuditRow, Cluster, Job
from console.monitoring.sampler import Poll
from console.pages.maintenance.space_plan import Usage
from kvserver.admin.health import observer
from kvserver.admin.health.facts import Member, MemberStatus
from kvserver.admin.health.metrics import Metrics
from kvserver.client import CallFailed, Client
from kvserver.testing.ports import free_port
from tests.console.support.accounts import browser_of, make_account
from tests.console.support.health import clear_sampler_cache
from tests.console.support.leader import make_leader, wait_until_in_sync
from tests.console.support.pages import errors, hidden, select, states, text_of, texts
from tests.console.support.store import Store
from tests.support.members.clusters import CALM, running_cluster
from tests.support.members.observations import health_of, responding, silent
from tests.support.members.servers import KEYDECK, ServerProcess, kinds, wait_until

pytestmark = pytest.mark.integration

QUOTA = [f"--quota-backend-bytes={4 * 1024 * 1024}"]
MIB = 2**20
VALUE = bytes(20_000)
PUTS_MAX = 10_000
PAGE, CONFIRMATION = "/c/one/maintenance", "/c/one/maintenance/free-space"


def manual(kind: str) -> list[str]:
    """The flags of a small member that doesn't free space by itself."""
    return QUOTA + ["--auto-defrag=false"] * (kind == "keydeck")


@pytest.fixture(autouse=True)
def synchronous_jobs(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(work, "launch", lambda job: work.execute(job.pk))
    clear_sampler_cache()
    yield
    clients.close()


@pytest.fixture
def as_operator(cluster: Cluster) -> Browser:
    return browser_of(make_account("olga", cluster, Role.OPERATOR))


def operator_of(*servers: ServerProcess) -> Browser:
    endpoints = "\n".join(server.client_url for server in servers)
    cluster = Cluster.objects.create(slug="one", name="one", endpoints=endpoints)
    return browser_of(make_account("olga", cluster, Role.OPERATOR))


def fill(server: ServerProcess) -> None:
    with closing(server.client()) as client, pytest.raises(CallFailed, match="space exceeded"):
        for _ in range(PUTS_MAX):
            Store(client).put(b"/blob", VALUE)


def confirmation(browser: Browser, **fields: object):
    """Follow the button of the Maintenance page."""
    clear_sampler_cache()
    [button] = select(browser.get(PAGE, fields), "#outcome a")
    return browser.get(button["href"])


def confirm(browser: Browser, page) -> Job:
    response = browser.post(CONFIRMATION, hidden(page.text.partition("<main")[2]))
    assert response.status_code == 302, response.text
    job = Job.objects.first()
    assert browser.get(response.headers["Location"]).status_code == 200
    return job


@pytest.mark.also_on_etcd
def test_compaction_follows_the_revision_field(as_operator, store, prefix) -> None:
    store.compact(store.put(prefix + b"kept", bytes(1024)))
    store.put(prefix + b"gone", bytes(10240))
    second = store.delete(prefix + b"gone")
    store.put(prefix + b"kept", b"2")
    assert text_of(as_operator.get(PAGE), "#outcome a") == "Defragment the cluster…"
    page = confirmation(as_operator, revision=second)
    assert not AuditRow.objects.exists()
    [lost] = select(page, "[data-fact=lost-keys]")
    assert texts(as_operator.get(lost["href"]), "tbody th") == [f"{prefix.decode()}gone"]
    assert confirm(as_operator, page).state == "done"
    row = AuditRow.objects.get()
    assert (row.action, row.outcome, row.revision_after) == ("compact", "done", second)
    assert errors(as_operator.get(PAGE, {"revision": second})) == {"revision"}


@pytest.mark.parametrize("text", ["1", "-1", "many", "²", "9" * 18, "9" * 5000], ids=len)
def test_revision_outside_the_history_is_rejected(as_operator, text: str) -> None:
    page = as_operator.get(PAGE, {"revision": text, "defragment": "on"})
    assert errors(page) == {"revision"} and not select(page, "#outcome a")
    refused = as_operator.post(CONFIRMATION, {"revision": text})
    assert refused.status_code == 422 and errors(refused) == {"revision"}
    assert not Job.objects.exists()


@pytest.mark.also_on_etcd
def test_finished_compaction_leads_back_to_maintenance(as_operator, store, prefix) -> None:
    revision = [store.put(prefix, VALUE) for _ in range(2)][-1]
    fields = {"revision": revision, "defragment": "on"}
    page = as_operator.get(CONFIRMATION, fields)
    assert confirm(as_operator, page).state == "done"
    back = as_operator.get(CONFIRMATION, fields, follow=True)
    assert back.redirect_chain == [(PAGE, 302)] and not errors(back)
    notices = [(message.level_tag, str(message)) for message in back.context["messages"]]
    assert notices == [("info", f"The history is already compacted at {revision}.")]
    # A second tab must learn that its defragmentation didn't run.
    again = as_operator.post(CONFIRMATION, hidden(page.text.partition("<main")[2]))
    assert again.status_code == 422 and Job.objects.count() == 1


def test_link_to_current_values_follows_later_writes(as_operator, store, prefix) -> None:
    store.compact(store.put(prefix, VALUE))
    link = select(as_operator.get(PAGE), ".suggestions a")[-1]["href"]
    assert errors(as_operator.get(link)) == {"revision"}
    newest = store.put(prefix, VALUE)
    assert as_operator.get(link).context["plan"].revision == newest
    too_new = as_operator.get(PAGE, {"revision": newest + 1})
    assert f"The newest revision is {newest}." in too_new.text


def test_refreshed_bar_and_figure_show_the_same_free_pages(as_operator, monkeypatch) -> None:
    for free_mib in (3, 1):
        sizes = {"db_size_bytes": 8 * 2**20, "db_in_use_bytes": (8 - free_mib) * 2**20}
        usage = Usage(Poll(health_of([responding(1, **sizes)]), {}, {}), {1: 0})
        monkeypatch.setattr(Usage, "read", lambda request, usage=usage: usage)
        live = as_operator.get(f"{PAGE}/live")
        figure = text_of(live, "[hx-swap-oob] [data-fact=free-pages]")
        assert figure.startswith(f"{free_mib}.0")
        assert f"Free pages {figure}" in text_of(live, ".legend")
        assert text_of(as_operator.get(PAGE), "#free #free-pages b") == figure


def show_members(monkeypatch: pytest.MonkeyPatch, *members: Member) -> None:
    usage = Usage(Poll(health_of(members), {}, {}), {member.id: 16 * MIB for member in members})
    monkeypatch.setattr(Usage, "read", lambda request: usage)


def test_figure_adds_the_free_pages_of_all_members_that_are_defragmented(as_operator, monkeypatch):
    show_members(
        monkeypatch,
        responding(1, db_size_bytes=3 * MIB, db_in_use_bytes=2 * MIB),
        responding(2, db_size_bytes=9 * MIB, db_in_use_bytes=MIB),
        responding(3, db_size_bytes=9 * MIB, db_in_use_bytes=MIB, is_learner=True),
    )
    assert text_of(as_operator.get(PAGE), "#free-pages") == "Frees about 9.0 MiB in total"


@pytest.mark.parametrize("survivors", [[], [responding(1, leader_id=0)]])
def test_form_opened_during_an_outage_is_still_right_afterwards(
    as_operator, monkeypatch, survivors: list[Member]
) -> None:
    def unrefreshed_parts() -> list[str]:
        return list(map(str, select(as_operator.get(PAGE), "#free :is(input, #outcome)")))

    before = unrefreshed_parts()
    show_members(monkeypatch, *survivors, silent(2), silent(3))
    assert unrefreshed_parts() == before != []


@pytest.mark.parametrize(("in_use_mib", "stays_full"), [(16, True), (8, False)])
def test_full_database_advises_compaction_only_if_defragmenting_frees_too_little(
    as_operator, monkeypatch, in_use_mib: int, stays_full: bool
) -> None:
    sizes = {"db_size_bytes": 16 * MIB, "db_in_use_bytes": in_use_mib * MIB}
    show_members(monkeypatch, responding(1, errors=("memberID:1 alarm:NOSPACE ",), **sizes))
    pages = [as_operator.get(PAGE), as_operator.get(f"{PAGE}/live"), confirmation(as_operator)]
    assert ["stays-full" in states(page) for page in pages] == [stays_full] * 3
    assert ("disarms" in states(pages[-1])) != stays_full


def test_stored_scan_for_a_compaction_still_opens(as_operator) -> None:
    as_operator.post(f"{PAGE}/sizes")
    job = Job.objects.get()
    reclaim = {"compacted": 0, "newest": 9, "live_bytes": 1, "history_bytes": 5, "steps": [[9, 5]]}
    job.result |= {"is_for_compaction": True, "reclaim": reclaim}
    job.save()
    page = as_operator.get(f"{PAGE}/jobs/{job.pk}")
    assert select(page, f"#job[data-state=done] a[href='{PAGE}/sizes']")
    assert [as_operator.get(url).status_code for url in (PAGE, f"{PAGE}/sizes")] == [200, 200]


def test_member_that_was_not_in_the_confirmation_is_not_defragmented(as_operator) -> None:
    assert as_operator.post(CONFIRMATION, {"defragment": "on", "members": "7"}).status_code == 409
    assert as_operator.get(CONFIRMATION, {"member": "<script>"}).status_code == 409
    assert not Job.objects.exists()


def test_database_full_of_current_values_accepts_writes_only_after_keys_are_deleted(
    db, tmp_path: Path, monkeypatch
) -> None:
    """The quota is missing from the status, as it is before etcd 3.6."""
    monkeypatch.setattr(
        observer, "MemberStatus", lambda **fields: MemberStatus(**fields | {"db_quota_bytes": 0})
    )
    with running_cluster(KEYDECK, tmp_path) as [server]:
        # Filling up to the quota would leave free pages, whose number depends on timing.
        with closing(server.client()) as client:
            for number in range(220):
                Store(client).put(b"/blob/%d" % number, VALUE)
        server.terminate()
        server.flags = [*server.flags, *manual(KEYDECK)]
        server.start()
        fill(server)
        browser = operator_of(server)
        assert texts(browser.get(PAGE), "#free .primary") == ["Defragment the cluster…"]
        job = confirm(browser, confirmation(browser, defragment="on", revision="now"))
        assert job.state == "stopped" and "delete keys" in job.detail

        with closing(server.client()) as client:
            client.delete(b"/blob/", prefix=True)
            job = confirm(browser, confirmation(browser, defragment="on", revision="now"))
            assert [step["state"] for step in job.steps] == ["done"] * 4, job.steps
            Store(client).put(b"/after", VALUE)


@pytest.mark.parametrize("kind", kinds())
def test_full_database_with_a_member_down_accepts_writes_again(
    db, kind: str, tmp_path: Path
) -> None:
    with running_cluster(kind, tmp_path, 3, [*manual(kind), *CALM]) as servers:
        wait_until_in_sync(servers)
        make_leader(servers, servers[0])
        fill(servers[0])
        servers[2].kill()
        browser = operator_of(*servers)
        assert len(texts(browser.get(PAGE), "#databases > li")) == 3
        page = confirmation(browser, defragment="on", revision="now")
        effect = "keeps-serving" if kind == KEYDECK else "stops-writes"
        assert {"left-out", effect, "disarms"} <= set(states(page))
        # On etcd, a fourth point announces the transfer of the leadership.
        assert len(texts(page, ".points li")) <= (3 if kind == KEYDECK else 4)
        job = confirm(browser, page)
        assert (job.state, job.result["left_out"]) == ("done", ["m2"]), job.steps
        with closing(servers[0].client()) as client:
            Store(client).put(b"/after", VALUE)


@pytest.mark.parametrize("kind", kinds())
def test_member_at_the_end_of_a_tunnel_is_defragmented(db, kind: str, tmp_path: Path) -> None:
    flags = [f"--advertise-client-urls=http://127.0.0.1:{free_port()}", *CALM]
    with running_cluster(kind, tmp_path, 3, flags) as servers:
        wait_until_in_sync(servers)
        browser = operator_of(servers[0])
        page = confirmation(browser)
        assert states(page).count("left-out") == 2
        job = confirm(browser, page)
        assert [(step["member"], step["state"]) for step in job.steps] == [("m0", "done")]


def test_defragmentation_reports_its_progress(
    cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    shares: list[float] = []
    metrics = Metrics.parse("keydeck_defrag_progress_ratio 0.25\n")
    monkeypatch.setattr(maintenance, "PROGRESS_SECONDS", 0.01)
    monkeypatch.setattr(maintenance, "read_metrics", lambda *_: metrics)
    monkeypatch.setattr(Client, "defragment", lambda _: wait_until(lambda: shares, 60, "a report"))
    [row] = (writer := Writer(cluster)).health().rows
    assert maintenance.defragment(writer, row.member, 0, shares.append)
    assert shares[0] == 0.25


def test_only_a_compaction_is_confirmed_in_red(db, tmp_path: Path) -> None:
    with running_cluster(KEYDECK, tmp_path) as [server], closing(server.client()) as client:
        revision = [Store(client).put(b"/k", b"v") for _ in range(3)][-1]
        browser = operator_of(server)
        assert select(browser.get(CONFIRMATION, {"defragment": "on"}), "button[value=start]")
        assert not select(browser.get(CONFIRMATION, {"defragment": "on"}), ".danger-fill")
        assert select(
            browser.get(CONFIRMATION, {"compact": "on", "revision": revision}), ".danger-fill"
        )

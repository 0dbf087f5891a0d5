"""A team with access to one prefix: the form, the pages its users see, and stored results."""

from __future__ import annotations

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest
from django.test import Client as Browser
from django.urls import reverse
from django.utils.timezone import now

from console.backups import snapshot_directory
from console.backups.continuous_backup import directory_of
from console.cluster_api import ClusterError, Reader, Unreachable, auth, own_access
from console.cluster_api.limited_reader import try_limit_to_readable
from console.domain.paging import EVERYTHING
from console.domain.roles import Role
from console.encryption import encrypt
from console.jobs import runner
from console.jobs.scheduler import start_due_snapshots
from console.jobs.worker import create_for
from console.models import (
    Account,
    AuditRow,
    Cluster,
    ClusterGrant,
    Job,
    PersonalCredentials,
    Sample,
    Snapshot,
    SnapshotSchedule,
)
from console.monitoring.authors import changes_of
from console.monitoring.recorder import record_all
from kvserver.errors import Code
from tests.console.support.accounts import browser_of, make_account
from tests.console.support.pages import errors, hidden, select, states, text_of, texts
from tests.console.support.previews import apply
from tests.console.support.routes import ROUTES
from tests.console.support.store import Store
from tests.console.support.users import as_user, get, put, try_to_disable_auth, url
from tests.support.members.servers import wait_until

pytestmark = pytest.mark.integration

TEAM = {"name": "pay", "key": "/pay/", "kind": "readwrite", "users": "amy, bea"}


def confirm(admin: Browser, preview) -> object:
    return admin.post(url("team_access"), hidden(preview.text))


def test_one_form_gives_a_team_its_prefix(admin, auth_admin, member) -> None:
    auth_admin.user("amy")
    auth_admin.enable()
    preview = admin.get(url("team_access", **TEAM))
    assert len(select(preview, "#steps li")) == 5
    assert not AuditRow.objects.exists()
    done = confirm(admin, preview)
    [password] = texts(done, "#passwords td.mono")
    assert put(member, "amy", b"/pay/a") and put(member, "bea", b"/pay/a", password)
    assert not get(member, "bea", b"/payroll", password)
    assert [row.outcome for row in AuditRow.objects.all()] == ["done"] * 5
    assert password not in f"{[row.__dict__ for row in AuditRow.objects.all()]}"
    assert "unchanged" in states(admin.get(url("team_access", **TEAM)))


def test_team_on_a_cluster_of_init_is_told_to_get_certificates(admin, auth_admin, monkeypatch):
    assert "needs-certificate" not in states(admin.get(url("team_access")))
    monkeypatch.setattr(Cluster, "is_from_init", True)
    preview = admin.get(url("team_access", **TEAM))
    for page in (preview, confirm(admin, preview)):
        assert "needs-certificate" in states(page)


def test_team_form_rejects_a_stale_preview_and_invalid_input(admin, auth_admin, cluster) -> None:
    preview = admin.get(url("team_access", **TEAM))
    auth_admin.role("pay", (2, b"/other/", b"/other0"))
    response = confirm(admin, preview)
    assert {"stale", "other-permission"} <= set(states(response))
    assert not auth.user_names(Reader(cluster))
    invalid = admin.get(url("team_access", name="root", key="", kind="all", users="a\\"))
    assert errors(invalid) == {"name", "key", "kind", "users"}


def test_failed_team_setup_shows_passwords_and_can_be_continued(admin, monkeypatch) -> None:
    def fail(*args: object) -> None:
        raise ClusterError("INTERNAL", "failed", "")

    with monkeypatch.context() as patch:
        patch.setattr(auth, "grant_role", fail)
        failed = confirm(admin, admin.get(url("team_access", **TEAM)))
    assert "incomplete" in states(failed) and texts(failed, "#passwords tbody th") == ["amy"]
    [link] = select(failed, "main .buttons a")
    assert len(select(admin.get(link["href"]), "#steps li")) == 3


@pytest.fixture
def root(auth_admin, member, cluster: Cluster, settings, tmp_path) -> Iterator[Store]:
    """Direct access to a cluster on which people sign in with their own etcd users."""
    settings.SNAPSHOT_DIR = tmp_path / "snapshots"
    auth_admin.role("team", (2, b"/a/", b"/a0"), (0, b"/c/", b"/c0"), (0, b"/one", b""))
    auth_admin.user("bea", "team")
    auth_admin.enable()
    cluster.asks_sign_in = True
    cluster.save()
    client = as_user(member, "root", "root's")
    yield Store(client)
    client.close()


def signed_in(cluster: Cluster, user: str, password: str) -> Browser:
    browser = browser_of(make_account(f"{user}-account", cluster, Role.OPERATOR))
    browser.post(url("etcd_sign_in"), {"user": user, "password": password})
    return browser


@pytest.fixture
def console_admin(root: Store) -> Browser:
    admin = browser_of(make_account("root"))
    admin.post(url("etcd_sign_in"), {"user": "root", "password": "root's"})
    return admin


@pytest.fixture
def carl(root: Store, console_admin: Browser) -> Browser:
    """A session of the console account that was created with a team."""
    root.put_all({b"/pay/own": b"v", b"/b/foreign": b"v"})
    preview = console_admin.get(url("team_access", **TEAM | {"users": "", "people": "carl"}))
    [password] = texts(confirm(console_admin, preview), "#accounts td.mono")
    Account.objects.update(must_change_password=False)
    browser = Browser()
    browser.post(reverse("login"), {"username": "carl", "password": password})
    return browser


def sees_only_own_keys(browser: Browser) -> bool:
    page = browser.get(url("key_search", q="/"))
    return "/pay/own" in text_of(page, "main") and "foreign" not in page.text


@pytest.mark.parametrize("change", ["etcd password", "account password", "endpoint", "sign-out"])
def test_team_account_loses_its_etcd_sign_in_when_another_could_use_it(
    carl: Browser, console_admin: Browser, cluster: Cluster, change: str
) -> None:
    cluster.colour = "red"
    cluster.save()
    assert sees_only_own_keys(carl)
    if change == "etcd password":
        form = {"password": "new password", "again": "new password"}
        assert console_admin.post(url("user_password", name="carl"), form).status_code == 302
    elif change == "account password":
        Account.objects.get(username="carl").reset_password()
        Account.objects.update(must_change_password=False)
        carl = browser_of(Account.objects.get(username="carl"))
    elif change == "endpoint":
        cluster.endpoints += "\nhttp://127.0.0.1:1"
        cluster.save()
    else:
        carl.post(url("etcd_sign_out"))
    assert carl.get(url("keys")).url.startswith(url("etcd_sign_in"))


@pytest.mark.parametrize(("user", "password"), [("carl", "new password"), ("bea", "pw")])
def test_saved_etcd_sign_in_survives_only_signing_in_as_the_same_user(
    carl: Browser, root: Store, user: str, password: str
) -> None:
    root.client.change_password("carl", "new password")
    assert carl.post(url("etcd_sign_in"), {"user": user, "password": password}).status_code == 302
    later = browser_of(Account.objects.get(username="carl")).get(url("keys"))
    assert later.status_code == (200 if user == "carl" else 302)


def test_team_account_does_not_get_a_later_etcd_user_of_the_same_name(
    carl: Browser, console_admin: Browser
) -> None:
    form = {"name": "carl", "password": "new password", "again": "new password"}
    for page in ("delete_user", "new_user", "user_password"):
        assert console_admin.post(url(page, name="carl"), form).status_code == 302
    assert carl.get(url("keys")).url.startswith(url("etcd_sign_in"))


def test_team_accounts_have_no_role_while_the_connection_shares_its_etcd_user(
    carl: Browser, console_admin: Browser, cluster: Cluster
) -> None:
    older = make_account("dora", cluster, Role.VIEWER)
    older.grants.all().delete()
    confirm(console_admin, console_admin.get(url("team_access", **TEAM, people="dora")))
    assert older.role_on(cluster) == Role.EDITOR
    Cluster.objects.update(asks_sign_in=False)
    for browser in (carl, browser_of(older)):
        assert browser.get(url("key_search", q="/")).status_code == 404
        assert url("overview") not in browser.get(reverse("clusters")).text
    assert "suspended" in states(console_admin.get(reverse("accounts")))
    Cluster.objects.update(asks_sign_in=True)
    assert sees_only_own_keys(carl)


@pytest.mark.parametrize("role", [Role.EDITOR, Role.OPERATOR])
def test_account_that_joins_a_team_keeps_its_role_but_never_gets_the_shared_user(
    console_admin: Browser, cluster: Cluster, role: Role
) -> None:
    dora = make_account("dora", cluster, role)
    form = url("team_access", **TEAM, people="dora")
    confirm(console_admin, console_admin.get(form))
    assert dora.role_on(cluster) == role
    assert "unchanged" in states(console_admin.get(form))
    Cluster.objects.update(asks_sign_in=False)
    assert browser_of(dora).get(url("keys")).status_code == 404


def test_deleting_a_user_names_the_account_that_remains(carl, console_admin: Browser) -> None:
    make_account("dora")
    confirm(console_admin, console_admin.get(url("team_access", **TEAM, people="dora")))
    Account.objects.filter(username="carl").update(username="charles")
    for user, accounts in (("carl", ["charles"]), ("dora", ["dora"]), ("bea", [])):
        page = console_admin.get(url("delete_user", name=user))
        assert texts(page, "[data-fact=accounts]") == accounts


def test_new_passwords_come_before_any_link_that_leaves_them(admin) -> None:
    done = confirm(admin, admin.get(url("team_access", **TEAM)))
    assert "auth-off" in states(done)
    assert select(done, "main :is(a, #passwords)")[0].get("id") == "passwords"


def test_team_with_a_disabled_account_shows_the_new_passwords(
    console_admin: Browser, cluster: Cluster
) -> None:
    make_account("dora", cluster, Role.OPERATOR)
    Account.objects.filter(username="dora").update(is_active=False)
    preview = console_admin.get(url("team_access", **TEAM, people="dora, emil"))
    assert len(texts(confirm(console_admin, preview), "#accounts td.mono")) == 1
    assert cluster.grants.get(account__username="dora").role == Role.OPERATOR


@pytest.mark.parametrize("people", ["carl", ""])
def test_team_that_gets_write_access_has_its_accounts_made_editors(
    console_admin: Browser, cluster: Cluster, people: str
) -> None:
    for kind, names, role in (("read", "carl", Role.VIEWER), ("readwrite", people, Role.EDITOR)):
        form = TEAM | {"users": "", "kind": kind, "people": names}
        confirm(console_admin, console_admin.get(url("team_access", **form)))
        assert Account.objects.get(username="carl").role_on(cluster) == role


@pytest.mark.parametrize("people", ["ROOT", "carl, Carl", "ca\u200brl"])
def test_team_form_refuses_account_names_that_look_like_others(console_admin, people: str) -> None:
    assert errors(console_admin.get(url("team_access", **TEAM, people=people))) == {"people"}


def test_team_form_leaves_accounts_to_single_sign_on(console_admin: Browser, settings) -> None:
    settings.OIDC_ISSUER = "https://provider.example"
    assert not select(console_admin.get(url("team_access")), "[name=people]")
    assert console_admin.get(url("team_access", **TEAM, people="carl")).status_code == 403


def test_palette_reads_no_keys_before_the_etcd_sign_in(member, cluster: Cluster) -> None:
    """Without a user the call has the access of the connection's certificate, or as here, all."""
    with closing(member.client()) as client:
        client.put(b"/b/foreign", b"v")
    Cluster.objects.update(asks_sign_in=True)
    vera = browser_of(make_account("vera", cluster, Role.VIEWER))
    assert "foreign" not in vera.get(reverse("palette"), {"q": "/b/"}).text


def test_only_a_console_admin_gives_a_team_console_accounts(root, cluster: Cluster) -> None:
    otto = browser_of(make_account("otto", cluster, Role.ADMIN))
    otto.post(url("etcd_sign_in"), {"user": "root", "password": "root's"})
    assert otto.post(url("team_access"), {**TEAM, "people": "carl"}).status_code == 403


def test_team_gets_no_console_accounts_on_a_shared_connection(cluster: Cluster) -> None:
    admin = browser_of(make_account("root"))
    assert admin.get(url("team_access", **TEAM, people="carl")).status_code == 403


def test_deleting_the_saved_etcd_user_is_warned_about_and_reported(root, cluster: Cluster) -> None:
    cluster.etcd_user, cluster.etcd_password_encrypted = "bea", encrypt("pw")
    cluster.save()
    admin = browser_of(make_account("root"))
    admin.post(url("etcd_sign_in"), {"user": "root", "password": "root's"})
    for page in (
        url("delete_user", name="bea"),
        url("user_role", do="revoke", user="bea", role="team"),
    ):
        assert "console-user" in states(admin.get(page))
    admin.post(url("delete_user", name="bea"))
    with ThreadPoolExecutor(1) as pool:
        record_all(pool)
    for page in (reverse("clusters"), url("overview")):
        assert "Not monitored" in text_of(admin.get(page), "main")


@pytest.fixture
def bea(root: Store, cluster: Cluster) -> Browser:
    return signed_in(cluster, "bea", "pw")


def test_limited_user_reverts_own_keys_of_a_larger_request(bea, root: Store, monkeypatch) -> None:
    monkeypatch.setattr(
        runner, "launch", lambda job: runner.execute(job.pk, credentials=job.cluster.credentials)
    )
    names = (b"/a/reverted", b"/b/reverted", b"/c/reverted")
    root.put(names[2], b"old")
    root.put_all(dict.fromkeys(names, b"new"))
    root.put(names[2], b"old")  # bea may only read this key
    preview = bea.get(
        select(bea.get(url("history")), "a[href*='restore-previous']")[0]["href"], follow=True
    )
    apply(bea, preview)
    assert [root.get(name) is None for name in names] == [True, False, False]


def test_pages_show_the_ranges_of_a_limited_user(bea: Browser, root: Store) -> None:
    own, foreign = root.grant_lease(600), root.grant_lease(600)
    root.put(b"/a/own-lock/%x" % own, b"", own)
    root.put(b"/b/foreign-lock/%x" % foreign, b"", foreign)
    revision = root.put_all({b"/a/first": b"v", b"/b/foreign": b"v", b"/c/second": b"v"})
    both = ("first", "second")
    for address, expected in {
        url("key_search", q="s"): both,
        url("history"): both,
        url("history", show="counts", since=revision): both,
        reverse("revision", args=["one", revision]): both,
        url("watch"): both,
        url("palette_keys", q="/"): both,
        url("palette_search", q="s"): both,
        url("leases"): (f"{own:x}",),
        url("locks"): ("own-lock",),
    }.items():
        page = bea.get(address)
        assert page.status_code == 200, address
        assert all(text in page.text for text in expected), address
        assert "foreign" not in page.text and f"{foreign:x}" not in page.text, address
    tree = bea.get(url("key_tree", prefix="/"), headers={"HX-Request": "true"})
    assert "c/" in tree.text and "b/" not in tree.text and "permission denied" not in tree.text
    assert "own-ranges" in states(bea.get(url("history")))
    assert bea.get(url("history", prefix="/b/")).status_code == 403
    export = bea.get(url("export_keys"))
    notice, *entries = map(json.loads, b"".join(export.streaming_content).splitlines())
    assert notice.keys() == {"partial"}
    keys = [entry["key"] for entry in entries]
    assert {"/a/first", "/c/second"} <= set(keys) and "/b/foreign" not in keys
    assert "partial" in export["Content-Disposition"]


def test_limited_reader_pages_and_sorts_across_ranges(root: Store, cluster: Cluster) -> None:
    for key in (b"/one", b"/a/1", b"/b/1", b"/c/1"):
        root.put(key, b"v")
    cluster.credentials = PersonalCredentials("bea", "pw")
    reader = try_limit_to_readable(Reader(cluster))
    everything = reader.part(EVERYTHING, 100)
    assert everything.keys[-1].key == b"/one" and not everything.has_more
    for limit in range(1, everything.count):
        part = reader.part(EVERYTHING, limit)
        assert (part.keys, part.count) == (everything.keys[:limit], everything.count)
        assert part.has_more
    assert [key.key for key in reader.changed_last(EVERYTHING, 2)] == [b"/c/1", b"/a/1"]


def test_stored_user_takes_samples_and_backups_that_only_console_admins_can_open(
    bea: Browser, cluster: Cluster, monkeypatch
) -> None:
    with ThreadPoolExecutor(1) as pool:
        record_all(pool)
    assert Sample.objects.get().is_up
    monkeypatch.setattr(
        runner, "launch", lambda job: runner.execute(job.pk, credentials=job.cluster.credentials)
    )
    snapshot_directory.prepare(cluster)
    SnapshotSchedule.objects.create(cluster=cluster, is_on=True, next_at=now())
    start_due_snapshots()
    snapshot = Snapshot.objects.get(state="verified")
    download = reverse("download_saved", args=["one", snapshot.pk])
    assert bea.post(download).status_code == 403
    for page in ("snapshots", "browse_snapshot", "snapshot_key"):
        assert bea.get(url(page)).status_code == 403, page
    source = f"snapshot:{snapshot.name}"
    assert source not in bea.get(url("copy_keys")).text
    assert bea.post(url("copy_keys"), {"source": source}).status_code == 422
    directory_of(cluster).mkdir()
    assert 'value="continuous"' not in bea.get(url("copy_keys")).text
    operator = signed_in(cluster, "root", "root's")
    assert operator.post(download).status_code == 403
    assert "console admin" in text_of(operator.get(url("snapshots")), "main")
    assert source not in operator.get(url("copy_keys")).text
    Account.objects.update(is_admin=True)
    assert 'value="continuous"' in operator.get(url("copy_keys")).text
    assert operator.get(url("snapshots")).status_code == 200
    assert source in operator.get(url("copy_keys")).text


def test_without_authentication_only_admins_see_backups_and_foreign_jobs(
    bea: Browser, cluster: Cluster, member, monkeypatch
) -> None:
    monkeypatch.setattr(own_access, "CACHE_SECONDS", -1)
    operator = signed_in(cluster, "root", "root's")
    job = create_for(cluster, make_account("other"), Job.Kind.SIZES, [])
    directory_of(cluster).mkdir(parents=True)
    pages = (url("snapshots"), reverse("job", args=["one", job.pk]))
    wait_until(lambda: try_to_disable_auth(member), 60.0, "authentication is disabled")
    for person in (bea, operator):
        assert [person.get(page).status_code for page in pages] == [403, 404]
        assert 'value="continuous"' not in person.get(url("copy_keys")).text
        for page in ("backup_history", "backup_revision", "backup_restore"):
            assert person.get(url(page)).status_code == 403
    Account.objects.update(is_admin=True)
    assert [bea.get(page).status_code for page in pages] == [200, 200]


def test_without_authentication_only_console_admins_change_users(
    bea: Browser, member, monkeypatch
) -> None:
    """Otherwise an admin of the cluster could make themselves root."""
    monkeypatch.setattr(own_access, "CACHE_SECONDS", 600)
    ClusterGrant.objects.update(role=Role.ADMIN)
    bea.get(url("keys"))  # the console remembers that authentication is enabled
    wait_until(lambda: try_to_disable_auth(member), 60.0, "authentication is disabled")
    for page in ("new_user", "user_role", "enable_auth"):
        assert "only console admins can change" in text_of(bea.post(url(page)), "main")
    Account.objects.update(is_admin=True)
    assert bea.post(url("new_user")).status_code == 422


def test_every_page_that_changes_users_declares_it() -> None:
    views = [route.callback for route in ROUTES.values()]
    rules = [view.access_rule for view in views if ".users." in view.__module__]
    assert rules and all(rule.changes_users == rule.writes for rule in rules)


def test_every_backup_page_requires_access_to_all_keys() -> None:
    views = [route.callback for route in ROUTES.values()]
    rules = [view.access_rule for view in views if ".backups." in view.__module__]
    assert rules and all(rule.all_keys for rule in rules)


def test_jobs_and_audited_keys_of_other_people_are_hidden(bea: Browser, cluster: Cluster) -> None:
    job = create_for(cluster, make_account("other"), Job.Kind.SIZES, [])
    address = reverse("job", args=["one", job.pk])
    AuditRow.objects.create(cluster=cluster, action="put key", target="/b/foreign")
    assert bea.get(address).status_code == 404
    assert address not in bea.get(url("maintenance")).text
    assert "foreign" not in bea.get(url("over_time")).text
    assert address not in bea.get(url("jobs")).text
    assert signed_in(cluster, "root", "root's").get(address).status_code == 404
    Job.objects.update(account=bea.get(address).wsgi_request.user)
    assert bea.get(address).status_code == 200


def test_size_report_is_shown_only_to_its_author_and_console_admins(
    bea: Browser, root: Store, cluster: Cluster, monkeypatch
) -> None:
    monkeypatch.setattr(
        runner, "launch", lambda job: runner.execute(job.pk, credentials=job.cluster.credentials)
    )
    root.put(b"/foreign/key", b"1")
    operator = signed_in(cluster, "root", "root's")
    operator.post(url("sizes"))
    assert "/foreign/" in operator.get(url("sizes")).text
    bea.post(url("sizes"))
    assert "/foreign/" not in bea.get(url("sizes")).text
    Job.objects.filter(state="stopped").delete()
    Account.objects.update(is_admin=True)
    assert "/foreign/" in bea.get(url("sizes")).text


def test_page_of_a_job_reads_no_etcd_roles(bea: Browser, cluster: Cluster, monkeypatch) -> None:
    """etcd sends such reads through Raft, and the page polls every second."""
    account = bea.get(url("keys")).wsgi_request.user
    job = create_for(cluster, account, Job.Kind.SIZES, [])
    monkeypatch.setattr(own_access, "CACHE_SECONDS", -1)
    for name in ("is_enabled", "user", "roles"):
        monkeypatch.setattr(auth, name, lambda *_: pytest.fail("the page has read etcd's users"))
    for route in ("job", "job_live"):
        assert bea.get(reverse(route, args=["one", job.pk])).status_code == 200


@pytest.mark.parametrize("stored_user", ["root", ""])
def test_team_sees_the_authors_of_its_keys_and_of_no_others(
    bea, root: Store, auth_admin, member, cluster: Cluster, stored_user: str
) -> None:
    cluster.etcd_user = stored_user
    cluster.etcd_password_encrypted = encrypt("root's" if stored_user == "root" else "pw")
    cluster.save(update_fields=["etcd_user", "etcd_password_encrypted"])
    foreign = root.put(b"/b/foreign", b"1")
    root.put(b"/a/mine", b"1")
    sees_authors = member.is_keydeck
    page = bea.get(url("history", prefix="/a/", author="root"))
    assert ("/a/mine" in page.text, "console-authors" in states(page)) == (
        sees_authors,
        not sees_authors,
    )
    assert "/a/mine" not in bea.get(url("history", prefix="/a/", author="127.0.0.1")).text
    cluster.credentials = PersonalCredentials("bea", "pw")
    own = Reader(cluster).key(b"/a/mine")[0]
    change = changes_of(cluster, [own])[own.mod_revision]
    assert (change.author, change.address) == ("root" if sees_authors else "", "")
    assert changes_of(cluster, [foreign])[foreign].precision == "unknown"


@pytest.mark.parametrize("is_remembered", [True, False])
def test_team_is_not_told_that_it_lacks_access_while_the_quorum_is_lost(
    bea, root: Store, monkeypatch, is_remembered: bool
) -> None:
    root.put(b"/a/mine", b"1")
    bea.get(url("keys"))
    if not is_remembered:
        own_access._access_cache.clear()
    monkeypatch.setattr(own_access, "CACHE_SECONDS", -1)
    monkeypatch.setattr("console.web.access._has_quorum", lambda cluster: False)
    page = bea.get(url("keys", read="serializable"))
    assert "have access" not in page.text and "permission denied" not in page.text
    assert ("mine" if is_remembered else "without a quorum") in page.text


def test_team_keeps_its_ranges_if_reading_its_permissions_times_out(
    bea, root: Store, monkeypatch
) -> None:
    """Nobody has opened Overview, so the console doesn't know yet that the quorum is lost."""

    def time_out(reader: Reader) -> None:
        raise Unreachable(Code.DEADLINE_EXCEEDED, "timed out", "")

    root.put(b"/a/mine", b"1")
    bea.get(url("keys"))
    monkeypatch.setattr(own_access, "CACHE_SECONDS", -1)
    monkeypatch.setattr(own_access, "own_access", time_out)
    page = bea.get(url("keys", read="serializable"))
    assert page.status_code == 200 and "mine" in page.text


def test_command_that_covers_more_than_the_team_may_read_says_so(bea, root: Store) -> None:
    root.put(b"/a/mine", b"1")
    for name in "keys", "history", "watch":
        assert "command-denied" not in states(bea.get(url(name, prefix="/a/"))), name
    assert "command-denied" in states(bea.get(url("keys", prefix="/")))
    assert "command-denied" in states(bea.get(url("history", prefix="/")))

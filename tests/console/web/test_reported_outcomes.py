"""Toasts, Jobs and the audit log report what has really happened, not what was requested.

Each route in `DANGER_LEVELS` is submitted three times: by an etcd user without permission to write,
by root, and from a page that was opened before root's change. Each export is made as root and as a
limited user. test_write_outcomes.py covers requests that fail on the way to the cluster.
"""

from __future__ import annotations

import io
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import partial
from typing import Any
from uuid import uuid4

import pytest
from django.apps import apps
from django.contrib.messages import SUCCESS, get_messages
from django.http import HttpResponse
from django.test import Client as Browser
from django.urls import get_resolver, reverse

from console import encryption
from console.cluster_api.client_pool import clients
from console.jobs import runner
from console.models import Account, AuditRow, Cluster, NotificationTarget
from kvserver.admin.imports.key_files import read_entries
from kvserver.client import CallFailed, Client, ClientConfig
from tests.console.support import previews
from tests.console.support.accounts import browser_of, make_account
from tests.console.support.danger_levels import DANGER_LEVELS
from tests.console.support.form_cases import CASES, LOGS, PASSWORD, filled
from tests.console.support.health import clear_sampler_cache
from tests.console.support.html_forms import forms_of
from tests.console.support.pages import numbers, select, text_of
from tests.console.support.routes import rule_of
from tests.console.support.store import CALL_SECONDS_MAX, Store
from tests.support.members.clusters import running_cluster
from tests.support.members.servers import KEYDECK, ServerProcess

pytestmark = pytest.mark.integration

KEYS = (b"/app/config", b"/app/flags", b"/guarded/key", b"/shop/a", b"/shop/b")
READS_OR_PREPARES = [name for name, action in DANGER_LEVELS.items() if action.level == 0]
HAS_NO_STORED_EFFECT = ("keep_alive", "try_passwords", "theme")
ACTIONS = [
    name
    for name in DANGER_LEVELS
    if name not in (*READS_OR_PREPARES, *HAS_NO_STORED_EFFECT, "preview")
]
QUERIES = {
    "favourite": "?key=/guarded/key",
    "undo_put": "?key=/guarded/key&mod={newest}&to={revision}",
}
"""Queries that replace those in `DANGER_LEVELS`."""
MAY_CHANGE_NOTHING = {
    # These need more members, an alarm, a client, a file, a job or a silence. So only their reports
    # of a refusal are checked here.
    *("promote_member", "move_leader", "remove_member", "disarm", "end_client", "snapshot_key"),
    *("upload_snapshot", "upload_snapshot_piece", "remove_upload", "remove_backup"),
    *("new_snapshot_directory", "abort_job", "stop_key_job", "end_silence", "etcd_sign_out"),
}


@pytest.fixture(scope="module")
def member(tmp_path_factory) -> Iterator[ServerProcess]:
    directory = tmp_path_factory.mktemp("outcomes")
    with running_cluster(KEYDECK, directory, flags=["--bcrypt-cost=4"]) as [server]:
        with server.client() as client:
            for name, role in (("root", "root"), ("carl", "shop")):
                client.add_user(name, PASSWORD)
                client.add_role(role)
                client.grant_role(name, role)
            client.grant_permission("shop", "read", b"/shop/", b"/shop0")
        yield server
        clients.close()


@pytest.fixture
def root(member: ServerProcess) -> Iterator[Client]:
    """A client of a cluster with authentication, in which the changes of earlier tests that would
    get in the way are reverted."""
    config = ClientConfig((member.client_endpoint,), user="root", password=PASSWORD)
    with Client(config) as connected:
        client = connected.with_options(timeout_seconds=CALL_SECONDS_MAX)
        client.enable_auth()
        for remove in (partial(client.delete_user, "ada"), partial(client.delete_role, "readers")):
            with suppress(CallFailed):
                remove()
        client.add_user("ada", PASSWORD)
        client.add_role("readers")
        client.grant_permission("readers", "read", b"/app/", b"/app0")
        client.delete(b"/", prefix=True)
        for lease in client.list_leases().leases:  # or its expiry would look like a write
            with suppress(CallFailed):
                client.revoke_lease(lease.ID)
        yield client
        for listed in client.list_members().members:
            if listed.isLearner:
                client.remove_member(listed.ID)


@pytest.fixture
def objects(db, member, root: Client, settings, tmp_path, monkeypatch) -> dict[str, str]:
    """The texts that the pages in `DANGER_LEVELS` and `CASES` refer to."""
    settings.CONSOLE_DIR, settings.SNAPSHOT_DIR = tmp_path, tmp_path / "snapshots"
    settings.OIDC_ISSUER = "http://127.0.0.1:1"
    monkeypatch.setattr(runner, "launch", lambda job: runner.execute(job.pk))
    endpoint = member.client_url
    Cluster.objects.create(
        slug="local",
        name="local",
        endpoints=endpoint,
        etcd_user="root",
        etcd_password_encrypted=encryption.encrypt(PASSWORD),
    )
    Cluster.objects.create(slug="personal", name="personal", endpoints=endpoint, asks_sign_in=True)
    NotificationTarget.objects.create(pk=1, name="on call", level_min=1)
    store = Store(root)
    revision = store.put_all(dict.fromkeys(KEYS, b"1"))
    store.put_all(dict.fromkeys(KEYS, b"2"))
    return {
        "new": f"n{uuid4().hex[:8]}",
        "endpoint": endpoint,
        "revision": str(revision),
        "newest": str(revision + 1),
        "lease": f"{store.grant_lease(6000):x}",
        "member": f"{root.list_members().members[0].ID:x}",
        "learner": "4d",
        "account": str(make_account("bea").pk),
    }


@pytest.fixture
def admin(objects) -> Browser:
    clear_sampler_cache()
    browser = browser_of(Account.objects.create("root", PASSWORD, is_admin=True))
    for _ in range(2):  # the second request stores the ID that the cluster has reported
        browser.get("/c/local/keys")
    return browser


def connect_as(user: str) -> None:
    cluster = Cluster.objects.get(slug="local")
    cluster.etcd_user = user
    cluster.save()


def cluster_state(root: Client) -> dict[str, Any]:
    return {
        "revision": root.revision(),
        "leases": sorted(lease.ID for lease in root.list_leases().leases),
        "members": list(root.list_members().members),
        "auth": (status := root.auth_status()).enabled and status.authRevision,
    }


def console_state(browser: Browser) -> dict[str, Any]:
    models = apps.get_app_config("console").get_models()
    logs = LOGS - {"VisitedKey"}  # it also has the favourites
    state = {one: list(one.objects.values()) for one in models if one.__name__ not in logs}
    return state | {"session": sorted(set(browser.session.keys()) - {"_messages"})}


def open_form(browser: Browser, name: str, objects) -> Callable[[], HttpResponse]:
    """Open the page of a route, and return a function that submits its form with correct input."""
    given = {"cluster": "local", "slug": "personal", "job": 1} | objects
    [(_, parameters)] = get_resolver().reverse_dict[name][0]
    query = QUERIES.get(name, DANGER_LEVELS[name].query).format(**objects)
    url = reverse(name, args=[given.get(one, given["account"]) for one in parameters]) + query
    page_url, fields = url, DANGER_LEVELS[name].fields
    if name in CASES and not fields:
        page_url = url if query else CASES[name].page.format(**objects)
        fields = CASES[name].correct
    values = {field: filled(value, objects) for field, value in fields.items()}
    values |= {"reason": "a good one", "confirm": "local"}
    for form in forms_of(browser.get(page_url, follow=True)):
        if form.is_post and form.route == name:
            hidden = [control["name"] for control in form.controls("[type=hidden]")]
            typed = {field: value for field, value in values.items() if field not in hidden}
            return partial(form.submit, browser, typed)
    return partial(browser.post, url, values)


def submit_and_check(browser: Browser, root: Client, submit: Callable[[], HttpResponse]) -> bool:
    """Submit a form, compare the reports with what has changed, and return whether anything has."""
    browser.get("/guides")  # shows earlier toasts
    AuditRow.objects.all().delete()
    cluster_before, console_before = cluster_state(root), console_state(browser)
    response = submit()
    assert response.status_code != 500
    has_written = cluster_state(root) != cluster_before
    has_changed = has_written or console_state(browser) != console_before
    toasts = [one.message for one in get_messages(response.wsgi_request) if one.level == SUCCESS]
    done = list(AuditRow.objects.filter(outcome="done").values_list("action", "target"))
    assert has_changed or not (toasts or done), f"nothing changed, but: {toasts} {done}"
    assert done or not has_written, "the audit log lacks a write"
    return has_changed


@pytest.mark.parametrize("name", ACTIONS)
def test_action_reports_success_only_if_it_has_changed_something(
    name: str, admin: Browser, root: Client, objects
) -> None:
    if name == "enable_auth":
        root.disable_auth()
    elif name == "remove_sample_data":
        open_form(admin, "sample_data", objects)()
    submit = open_form(admin, name, objects)
    has_changed = False
    if rule_of(name).writes and name != "enable_auth":
        connect_as("carl")
        has_changed = submit_and_check(admin, root, submit)  # leases need no permission
        connect_as("root")
    has_changed |= submit_and_check(admin, root, submit)
    if name != "update_member":  # the cluster applies the same addresses again
        submit_and_check(admin, root, submit)
    assert has_changed or name in MAY_CHANGE_NOTHING


PREVIEWS = {
    "delete_keys": {"prefix": "/shop/"},
    "move_keys": {"prefix": "/shop/", "target": "/new/"},
    "copy_keys": {"prefix": "/app/", "target": "/shop/", "deletes": "on"},
    "restore_keys": {"prefix": "/shop/", "revision": "{revision}"},
    "import_keys": {"prefix": "/shop/", "file": b'{"a": 3, "c": 3}'},
}


@pytest.mark.parametrize("case", ["root", "limited", "concurrent"])
@pytest.mark.parametrize("name", PREVIEWS)
def test_job_reports_the_keys_that_it_has_written(
    name: str, case: str, admin: Browser, root: Client, objects
) -> None:
    fields = {field: filled(value, objects) for field, value in PREVIEWS[name].items()}
    if "file" in fields:
        fields["file"] = io.BytesIO(fields["file"])
    url = reverse(name, args=["local"])
    preview = admin.post(url, fields | {"source": "cluster:local"}, follow=True)
    if name == "copy_keys":  # it deletes all keys of the target
        preview = previews.press(admin, preview, "Accept")
    if case == "limited":
        connect_as("carl")
    elif case == "concurrent":
        root.put(b"/shop/a", b"theirs")
    before = {kv.key: kv.value for kv in root.range(b"/", b"0").kvs}
    previews.apply(admin, preview)
    after = {kv.key: kv.value for kv in root.range(b"/", b"0").kvs}
    changed = {key for key, _ in before.items() ^ after.items()}
    assert bool(changed) == (case == "root")

    jobs = admin.get(reverse("jobs", args=["local"]))
    done = AuditRow.objects.filter(outcome="done", revision_after__isnull=False)
    assert bool(select(jobs, "#jobs .chip.ok")) == done.exists() == bool(changed)
    if changed:
        effect = text_of(jobs, "#jobs [data-fact=effect]")
        assert effect == done.get().detail
        assert sum(numbers(effect)) * (2 if name == "move_keys" else 1) == len(changed)


@pytest.mark.parametrize("kind", ["ndjson", "yaml"])
@pytest.mark.parametrize(("user", "audited"), [("root", "all keys"), ("carl", "under /shop/")])
def test_audit_log_names_the_range_that_was_exported(admin: Browser, kind, user, audited) -> None:
    connect_as(user)
    data = admin.get(reverse("export_keys", args=["local"]), {"format": kind}).getvalue()
    exported = tuple(entry.key for entry in read_entries(io.BytesIO(data), kind))
    assert exported == (KEYS if user == "root" else KEYS[-2:])
    assert AuditRow.objects.get(action="export keys").target == audited


def test_audit_log_names_only_the_selected_keys_that_were_exported(admin: Browser, root) -> None:
    url = reverse("export_selected", args=["local"])
    root.delete(b"/shop/b")
    data = admin.post(url, {"key": ["/shop/a", "/shop/b"]}).getvalue()
    assert [entry.key for entry in read_entries(io.BytesIO(data), "ndjson")] == [b"/shop/a"]
    assert AuditRow.objects.get(action="export keys").target == "/shop/a"


@pytest.mark.parametrize("name", ["export_selected", "key_raw"])
def test_refused_download_is_not_audited_as_done(name: str, admin: Browser, root) -> None:
    root.put(b"/zone/key", b"v")
    url = reverse(name, args=["local"])
    send = admin.get if name == "key_raw" else admin.post
    for user in ("carl", "root"):
        connect_as(user)
        response = send(url, {"key": ["/shop/a", "/zone/key"]})
        is_sent = "attachment" in response.get("Content-Disposition", "")
        assert is_sent == (user == "root") == AuditRow.objects.filter(outcome="done").exists()

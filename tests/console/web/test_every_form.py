"""Every form survives a mistake: nothing is stored, the error is in view, and the input is kept.

The forms are found by opening every route. A new form that posts typed input needs an entry in
support/form_cases.py. Forms that only read, such as filters, are tried with malformed text anyway.
The fields that confirm a dangerous action are tested in test_confirmations.py.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from uuid import uuid4

import pytest
from django.apps import apps
from django.http import HttpResponse
from django.test import Client as Browser
from django.urls import NoReverseMatch, reverse

from console.cluster_api.client_pool import clients
from console.jobs import runner
from console.models import Account, AuditRow, Cluster, ContinuousBackup
from kvserver.client import Client, ClientConfig
from tests.console.support.accounts import browser_of, make_account
from tests.console.support.form_cases import (
    CASES,
    LOGS,
    MALFORMED,
    PASSWORD,
    filled,
)
from tests.console.support.health import clear_sampler_cache
from tests.console.support.html_forms import HtmlForm, Values, error_with_focus, form_with, forms_of
from tests.console.support.pages import errors, select, texts
from tests.console.support.routes import OBJECTS, ROUTES, rule_of
from tests.console.support.store import Store
from tests.support.access.certificates import Authority
from tests.support.members.clusters import running_cluster
from tests.support.members.servers import KEYDECK, ServerProcess

pytestmark = pytest.mark.integration


TESTED_ELSEWHERE = {
    "upload_snapshot",  # a job checks the file (pages/backups/test_uploads.py)
}
CONFIRMATION_FIELDS = {"confirm", "reason"}
SETTINGS = ["account", "edit_cluster", "backup_settings"]
NOT_SETTINGS = {"is_replaced"}
"""Checkboxes that request an action, and so are clear when the form is opened again."""
CLIENT = Authority().issue_client("ada")
OTHER_TEXTS = {
    "name": {"name": "renamed"},
    "endpoints": {
        "endpoints": "https://127.0.0.1:1\nhttps://127.0.0.1:2",
        "etcd_user": "ada",
        "etcd_password": PASSWORD,
    },
    "etcd_user": {"etcd_user": "bea", "etcd_password": PASSWORD},
    "etcd_password": {"etcd_password": PASSWORD},
    "tls_ca": {"tls_ca": Authority().certificate.decode().strip(), "etcd_password": PASSWORD},
    "tls_certificate": {
        "tls_certificate": CLIENT.certificate.decode().strip(),
        "tls_key": CLIENT.key.decode(),
    },
    "tls_key": {"tls_key": CLIENT.key.decode()},
    "tls_server_name": {"tls_server_name": "localhost", "etcd_password": PASSWORD},
}
"""The input that changes each text setting."""


@pytest.fixture(scope="module")
def member(tmp_path_factory) -> Iterator[ServerProcess]:
    directory = tmp_path_factory.mktemp("forms")
    with running_cluster(KEYDECK, directory, flags=["--bcrypt-cost=4"]) as [server]:
        with server.client() as client:
            client.add_user("ada", PASSWORD)
            client.add_role("readers")
            client.grant_permission("readers", "read", b"/app/", b"/app0")
        yield server
        clients.close()


@pytest.fixture
def store(member: ServerProcess) -> Iterator[Store]:
    with member.client() as client:
        yield Store(client)
        if "root" in client_of_root(member, Client.list_users).users:
            client_of_root(member, Client.disable_auth)
            client.delete_user("root")


def client_of_root(member: ServerProcess, call):
    with Client(ClientConfig((member.client_endpoint,), user="root", password=PASSWORD)) as root:
        return call(root)


@pytest.fixture
def objects(db, member, store: Store, settings, tmp_path, monkeypatch) -> dict[str, str]:
    settings.SNAPSHOT_DIR = tmp_path
    settings.OIDC_ISSUER = "http://127.0.0.1:1"
    monkeypatch.setattr(runner, "launch", lambda job: None)
    clear_sampler_cache()
    endpoint = member.client_url
    Cluster.objects.create(slug="local", name="local", endpoints=endpoint)
    Cluster.objects.create(slug="personal", name="personal", endpoints=endpoint, asks_sign_in=True)
    Cluster.objects.filter(slug="personal").update(etcd_password_encrypted="stored")
    lease = store.grant_lease(6000)
    store.put(b"/app/leased", b"1", lease)
    revision = store.put_all({b"/app/config": b"1", b"/app/flags": b"1"})
    store.put(b"/app/config", b"2")
    return {
        "new": f"n{uuid4().hex[:8]}",
        "endpoint": endpoint,
        "revision": str(revision),
        "lease": f"{lease:x}",
        "member": f"{store.client.list_members().members[0].ID:x}",
        "account": str(make_account("bea").pk),
    }


@pytest.fixture
def admin(objects) -> Browser:
    browser = browser_of(Account.objects.create("root", PASSWORD, is_admin=True))
    for _ in range(2):  # the second request stores the ID that the cluster has reported
        browser.get("/c/local/keys")
        browser.get("/c/personal/sign-in")
    return browser


def stored_state(store: Store) -> dict[str, object]:
    client = store.client
    state = {
        "revision": store.revision(),
        "leases": sorted(lease.ID for lease in client.list_leases().leases),
        "users": list(client.list_users().users),
        "roles": [client.get_role(name).perm for name in client.list_roles().roles],
    }
    for model in apps.get_app_config("console").get_models():
        if model.__name__ not in LOGS:
            state[model.__name__] = list(model.objects.values())
    return state


def open_case(route: str, browser: Browser, objects) -> tuple[HtmlForm, Values]:
    """Open the form of a case, and return it with its correct input."""
    case = CASES[route]
    correct = {name: filled(value, objects) for name, value in case.correct.items()}
    page = browser.get(filled(case.page, objects))
    return form_with(page, next(iter(correct)), route.split()[0]), correct


def is_secret(control) -> bool:
    return control.get("type") in ("password", "file") or control["name"] == "tls_key"


def shown_again(page: HttpResponse, form: HtmlForm, entered: Values, name: str) -> HtmlForm:
    """Return the form on the page, after checking that it has kept the input, and that it asks
    again for the secrets."""
    again = form_with(page, name, form.route)
    kept = again.values()
    secrets = {control["name"] for control in again.controls() if is_secret(control)}
    for field, value in entered.items():
        if field not in secrets:
            assert kept.get(field, "").replace("\r\n", "\n") == value, f"{field} was lost"
        elif value:
            assert not kept.get(field), f"{field} was sent back"
            assert select(page, f"#{field}_notes [data-state=emptied]"), f"{field} isn't asked for"
    return again


@pytest.mark.parametrize(
    ("route", "name", "mistake"),
    [
        pytest.param(route, name, mistake, id=f"{route}-{name}-{mistake[:12]}")
        for route, case in CASES.items()
        for name, mistake in case.mistakes
    ],
)
def test_mistake_is_shown_at_its_field_and_can_be_corrected(
    route: str, name: str, mistake, admin: Browser, store: Store, objects
) -> None:
    browser = Browser() if route == "login" else admin
    form, correct = open_case(route, browser, objects)
    entered = correct | {name: filled(mistake, objects)}
    before = stored_state(store)
    page = form.submit(browser, entered)
    assert stored_state(store) == before
    again = shown_again(page, form, entered, name)
    assert error_with_focus(page) == name

    secrets = {each["name"] for each in again.controls() if is_secret(each)} & correct.keys()
    corrected = again.submit(browser, {each: correct.get(each, "") for each in {name, *secrets}})
    assert corrected.status_code < 400, texts(corrected, "main .error, main [role=alert]")
    assert not errors(corrected)


def addresses(objects: dict[str, str]) -> Iterator[str]:
    """An address of each page, except for those that need a job, a preview or a snapshot."""
    yield from (filled(case.page, objects) for case in CASES.values())
    for route in ROUTES:
        if "GET" not in rule_of(route).methods or route.startswith("sso_"):
            continue
        for address in OBJECTS.get(route, [])[:2]:
            with suppress(KeyError):
                yield address.format(**objects)
        for arguments in () if route in OBJECTS else ([], ["local"]):
            with suppress(NoReverseMatch):
                yield reverse(route, args=arguments)


@pytest.fixture
def all_forms(admin: Browser, objects) -> list[HtmlForm]:
    """One of each form that has typed fields or settings."""
    ContinuousBackup.objects.create(cluster=Cluster.objects.get(slug="local"), is_on=True)
    found = {}
    for address in dict.fromkeys(addresses(objects)):
        page = (Browser() if address == "/login" else admin).get(address)
        for form in [] if page.streaming else forms_of(page):
            if form.typed_names() or "shown" in form.values():
                found.setdefault((form.route, form.is_post, *form.typed_names()), form)
    return list(found.values())


def test_every_form_has_a_case_or_survives_malformed_text(
    all_forms: list[HtmlForm], admin: Browser, subtests
) -> None:
    posted = [form for form in all_forms if form.is_post]
    typed = {form.route for form in posted if set(form.typed_names()) - CONFIRMATION_FIELDS}
    assert typed - TESTED_ELSEWHERE <= CASES.keys()
    assert {form.route for form in posted if form.values().get("shown")} == {
        *SETTINGS,
        "new_cluster",
    }
    for form in all_forms:
        for name in [] if form.is_post else form.typed_names():
            with subtests.test(f"{form.route}-{name}"):
                # Browsers don't send a form whose required fields are empty.
                required = [each["name"] for each in form.controls("[required]")]
                entered = {each: form.values()[each] or "1" for each in required}
                page = form.submit(admin, entered | {name: MALFORMED})
                shown_again(page, form, {name: MALFORMED}, name)
                if page.status_code != 200 or errors(page):
                    assert error_with_focus(page)


@pytest.mark.parametrize("route", ["edit_key", "rename_key", "duplicate_key"])
def test_form_of_a_key_that_has_changed_stores_nothing_and_keeps_the_input(
    route: str, admin: Browser, store: Store, objects
) -> None:
    form, correct = open_case(route, admin, objects)
    store.put(b"/app/config", b"changed by another client")
    before = stored_state(store)
    page = form.submit(admin, correct | {"step": "put"})
    assert stored_state(store) == before
    assert page.status_code == 409
    assert objects["new"] in page.text


@pytest.mark.parametrize("route", SETTINGS)
def test_outdated_settings_are_refused_in_view(route: str, admin, store: Store, objects) -> None:
    form, correct = open_case(route, admin, objects)
    assert form.submit(admin, correct).status_code == 302
    before = stored_state(store)
    page = form.submit(admin, {})
    assert stored_state(store) == before
    assert error_with_focus(page) == "form"


def other_input(form: HtmlForm, control) -> Values:
    """Input that changes the setting of a control."""
    name = control["name"]
    current = form.values().get(name)
    if control.get("type") == "checkbox":
        return {name: None if current else "on"}
    if control.get("type") == "number":
        return {name: str(int(current) + 1)}
    options = select(control, "option") or form.controls(f"[type=radio][name='{name}']")
    others = [{name: option["value"]} for option in options if option["value"] != current]
    return others[-1] if others else OTHER_TEXTS[name]


def label_of(form: HtmlForm, control) -> str:
    if control.get("type") == "radio":
        return texts(control.find_parent("fieldset"), "legend")[0]
    label = control.find_parent("label") or select(form.page, f"[for='{control['id']}']")[0]
    return " ".join(label.text.split())


@pytest.mark.parametrize("route", SETTINGS)
def test_saved_setting_appears_in_the_form_and_in_the_audit_log(
    route: str, admin: Browser, objects
) -> None:
    form, _ = open_case(route, admin, objects)
    visible = form.controls("input:not([type=hidden]), select, textarea")
    controls = {each["name"]: each for each in visible if each["name"] not in NOT_SETTINGS}
    for name, control in controls.items():
        AuditRow.objects.all().delete()
        entered = other_input(form, control)
        saved = form.submit(admin, entered)
        assert saved.status_code == 302, texts(saved, "main .error")
        form, _ = open_case(route, admin, objects)
        shown = form.values().get(name)
        expected = "" if is_secret(control) else entered[name]
        assert (shown and shown.replace("\r\n", "\n")) == expected, name
        [detail] = AuditRow.objects.values_list("detail", flat=True)
        assert PASSWORD not in detail and "PRIVATE KEY" not in detail
        named = {each for each in controls if f"{label_of(form, controls[each])}:" in detail}
        assert named == entered.keys(), detail

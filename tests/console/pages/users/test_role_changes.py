"""What the pages that give or take away access ask, show and record."""

from __future__ import annotations

import pytest
from django.test import Client as Browser

from console.cluster_api import Reader, auth
from console.models import Account, AuditRow, Cluster
from tests.console.support.accounts import browser_of, make_account
from tests.console.support.html_forms import error_with_focus, forms_of
from tests.console.support.pages import fact, links, select, states, texts, toast
from tests.console.support.users import last_row, url

pytestmark = pytest.mark.integration

TEAM = {"name": "pay", "key": "/pay/", "kind": "readwrite"}
ON_APP = {"name": "app", "key": "/app/"}


@pytest.fixture(autouse=True)
def amy(auth_admin) -> None:
    auth_admin.role("app", (2, b"/app/", b"/app0"))
    auth_admin.role("other")
    auth_admin.user("amy", "app")


def confirm(browser: Browser, page, **entered: str):
    [form] = [form for form in forms_of(page) if form.is_post]
    return form.submit(browser, entered)


@pytest.mark.parametrize(
    ("view", "query", "needs_name"),
    [
        ("user_role", {"do": "grant", "user": "amy", "role": "root"}, True),
        ("user_role", {"do": "grant", "user": "amy", "role": "other"}, False),
        ("user_role", {"do": "revoke", "user": "amy", "role": "app"}, True),
        ("revoke_permission", ON_APP | {"range_end": "/app0"}, True),
        ("grant_permission", ON_APP | {"shape": "prefix", "kind": "read"}, True),
        ("grant_permission", ON_APP | {"shape": "key", "kind": "read"}, False),
        ("team_access", ON_APP | {"kind": "read"}, True),
        ("team_access", TEAM, False),
    ],
)
def test_production_requires_its_name_to_grant_root_or_to_take_access_away(
    admin, view: str, query: dict[str, str], needs_name: bool
) -> None:
    Cluster.objects.update(environment=Cluster.Environment.PRODUCTION)
    page = admin.get(url(view, **query))
    assert bool(select(page, "#confirm")) == needs_name
    if needs_name:
        page = confirm(admin, page, confirm="two")
        assert (page.status_code, error_with_focus(page)) == (422, "confirm")
        assert "stale" not in states(page) and not AuditRow.objects.exists()
    confirm(admin, page, **({"confirm": "one"} if needs_name else {}))
    assert last_row().outcome == "done"


def test_revoke_link_of_a_second_tab_never_grants_the_role(admin, cluster) -> None:
    [link] = select(admin.get(url("etcd_user", name="amy")), "[aria-label='Revoke app']")
    dialog = admin.get(link["href"])
    confirm(admin, dialog)
    opened = admin.get(link["hx-get"], headers={"HX-Request": "true", "HX-Target": "dialog"})
    assert opened["HX-Redirect"] == url("etcd_user", name="amy")
    assert toast(admin.get(opened["HX-Redirect"]), "info") == "amy doesn't have the role app."
    assert confirm(admin, dialog)["Location"] == url("etcd_user", name="amy")
    assert not auth.user(Reader(cluster), "amy").roles
    assert AuditRow.objects.count() == 1


@pytest.mark.parametrize(("view", "listing"), [("etcd_user", "users"), ("etcd_role", "roles")])
def test_page_of_a_deleted_user_or_role_links_to_the_list(admin, view: str, listing: str) -> None:
    page = admin.get(url(view, name="ghost"))
    assert page.status_code == 404
    assert url(listing) in links(select(page, "#error-page")[0])


def test_audit_row_of_a_narrowed_permission_names_the_replaced_one(admin) -> None:
    confirm(admin, admin.get(url("grant_permission", **ON_APP, shape="prefix", kind="read")))
    assert last_row().detail == "replaces read and write"


def test_check_for_empty_passwords_records_nothing_while_authentication_is_off(admin) -> None:
    assert "auth-off" in states(admin.post(url("try_passwords")))
    assert not AuditRow.objects.exists()


def test_team_preview_names_other_roles_and_disabled_accounts(auth_admin, cluster) -> None:
    auth_admin.user("ops", "root", "other")
    make_account("bea")
    Account.objects.update(is_active=False)
    auth_admin.enable()
    Cluster.objects.update(asks_sign_in=True)
    root = browser_of(make_account("root"))
    root.post(url("etcd_sign_in"), {"user": "root", "password": "root's"})
    page = root.get(url("team_access", **TEAM, users="ops, new", people="bea, carl"))
    assert texts(page, "[data-state=other-roles] .mono") == ["ops", "other", "root"]
    assert texts(page, "[data-state=disabled-account] b") == ["bea"]
    page = root.get(url("team_access", **ON_APP, kind="readwrite", users="amy"))
    assert "other-roles" not in states(page)

    confirm(root, root.get(url("team_access", **TEAM, people="carl")))
    assert "saved-password" in states(root.get(url("user_password", name="carl")))
    assert "saved-password" not in states(root.get(url("user_password", name="amy")))


def test_users_as_the_team_form_shows_them_can_be_typed_back(admin, auth_admin, cluster) -> None:
    names = ["team lead", "CORP\\bea", "CN=a,O=b", "x;y", "two  spaces", " edge"]
    for name in names:
        auth_admin.user(name)
    shown = fact(admin.get(url("team_access")), "existing-users")
    confirm(admin, admin.get(url("team_access", **TEAM, users=shown)))
    reader = Reader(cluster)
    users = auth.users(reader, auth.user_names(reader))
    assert {user.name: "pay" in user.roles for user in users} == dict.fromkeys(
        [*names, "amy"], True
    )


def test_team_names_are_separated_by_commas_or_semicolons(admin, cluster) -> None:
    confirm(admin, admin.get(url("team_access", **TEAM, users="team lead; ops ,amy,")))
    assert sorted(auth.user_names(Reader(cluster))) == ["amy", "ops", "team lead"]


def test_link_to_grant_a_deleted_role_says_that_it_is_gone(admin, auth_admin) -> None:
    auth_admin.user("newcomer")
    for role, status in (("deleted", 404), ("root", 200)):
        assert (
            admin.get(url("user_role", do="grant", user="newcomer", role=role)).status_code
            == status
        )

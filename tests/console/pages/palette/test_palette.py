"""The command palette: its targets for each role and query."""

from __future__ import annotations

import html
import re

import pytest
from django.test import Client as Browser
from django.urls import NoReverseMatch, reverse

from console.domain.roles import Role
from console.models import Account, Cluster
from console.pages.palette.targets import groups
from console.web.visits import RECENT_MAX, remember, visited_keys
from tests.console.support.accounts import browser_of, make_account
from tests.console.support.hostile import HOSTILE
from tests.console.support.pages import compact, links, numbers, select, text_of, texts
from tests.console.support.routes import ROUTES, rule_of
from tests.console.support.store import Store
from tests.support.tiers import sampled

pytestmark = pytest.mark.django_db


def options(browser: Browser, query: str = "", name: str = "palette") -> dict[str, str]:
    """Return the URL of each palette option by its label, in order."""
    args = [] if name == "palette" else ["one"]
    response = browser.get(reverse(name, args=args), {"q": query}, headers={"HX-Request": "true"})
    assert response.status_code == 200
    found = re.findall(
        r'role="option"[^>]*href="([^"]*)".*?<span[^>]*>(.*?)</span>', compact(response.text)
    )
    return {html.unescape(label): html.unescape(url) for url, label in found}


def test_palette_lists_the_permitted_pages(as_viewer, cluster) -> None:
    other = Cluster.objects.create(slug="two", name="two", endpoints="http://127.0.0.1:1")
    found = options(as_viewer)
    assert found["Keys"] == reverse("keys", args=["one"])
    assert found["Watch"] == reverse("watch", args=["one"])
    assert not {"Maintenance", "Accounts", "New key", other.name} & found.keys()


@pytest.mark.integration
def test_palette_offers_what_the_role_allows(as_editor, as_admin) -> None:
    assert "New key" in options(as_editor)
    assert {"Maintenance", "Accounts", "New connection"} <= options(as_admin).keys()
    Cluster.objects.update(is_read_only=True)
    assert "New key" not in options(as_editor)


NOT_IN_PALETTE = {
    # Sign-in, redirects and parts of other pages
    *("home", "login", "sso_start", "sso_end", "etcd_sign_in", "palette", "palette_keys"),
    *("cluster_alerts", "key_tree", "key_revisions", "palette_search"),
    # Pages about one object, which its own page links to
    *("key", "key_raw", "key_history", "key_access", "edit_key", "delete_key", "rename_key"),
    *("duplicate_key", "restore_key", "delete_keys", "restore_previous", "free_space", "disarm"),
    *("remove_backup", "browse_snapshot", "snapshot_key", "end_client", "start_member"),
    *("promote_member", "update_member", "remove_member", "move_leader", "etcd_user"),
    *("delete_user", "user_password", "user_role", "etcd_role", "delete_role"),
    *("grant_permission", "revoke_permission", "member", "remove_recipient"),
    # Pages that continue a history, which links to them
    *("backup_history", "backup_revision", "backup_restore"),
}


def test_palette_misses_no_page(as_admin) -> None:
    offered = set(options(as_admin).values())
    missing = []
    for name in ROUTES.keys() - NOT_IN_PALETTE:
        is_page = "GET" in rule_of(name).methods and not name.endswith(("_live", "_progress"))
        if is_page and not ROUTES[name].pattern.converters:
            try:
                url = reverse(name)
            except NoReverseMatch:
                url = reverse(name, args=["one"])
            missing += [name] * (url not in offered)
    assert missing == []


@pytest.mark.parametrize(
    ("query", "route"),
    [
        *((word, "snapshots") for word in ("backup", "snapshot")),
        ("restore", "restore_keys"),
        ("defrag", "maintenance"),
        ("compact", "maintenance"),
        ("compare", "copy_keys"),
    ],
)
def test_palette_finds_actions_by_common_words(as_admin, query, route) -> None:
    assert next(iter(options(as_admin, query).values())).startswith(reverse(route, args=["one"]))


def test_palette_entry_must_match_every_word_of_the_query(as_admin) -> None:
    assert list(options(as_admin, "new lease")) == []
    assert list(options(as_admin, "lea gr")) == ["Grant lease"]


@pytest.mark.parametrize(
    ("query", "label", "route", "number"),
    [
        ("42", "Revision 42", "revision", 42),
        ("rev 42", "Revision 42", "revision", 42),
        ("revision 007", "Revision 7", "revision", 7),
        ("694d71ddacfda227", "Lease 694d71ddacfda227", "lease", "694d71ddacfda227"),
        ("lease 1F", "Lease 1f", "lease", "1f"),
        ("9223372036854775807", "Revision 9223372036854775807", "revision", 2**63 - 1),
    ],
)
def test_palette_offers_revision_and_lease_links_for_a_typed_number(
    as_viewer, query, label, route, number
) -> None:
    assert options(as_viewer, query)[label] == reverse(route, args=["one", number])


@pytest.mark.parametrize("query", ["0", "9223372036854775808", "beef", "lease 0", "r", "1" * 30])
def test_palette_offers_no_revision_or_lease_for_invalid_numbers(as_viewer, query) -> None:
    assert not [label for label in options(as_viewer, query) if label.startswith(("Rev", "Lease "))]


def test_palette_finds_guides_and_their_sections(as_viewer) -> None:
    assert next(iter(options(as_viewer, "tls").values())) == reverse("guide", args=["tls"])
    assert options(as_viewer, "turn on tls")["Turn on TLS in an existing cluster"].endswith(
        "#turn-on-tls-in-an-existing-cluster"
    )


def test_palette_finds_other_clusters_by_name(as_admin, cluster) -> None:
    Cluster.objects.create(slug="two", name="second", endpoints="http://127.0.0.1:1")
    assert options(as_admin, "second") == {"second": reverse("overview", args=["two"])}
    assert "one" not in options(as_admin, "switch")


def test_palette_finds_keys_by_exact_name_and_by_prefix(
    as_viewer, store: Store, prefix: bytes
) -> None:
    text = prefix.decode()
    for key in (b"a", b"a/1", b"a/2", b"b"):
        store.put(prefix + key, b"v")
    found = options(as_viewer, text + "a", "palette_keys")
    *keys, everything = found
    assert keys == [text + "a", text + "a/1", text + "a/2"]
    assert found[everything] == reverse("keys", args=["one"]) + f"?prefix={text}a"
    assert 3 in numbers(everything)
    assert found[text + "a"].startswith(reverse("key", args=["one"]))
    assert options(as_viewer, text + "zzz", "palette_keys") == {}


@pytest.mark.parametrize("words", ["pool/max-conn", "pool/max-conn ", "pool  conn"])
def test_palette_finds_keys_by_any_parts_of_their_name(
    as_viewer, store: Store, prefix: bytes, words: str
) -> None:
    store.put(prefix + b"pool/Max-Conn", b"v")
    part = f"{prefix.decode()[3:]}{words}"
    page = as_viewer.get(reverse("palette_keys", args=["one"]), {"q": part})
    found = []
    while steps := select(page, "[hx-get]"):
        page = as_viewer.get(steps[0]["hx-get"])
        found += texts(page, ".mono")
    assert found == [f"{prefix.decode()}pool/Max-Conn"]


@pytest.mark.parametrize(("key", "value"), sampled(HOSTILE.items(), 4))
def test_palette_escapes_hostile_keys(as_viewer, store, prefix, key, value) -> None:
    store.put(prefix + key, value)
    response = as_viewer.get(reverse("palette_keys", args=["one"]), {"q": prefix.decode()})
    for bad in ("<script>alert", "<img src=x", "\u202e", "\x00"):
        assert bad not in response.text
    page = as_viewer.get(reverse("palette"), {"q": "<script>alert(1)</script>"})
    assert "<script>alert" not in page.text


@pytest.mark.integration
def test_unreachable_cluster_does_not_delay_the_palette(as_admin, cluster) -> None:
    Cluster.objects.update(endpoints="http://127.0.0.1:1")
    assert "Audit log" in options(as_admin, "audit")
    response = as_admin.get(reverse("palette_keys", args=["one"]), {"q": "a"})
    assert "connection refused" in response.text
    page = as_admin.get(reverse("palette"), {"q": "a"})
    assert page.status_code == 200
    assert "connection refused" in page.text
    assert "Retry" in page.text


def test_palette_explains_an_invalid_key(as_viewer) -> None:
    response = as_viewer.get(reverse("palette_keys", args=["one"]), {"q": "\\"})
    assert "\\" in text_of(response, ".nothing") and not links(response)


def test_palette_is_a_full_page_without_scripts(as_viewer, store: Store, prefix: bytes) -> None:
    store.put(prefix + b"a", b"v")
    text = as_viewer.get(reverse("palette"), {"q": prefix.decode()}).text
    assert "<h1>Go to</h1>" in text
    assert f"{prefix.decode()}a</a>" in text
    assert "No matches" not in text
    assert f"/c/one/keys/search?q={prefix.decode()}" in links(text)


def test_palette_without_a_cluster_offers_only_the_pages_that_need_none(db) -> None:
    account = make_account("nobody")
    assert [group.label for group in groups(account, [], None, "")] == ["Pages"]
    assert list(options(browser_of(account))) == ["Clusters", "Alerts", "Guides", "Change password"]


def test_palette_does_not_query_a_cluster_that_the_account_has_no_role_on(
    as_viewer, cluster
) -> None:
    Cluster.objects.create(slug="two", name="two", endpoints="http://127.0.0.1:1")
    response = as_viewer.get(reverse("palette_keys", args=["two"]), {"q": "a"})
    assert response.status_code == 404
    found = as_viewer.get(reverse("palette"), {"cluster": "two"}, headers={"HX-Request": "1"})
    assert reverse("keys", args=["one"]) in found.text
    assert Account.objects.get(username="vera").role_on(cluster) is Role.VIEWER


@pytest.mark.integration
def test_palette_lists_favourites_and_recent_keys_first(
    as_viewer, store: Store, prefix: bytes
) -> None:
    first, second = prefix + b"first", prefix + b"second"
    for key in (first, second):
        store.put(key, b"v")
        assert as_viewer.get(reverse("key", args=["one"]), {"key": key.decode()}).status_code == 200
    assert list(options(as_viewer))[:2] == [second.decode(), first.decode()]

    mark = f"{reverse('favourite', args=['one'])}?key={first.decode()}&is=key"
    assert as_viewer.post(mark).status_code == 302
    folder = f"{reverse('favourite', args=['one'])}?key={prefix.decode()}&is=prefix"
    assert as_viewer.post(folder).status_code == 302
    found = options(as_viewer)
    assert list(found)[:3] == [prefix.decode(), first.decode(), second.decode()]
    assert found[prefix.decode()].startswith(reverse("keys", args=["one"]))

    assert as_viewer.post(mark).status_code == 302
    assert list(options(as_viewer, first.decode())) == []
    assert first.decode() not in options(as_viewer)


@pytest.mark.integration
def test_palette_lists_all_favourites(as_viewer) -> None:
    names = [f"/favourite/{number}" for number in range(10)]
    for name in names:
        as_viewer.post(f"{reverse('favourite', args=['one'])}?key={name}&is=key")
    assert list(options(as_viewer))[:10] == names


@pytest.mark.integration
def test_number_of_remembered_recent_keys_is_limited(cluster: Cluster) -> None:
    viewer = make_account("vera", cluster, Role.VIEWER)
    for number in range(RECENT_MAX + 3):
        remember(viewer, cluster, b"/%d" % number)
    remember(viewer, cluster, b"/5")
    keys = [visit.key for visit in visited_keys(viewer, cluster)]
    assert len(keys) == RECENT_MAX
    assert keys[:2] == ["/5", f"/{RECENT_MAX + 2}"]


@pytest.mark.integration
def test_recent_keys_are_private_to_each_account(
    as_viewer, as_editor, store: Store, prefix: bytes
) -> None:
    store.put(prefix + b"mine", b"v")
    as_viewer.get(reverse("key", args=["one"]), {"key": (prefix + b"mine").decode()})
    assert (prefix + b"mine").decode() in options(as_viewer)
    assert (prefix + b"mine").decode() not in options(as_editor)


def test_users_are_found_only_by_accounts_that_may_list_them(
    as_admin, as_viewer, monkeypatch
) -> None:
    monkeypatch.setattr("console.cluster_api.auth.user_names", lambda reader: ["Carla", "bea"])
    url = reverse("palette_keys", args=["one"]) + "?q=carl"
    assert "/c/one/user?name=Carla" in as_admin.get(url).text
    assert "Carla" not in as_viewer.get(url).text

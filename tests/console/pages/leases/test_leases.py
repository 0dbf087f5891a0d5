"""The lease pages against real servers: list, grant, keep alive and revoke."""

from __future__ import annotations

import html
import re

import pytest
from django.test import Client as Browser
from django.urls import reverse

from console.models import AuditRow
from console.pages.leases import views
from console.web.key_urls import InvalidInput
from kvserver.proto import rpc_pb2
from tests.console.support.pages import (
    counts,
    errors,
    links,
    numbers,
    rows,
    select,
    states,
    texts,
    toast,
    words,
)
from tests.console.support.store import CALL_SECONDS_MAX, Store

pytestmark = pytest.mark.integration


def url(view: str, lease: int) -> str:
    return reverse(view, args=["one", f"{lease:x}"])


def remaining_ttl(store: Store, lease: int) -> int:
    request = rpc_pb2.LeaseTimeToLiveRequest(ID=lease)
    return store.client.read(lambda s: s.lease.LeaseTimeToLive, request, CALL_SECONDS_MAX).TTL


def digest_on(browser: Browser, lease: int) -> str:
    return re.search(r'name="keys" value="(\w+)"', browser.get(url("revoke_lease", lease)).text)[1]


@pytest.mark.also_on_etcd
def test_lease_list_shows_keys_and_is_sorted_by_expiry(as_viewer, store, prefix) -> None:
    later, sooner = store.grant_lease(5000), store.grant_lease(4000)
    for number in range(4):
        store.put(prefix + b"%d" % number, b"v", later)
    text = as_viewer.get(reverse("leases", args=["one"])).text
    found = [row for row in rows(text) if row.split()[0] in {f"{later:x}", f"{sooner:x}"}]
    assert found[0].startswith(f"{sooner:x} 1")
    assert found[0].endswith("0 none")
    assert " 4 " in found[1]
    assert found[1].endswith("and 1 more")
    assert store.get(prefix + b"0").lease == later


def test_long_lease_list_is_paginated(as_viewer, store, monkeypatch) -> None:
    monkeypatch.setattr(views, "PAGE_LEASES", 2)
    granted = {f"{store.grant_lease(600):x}" for _ in range(5)}
    seen: list[str] = []
    page = reverse("leases", args=["one"])
    while page:
        text = as_viewer.get(page).text
        seen += [row.split()[0] for row in rows(text)]
        link = re.search(r'href="([^"]*)" rel="next"', text)
        page = html.unescape(link[1]) if link else ""
    assert granted <= set(seen)
    assert len(seen) == len(set(seen))


@pytest.mark.also_on_etcd
def test_lease_list_is_filtered_by_the_prefix_of_its_keys(as_viewer, store, prefix) -> None:
    wanted, other = store.grant_lease(600), store.grant_lease(600)
    store.put(prefix + b"a/1", b"v", wanted)
    store.put(prefix + b"b/1", b"v", wanted)
    store.put(prefix + b"b/2", b"v", other)
    page = as_viewer.get(reverse("leases", args=["one"]), {"prefix": prefix + b"a/"})
    assert texts(page, "tbody th") == [f"{wanted:x}"]
    assert texts(page, "[data-label=Keys]") == ["2"]
    assert texts(page, "[data-label=TTL]") == ["10 min 00 s"]


def test_lease_page_escapes_its_keys(as_viewer, store, prefix) -> None:
    lease = store.grant_lease(600)
    store.put(prefix + b"<script>alert(1)</script>\xff", b"v", lease)
    response = as_viewer.get(url("lease", lease))
    assert response.status_code == 200
    assert "<script>alert" not in response.text
    assert r"<script>alert(1)</script>\xff" in html.unescape(response.text)
    assert f"decimal {lease}" in words(response.text)


@pytest.mark.parametrize("lease", [0x7ABC, -3])
def test_lease_page_explains_that_the_lease_does_not_exist(as_viewer, lease) -> None:
    response = as_viewer.get(url("lease", lease))
    assert response.status_code == 404
    assert "not-found" in states(response)


@pytest.mark.parametrize("text", ["", "x", "0x1", "1" * 17, "ffffffffffffffff", "١", "1_0", "+1"])
def test_invalid_lease_id_is_rejected(text: str) -> None:
    with pytest.raises(InvalidInput):
        views.lease_id(text)


@pytest.mark.parametrize("number", [0, 1, -3, 2**63 - 1, -(2**63)])
def test_lease_id_round_trips_through_hexadecimal(number: int) -> None:
    """Lease IDs are shown in hexadecimal and can be negative (spec/lease.md M1)."""
    assert views.lease_id(f"{number:x}") == number


def test_lease_is_granted_with_the_entered_ttl_and_audited(as_editor, store) -> None:
    response = as_editor.post(reverse("grant_lease", args=["one"]), {"ttl": "700", "id": ""})
    assert response.status_code == 302
    lease = int(response["Location"].rsplit("/", 1)[1], 16)
    assert 690 < remaining_ttl(store, lease) <= 700
    row = AuditRow.objects.latest("id")
    assert (row.action, row.target, row.outcome) == ("grant lease", f"{lease:x}", "done")


@pytest.mark.also_on_etcd
def test_page_shows_the_actual_ttl_when_the_server_grants_more_than_requested(as_editor) -> None:
    """The server raises a TTL that is below its minimum (spec/lease.md G4)."""
    page = as_editor.post(reverse("grant_lease", args=["one"]), {"ttl": "1"}, follow=True)
    assert numbers(toast(page))[-2:] == [2, 1]


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"ttl": "0"}, "Enter at least 1 second"),
        ({"ttl": "-5"}, "Enter a duration"),
        ({"ttl": "9000000001"}, "Enter at most"),
        ({"ttl": "x"}, "Enter a duration"),
        ({"ttl": "60", "id": "zz"}, "hexadecimal"),
    ],
)
def test_invalid_ttl_is_rejected(as_editor, fields, message) -> None:
    response = as_editor.post(reverse("grant_lease", args=["one"]), fields)
    assert response.status_code == 422
    assert message in response.text
    assert not AuditRow.objects.filter(action="grant lease").exists()


def test_granting_an_existing_lease_id_is_rejected(as_editor, store) -> None:
    lease = store.grant_lease(600)
    fields = {"ttl": "60", "id": f"{lease:x}"}
    response = as_editor.post(reverse("grant_lease", args=["one"]), fields)
    assert response.status_code == 422
    assert errors(response) == {"id"}


@pytest.mark.also_on_etcd
def test_keep_alive_renews_the_lease_and_is_audited(as_editor, store) -> None:
    lease = store.grant_lease(600)
    page = as_editor.post(url("keep_alive", lease), follow=True)
    assert f"{lease:x}" in toast(page) and 600 in numbers(toast(page))
    assert AuditRow.objects.latest("id").outcome == "done"


@pytest.mark.also_on_etcd
def test_expired_lease_is_not_reported_as_renewed(as_editor) -> None:
    """The server responds with TTL 0 and no error (spec/lease.md K3)."""
    page = as_editor.post(url("keep_alive", 0x5555), follow=True)
    assert "5555" in toast(page, "error")
    assert AuditRow.objects.latest("id").outcome == "failed"


def test_revocation_shows_the_attached_keys_before_confirmation(as_editor, store, prefix) -> None:
    lease = store.grant_lease(6000)
    for name in (b"a", b"b"):
        store.put(prefix + name, b"v", lease)
    page = as_editor.get(url("revoke_lease", lease))
    assert counts(page) == {"keys": 2}
    assert f"{prefix.decode()}b" in page.text
    assert store.get(prefix + b"a") is not None
    fields = {"keys": digest_on(as_editor, lease)}
    done = as_editor.post(url("revoke_lease", lease), fields, follow=True)
    assert f"{lease:x}" in toast(done) and 2 in numbers(toast(done))
    assert store.get(prefix + b"a") is None
    assert remaining_ttl(store, lease) == -1
    row = AuditRow.objects.latest("id")
    assert (row.action, row.outcome, numbers(row.detail)) == ("revoke lease", "done", [2])
    assert row.revision_after == store.revision()


def test_lease_is_not_revoked_if_its_keys_changed_since_the_preview(
    as_editor, store, prefix
) -> None:
    lease = store.grant_lease(6000)
    seen = digest_on(as_editor, lease)
    store.put(prefix, b"v", lease)
    for fields in ({"keys": seen}, {}):
        response = as_editor.post(url("revoke_lease", lease), fields)
        assert response.status_code == 409
        assert "conflict" in states(response)
    assert store.get(prefix) is not None
    assert not AuditRow.objects.filter(action="revoke lease").exists()


def test_revoking_a_nonexistent_lease_shows_an_explanation(as_editor) -> None:
    response = as_editor.post(url("revoke_lease", 0x5555), {"keys": "x"})
    assert response.status_code == 404


def test_lease_page_lists_all_keys_in_pages(as_editor, store, prefix, monkeypatch) -> None:
    monkeypatch.setattr(views, "KEYS_SHOWN", 2)
    lease = store.grant_lease(3600)
    for name in b"a", b"b\xff", b"c":
        store.put(prefix + name, b"v", lease)
    [more] = select(as_editor.get(url("revoke_lease", lease)), "[data-incomplete] a")
    first = as_editor.get(more["href"])
    address = select(first, ".pager a[href*=after]")[0]["href"]
    second = as_editor.get(address)
    names = texts(first, "tbody th") + texts(second, "tbody th")
    assert names == [prefix.decode() + name for name in ("a", "b\\xff", "c")]
    assert select(second, "#lease")[0]["hx-get"] == address


def test_lock_leads_to_its_lease_and_revoking_names_the_lock(as_editor, store, prefix) -> None:
    holder, waiter, other = (store.grant_lease(3600) for _ in range(3))
    for lease in holder, waiter:
        store.put(prefix + b"job/%x" % lease, b"", lease)
    store.put(prefix + b"plain", b"", other)
    page = as_editor.get(reverse("locks", args=["one"]), {"prefix": prefix.decode()})
    assert links(select(page, "tbody")[0]) == [url("lease", holder), url("lease", waiter)]
    [warning] = texts(as_editor.get(url("revoke_lease", holder)), "[data-state=releases-lock]")
    assert f"{prefix.decode()}job" in warning
    assert "releases-lock" not in states(as_editor.get(url("revoke_lease", other)))


def test_filter_without_locks_links_to_all_locks(as_viewer, prefix) -> None:
    page = as_viewer.get(reverse("locks", args=["one"]), {"prefix": prefix.decode()})
    assert links(select(page, "[data-state=no-match]")[0]) == [reverse("locks", args=["one"])]


@pytest.mark.parametrize(("count", "state"), [(2, "no-match"), (3, "too-many-keys")])
def test_filter_denies_leases_only_after_a_whole_search(
    as_viewer, store, prefix, monkeypatch, count: int, state: str
) -> None:
    monkeypatch.setattr("console.cluster_api.leases.LEASED_KEYS_MAX", 2)
    store.put_all({prefix + b"%d" % number: b"v" for number in range(count)})
    page = as_viewer.get(reverse("leases", args=["one"]), {"prefix": prefix.decode()})
    assert states(page) == [state]


@pytest.mark.parametrize(("text", "cause"), [("0x1f", "without 0x"), ("f" * 16, "at most 7f")])
def test_refused_lease_id_gets_the_cause(as_editor, text: str, cause: str) -> None:
    page = as_editor.post(reverse("grant_lease", args=["one"]), {"ttl": "60", "id": text})
    assert cause in texts(page, "#id_error")[0]

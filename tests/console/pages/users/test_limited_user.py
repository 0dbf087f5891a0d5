"""A user with limited permissions: its part of root's answer, its buttons and its refusals."""

from __future__ import annotations

import json
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from threading import Barrier

import pytest
from django.test import Client as Browser
from django.urls import reverse

from console.cluster_api import NoLeader, Reader, own_access
from console.cluster_api.events import Scan
from console.domain.roles import Role
from console.encryption import encrypt
from console.jobs import runner
from console.models import Cluster, Job
from console.monitoring.sampler import sampler
from console.pages.watch.scope import RANGES_MAX
from kvserver.admin.batches import OPS_MAX
from kvserver.client import Compacted
from kvserver.client.key_ranges import KeyRange, prefix_end
from tests.console.support.accounts import browser_of, make_account
from tests.console.support.pages import select, states, text_of, texts
from tests.console.support.previews import apply, ask, effect, press, upload
from tests.console.support.store import CALL_SECONDS_MAX, Store
from tests.console.support.users import as_user, url

pytestmark = pytest.mark.integration

READ, WRITE, READ_WRITE = range(3)
HTMX = {"HX-Request": "true"}
KEYS = [
    b"/a/x",
    *(b"/t/b/%02d" % number for number in range(40)),
    *(b"/t/c/%02d" % number for number in range(80)),
    b"/t/d/x",
    b"/z/x",
]
SHAPES = {
    "prefix": [(b"/t/b/", b"/t/b0")],
    "key": [(b"/t/c/07", b"")],
    "range": [(b"/t/b/35", b"/t/c/45")],
    "from key": [(b"/t/c/10", b"\0")],
    "many ranges": [(key, b"") for key in KEYS[:111]],
}

Member = Callable[..., Browser]


@pytest.fixture
def root(auth_admin, member) -> Iterator[Store]:
    with as_user(member, "root", "root's") as client:
        yield Store(client)


@pytest.fixture
def team(auth_admin, cluster: Cluster, monkeypatch) -> Member:
    """A function that returns the session of an editor whose etcd user has these permissions."""
    monkeypatch.setattr(runner, "launch", lambda job: runner.execute(job.pk))

    def with_permissions(*permissions: tuple[int, bytes, bytes]) -> Browser:
        auth_admin.client.delete(b"", prefix=True)
        auth_admin.role("team", *permissions)
        auth_admin.user("bea", "team")
        auth_admin.enable()
        cluster.etcd_user, cluster.etcd_password_encrypted = "bea", encrypt("pw")
        cluster.save()
        return browser_of(make_account("bea", cluster, Role.EDITOR))

    return with_permissions


def listed_keys(browser: Browser, address: str) -> list[bytes]:
    page = browser.get(address)
    assert page.status_code == 200 and "own-ranges" in states(page)
    keys = [box["value"].encode() for box in select(page, "table.keys input[name=key]")]
    following = select(page, "#listing a[rel=next]")
    return keys + (listed_keys(browser, following[0]["href"]) if following else [])


@pytest.mark.parametrize("shape", SHAPES)
def test_keys_and_tree_have_exactly_the_readable_keys(team: Member, root: Store, shape) -> None:
    bea = team(*((READ, *bounds) for bounds in SHAPES[shape]))
    readable = [key for key in KEYS if any(key in KeyRange.of(*bounds) for bounds in SHAPES[shape])]
    in_parent = [key for key in readable if key.startswith(b"/t/")]
    past = str(root.put_all(dict.fromkeys(KEYS, b"v")))

    def check(**query: str) -> None:
        assert listed_keys(bea, url("keys", **query)) == readable
        assert listed_keys(bea, url("keys", prefix="/t/", **query)) == in_parent
        folders = Counter(key[3:5].decode() for key in in_parent)
        level = bea.get(url("key_tree", prefix="/t/", level="2", **query), headers=HTMX)
        assert texts(level, ".nm") == list(folders)
        assert texts(level, ".cnt") == [str(count) for count in folders.values()]
        assert str(len(in_parent)) in texts(bea.get(url("keys", **query)), ".tree .cnt")

    check()
    [live] = select(bea.get(url("keys", prefix="/t/")), "#live")
    assert "store" in bea.get(live["data-url"]).json()
    root.client.delete(b"/", prefix=True)
    check(rev=past)
    assert "no keys that you can read" in text_of(bea.get(url("keys")), "#listing")


@pytest.mark.parametrize("page", ["keys", "watch", "locks", "key_search", "export_keys"])
def test_folder_with_nothing_readable_is_refused(team: Member, page: str) -> None:
    bea = team((READ, b"/t/b/", b"/t/b0"))
    assert bea.get(url(page, prefix="/t/c/", q="x")).status_code == 403


def test_tree_counts_each_of_many_ranges_once(team: Member, root: Store, monkeypatch) -> None:
    folders = [b"/t/%02d/" % number for number in range(30)]
    bea = team(*((READ, folder, prefix_end(folder)) for folder in folders))
    for folder in folders:
        root.put_all({b"%s%d" % (folder, number): b"v" for number in range(40)})
    calls = []
    read = Reader._range
    monkeypatch.setattr(Reader, "_range", lambda *args, **kw: calls.append(1) or read(*args, **kw))
    level = bea.get(url("key_tree", prefix="/t/", level="2"), headers=HTMX)
    assert texts(level, ".cnt") == ["40"] * len(folders)
    assert len(calls) <= 2 * len(folders)


def test_permissions_are_not_read_without_a_quorum(team: Member, root: Store, monkeypatch) -> None:
    def no_quorum(cluster: Cluster) -> None:
        raise NoLeader("UNAVAILABLE", "no leader", "")

    bea = team((READ, b"/t/", b"/t0"))
    root.put(b"/t/a", b"v")
    monkeypatch.setattr(sampler, "check_quorum", no_quorum)
    monkeypatch.setattr(own_access, "own_access", lambda reader: pytest.fail("this would block"))
    assert bea.get(url("keys", prefix="/t/")).status_code == 503
    assert "/t/a" in bea.get(url("keys", prefix="/t/", read="serializable")).text


def test_tree_level_with_nothing_readable_reports_a_failure(team: Member) -> None:
    bea = team((READ, b"/t/b/", b"/t/b0"))
    level = bea.get(url("key_tree", prefix="/t/c/", level="3"), headers=HTMX)
    assert level["X-Failure"] == "PERMISSION_DENIED"


def test_preview_of_a_deletion_is_refused_if_it_would_hide_keys(team: Member, root: Store) -> None:
    bea = team((READ, b"/t/b/", b"/t/b0"), (WRITE, b"/t/", b"/t0"))
    root.put_all({b"/t/b/seen": b"v", b"/t/c/unseen": b"v"})
    preview = bea.get(url("delete_keys", prefix="/t/"), follow=True)
    assert "permission denied" in preview.text and "/t/b/seen" not in preview.text


def test_locks_are_found_in_ranges_that_are_not_prefixes(team: Member, root: Store) -> None:
    others = [(READ, b"/k/%03d" % number, b"") for number in range(101)]
    bea = team(*others, (READ, b"/team-a", b"/team-m/z"), (READ, b"/x/", b"\0"))
    lease = root.grant_lease(600)
    for name in (b"/team-b/lock", b"/team-n/lock", b"/y/lock"):
        root.put(b"%s/%x" % (name, lease), b"", lease)
    assert texts(bea.get(url("locks")), "tbody th") == ["/team-b/lock", "/y/lock"]
    assert texts(bea.get(url("locks", prefix="/team")), "tbody th") == ["/team-b/lock"]


def test_watch_of_a_parent_folder_names_the_ranges_that_it_omits(team: Member, root: Store) -> None:
    keys = [b"/t/%02d" % number for number in range(RANGES_MAX + 2)]
    bea = team(*((READ, key, b"") for key in keys), (READ, b"/a/", b"/a0"))
    for key in (b"/a/outside", keys[0], keys[-1], b"/t/foreign"):
        root.put(key, b"v")
    page = bea.get(url("watch", prefix="/t/"))
    assert page.status_code == 200 and "own-ranges" in states(page)
    assert len(select(page, ".events > li")) == 1 and "/t/00" in text_of(page, ".events")
    assert texts(page, "#omitted-ranges[data-incomplete] a") == [key.decode() for key in keys[-2:]]
    last = bea.get(select(page, "#omitted-ranges[data-incomplete] a")[-1]["href"])
    assert len(select(last, ".events > li")) == 1 and not select(last, "#omitted-ranges")
    assert [one["value"] for one in select(page, "main form [type=hidden][name=prefix]")] == ["/t/"]
    assert "?prefix=/t/&from=" in select(page, "[ws-connect]")[0]["ws-connect"]


def test_compaction_during_a_replay_is_an_error(team: Member, root: Store, monkeypatch) -> None:
    bea = team((READ, b"/t/a", b""), (READ, b"/t/c", b""))
    root.put(b"/t/a", b"v")
    root.delete(b"/t/a")
    newest = root.put(b"/t/c", b"v")
    prefetch = Scan.prefetch

    def compact_first(scan: Scan) -> None:
        with suppress(Compacted):  # the other range was first
            root.client.compact(newest, physical=True)
        prefetch(scan)

    monkeypatch.setattr(Scan, "prefetch", compact_first)
    page = bea.get(url("history", show="deleted"))
    assert page.status_code == 410 and "no-deleted-keys" not in states(page)


def test_history_replays_its_ranges_at_the_same_time(
    team: Member, root: Store, monkeypatch
) -> None:
    keys = [b"/t/a", b"/t/c", b"/t/e"]
    bea = team(*((READ, key, b"") for key in keys))
    for key in keys:
        root.put(key, b"v")
    all_have_begun = Barrier(len(keys), timeout=CALL_SECONDS_MAX)
    prefetch = Scan.prefetch

    def prefetch_together(scan: Scan) -> None:
        all_have_begun.wait()
        prefetch(scan)

    monkeypatch.setattr(Scan, "prefetch", prefetch_together)
    page = bea.get(url("history", since=str(root.put(b"/other", b"v") - len(keys))))
    assert len(select(page, ".timeline > li")) == len(keys)


DEVELOPER = ((READ, b"/s/", b"/s0"), (READ_WRITE, b"/s/dev/", b"/s/dev0"))


def test_refusal_names_the_user_and_the_next_step(team: Member, cluster: Cluster) -> None:
    bea = team(*DEVELOPER)
    Cluster.objects.update(asks_sign_in=True)
    bea.post(url("etcd_sign_in"), {"user": "bea", "password": "pw"})
    folders = ("keys", "watch", "history", "locks", "delete_keys")
    for page in (
        *(bea.get(url(name, prefix="/other/")) for name in folders),
        bea.get(url("key", key="/other")),
        bea.post(url("new_key"), {"key": "/s/new", "value": "v"}),
        bea.get(url("users")),
    ):
        address = page.wsgi_request.path
        assert page.status_code == 403, address
        text = text_of(page, "main")
        assert "bea" in text and "ask an administrator" in text, address
        assert select(page, "[data-fact=next-step] a")[0]["href"] == url("own_access"), address
        assert not select(page, f"main a[href^='{url('etcd_sign_in')}']"), address


def test_rejected_credentials_lead_to_signing_in_again(team: Member, root: Store) -> None:
    bea = team(*DEVELOPER)
    Cluster.objects.update(asks_sign_in=True)
    bea.post(url("etcd_sign_in"), {"user": "bea", "password": "pw"})
    root.client.delete_user("bea")
    assert select(bea.get(url("key", key="/s/a")), f"main a[href='{url('etcd_sign_in')}']")


def test_delete_and_restore_are_offered_only_for_writable_keys(team: Member, root: Store) -> None:
    bea = team(*DEVELOPER)

    def offers(address: str, **headers: str) -> bool:
        page = bea.get(address, headers=headers)
        assert page.status_code == 200, address
        actions = texts(page, "a, button:not([disabled])")
        return any(text.startswith(("Delete ", "Delete…", "Restore", "Revoke")) for text in actions)

    for folder, is_writable in (("/s/dev/", True), ("/s/prod/", False)):
        key, gone = f"{folder}key", f"{folder}empty/gone"
        lease = root.grant_lease(600)
        old = root.put_all({key.encode(): b"old", gone.encode(): b"v"})
        root.put(key.encode(), b"new", lease)
        deleted = root.delete(gone.encode())
        for address in (
            url("keys", prefix=folder),
            url("key_search", q=key),
            url("key", key=key, rev=str(old)),
            url("key_history", key=key),
            url("history", prefix=folder),
            url("history", prefix=folder, show="deleted"),
            reverse("revision", args=["one", deleted]),
            reverse("lease", args=["one", f"{lease:x}"]),
        ):
            assert offers(address) == is_writable, address
        emptied = url("history", prefix=f"{folder}empty/")
        assert offers(emptied, **HTMX, **{"HX-Target": "last-deletions"}) == is_writable
    # The preview of a whole folder reads all its keys.
    for prefix, is_readable in (("/s/", True), ("/", False)):
        for name in ("keys", "history"):
            links = select(bea.get(url(name, prefix=prefix)), f"a[href^='{url('restore_keys')}?']")
            assert bool(links) == is_readable
        links = select(bea.get(url("keys", prefix=prefix)), f"a[href^='{url('delete_keys')}']")
        assert bool(links) == is_readable


def file_of(*keys: str) -> bytes:
    return "\n".join(json.dumps({"key": key, "value": "v"}) for key in keys).encode()


def test_import_with_a_read_only_key_is_refused_before_its_first_write(team, root: Store) -> None:
    bea = team(*DEVELOPER)
    before = root.put(b"/s/prod/unchanged", b"v")
    writable = [f"/s/dev/{number:03}" for number in range(OPS_MAX + 1)]
    preview = upload(bea, file_of(*writable, "/s/prod/unchanged", "/s/prod/x"))
    refused = apply(bea, preview)
    assert refused.status_code == 403 and texts(refused, "[data-state=denied] code") == [
        "/s/prod/x"
    ]
    assert root.revision() == before and not Job.objects.exists()
    only_writable = press(bea, press(bea, refused, text="/dev/"), "Select only these")
    assert effect(apply(bea, only_writable)) == f"Created {len(writable)} keys"


def test_import_of_a_mapping_checks_only_readable_keys_for_documents(team, root: Store) -> None:
    bea = team(*DEVELOPER)
    root.put(b"/s/dev/hosts", b"[]")
    root.put(b"/s/dev/name", b"dev")
    assert "JSON document at /s/dev/hosts" in upload(bea, b'{"/s": {"dev": {"hosts": [1]}}}').text
    assert effect(apply(bea, upload(bea, b'{"/s": {"dev": {"ports": [1]}}}'))) == "Created 1 key"


def test_read_only_keys_can_be_copied_but_not_moved(team: Member, root: Store) -> None:
    bea = team(*DEVELOPER)
    root.put(b"/s/prod/x", b"v")
    folders = {"prefix": "/s/prod/", "target": "/s/dev/"}
    moved = apply(bea, ask(bea, "move_keys", **folders))
    assert texts(moved, "[data-state=denied] code") == ["/s/prod/x"]
    assert effect(apply(bea, ask(bea, "copy_keys", **folders))) == "Created 1 key"


def test_write_is_checked_against_the_current_permissions(team: Member, root: Store) -> None:
    bea = team(*DEVELOPER)
    bea.get(url("keys"))  # caches the permissions
    preview = upload(bea, file_of("/s/prod/x"))
    assert apply(bea, preview).status_code == 403
    root.client.grant_permission("team", "readwrite", "/s/prod/x")
    assert effect(apply(bea, preview)) == "Created 1 key"


def test_write_is_tried_if_the_permissions_are_unknown(team: Member, monkeypatch) -> None:
    bea = team(*DEVELOPER)
    monkeypatch.setattr("kvserver.admin.permissions.user_of", lambda config: "unknown")
    stopped = apply(bea, upload(bea, file_of("/s/prod/x")))
    text = text_of(stopped, "[data-state=ended-early]")
    assert "bea doesn't have permission" in text and "ask an administrator" in text


def test_folder_of_separately_writable_keys_is_deleted(team: Member, root: Store) -> None:
    keys = [b"/s/%03d" % number for number in range(OPS_MAX + 1)]
    bea = team((READ, b"/s/", b"/s0"), (WRITE, keys[0], b""), (WRITE, keys[1], b"/s0"))
    root.put(keys[0], b"v")
    root.put_all(dict.fromkeys(keys[1:], b"v"))
    preview = bea.get(url("delete_keys", prefix="/s/"), follow=True)
    assert effect(apply(bea, preview)) == f"Deleted {len(keys)} keys"

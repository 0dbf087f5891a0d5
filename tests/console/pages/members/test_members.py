"""The member pages, on clusters of three members (spec/cluster.md §3)."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import closing
from html import unescape
from pathlib import Path

import pytest
from django.test import Client as Browser
from django.urls import reverse

from console.cluster_api import OutcomeUnknown
from console.cluster_api.client_pool import clients
from console.domain.roles import Role
from console.models import LOCAL, AuditRow, Cluster, LeaderTransfer
from kvserver.admin.clients_service import list_clients
from kvserver.proto import rpc_pb2
from kvserver.testing.ports import free_port, free_ports
from tests.console.support.accounts import browser_of, make_account
from tests.console.support.health import clear_sampler_cache
from tests.console.support.leader import wait_until_in_sync
from tests.console.support.pages import (
    Page,
    errors,
    fact,
    plain,
    select,
    states,
    text_of,
    texts,
    toast,
)
from tests.support.members.clusters import ClusterMember, join, running_cluster
from tests.support.members.servers import KEYDECK, ServerProcess, kinds, wait_until

pytestmark = pytest.mark.integration

SECONDS_MAX = 60


@pytest.fixture(scope="module", params=kinds())
def kind(request) -> str:
    return request.param


@pytest.fixture(scope="module")
def base(kind: str, tmp_path_factory) -> Path:
    return tmp_path_factory.mktemp(kind)


@pytest.fixture(scope="module")
def three(kind: str, base: Path) -> Iterator[list[ServerProcess]]:
    with running_cluster(kind, base, size=3) as servers:
        wait_until_in_sync(servers)
        yield servers
        clients.close()


@pytest.fixture(scope="module")
def settled(three: list[ServerProcess]) -> None:
    """Wait until the cluster accepts membership changes.

    Peer connections count as healthy only a few seconds after they open (spec/cluster.md §3.6).
    """
    with closing(ClusterMember(wait_until_in_sync(three))) as leader:
        learner = leader.add(f"http://127.0.0.1:{free_port()}", is_learner=True).member
        wait_until_applied(three)
        leader.remove(learner.ID)
    wait_until_applied(three)


def wait_until_applied(voters: list[ServerProcess]) -> None:
    """Wait until the running members have applied the last membership change.

    A follower may respond before the leader has applied the change. Until then, an etcd leader
    drops the next change (spec/cluster.md §3).
    """
    for server in voters:
        if server.running():
            with closing(ClusterMember(server)) as member:
                member.get(b"a linearizable read")


@pytest.fixture(autouse=True)
def empty_sampler_cache() -> None:
    clear_sampler_cache()


@pytest.fixture
def cluster(db, three: list[ServerProcess]) -> Cluster:
    endpoints = "\n".join(server.client_url for server in three)
    return Cluster.objects.create(slug="three", name="three", endpoints=endpoints)


@pytest.fixture
def as_operator(cluster: Cluster) -> Browser:
    return browser_of(make_account("olga", cluster, Role.OPERATOR))


def page(name: str, /, **query: str) -> str:
    url = reverse(name, args=["three"])
    return url + ("?" + "&".join(f"{k}={v}" for k, v in query.items()) if query else "")


def ids(three: list[ServerProcess]) -> dict[str, str]:
    """Return the hexadecimal member IDs by name, or by first peer URL for unnamed members."""
    wait_until_applied(three)
    client = three[0].client()
    request = rpc_pb2.MemberListRequest()
    response = client.read(lambda s: s.cluster.MemberList, request, SECONDS_MAX)
    client.close()
    return {m.name or m.peerURLs[0]: f"{m.ID:x}" for m in response.members}


def leader_name(three: list[ServerProcess]) -> str:
    return wait_until_in_sync(three).name


def post_until_accepted(browser: Browser, address: str, page: str, fields: dict[str, str]):
    """Submit the page's form until the cluster accepts it.

    After a short interruption, a peer connection counts as unhealthy for a few seconds
    (spec/cluster.md §3.6). And a learner's status shows entries that it hasn't synced yet, while
    the leader counts only synced ones.
    """
    responses: list = []

    def is_accepted() -> bool:
        clear_sampler_cache()
        form = browser.get(page).text
        hidden = dict(re.findall(r'name="(\w+)" value="([^"]*)"', unescape(form)))
        responses.append(browser.post(address, {**hidden, **fields}))
        if responses[-1].status_code != 302:
            text = plain(responses[-1].text)
            assert "unhealthy cluster" in text or "in sync with leader" in text, text
        return responses[-1].status_code == 302

    wait_until(is_accepted, SECONDS_MAX, f"{address} is taken")
    return responses[-1]


def test_managed_cluster_shows_kubectl_commands_and_changes_no_member(
    cluster: Cluster, as_operator: Browser, three: list[ServerProcess], settings
) -> None:
    settings.MANAGED_CLUSTER = "shop/config"
    assert "kubectl" not in as_operator.get(page("add_member")).text  # another connection
    Cluster.objects.update(slug=LOCAL)
    wait_until_in_sync(three)
    before, name = ids(three), three[0].name
    fields = {"member": before[name], "reason": "test", "peer_urls": "http://127.0.0.1:1"}
    for view in ("add_member", "promote_member", "update_member", "remove_member"):
        assert as_operator.post(reverse(view, args=[LOCAL]), fields).status_code == 409
    assert ids(three) == before

    def commands() -> list[str]:
        clear_sampler_cache()
        return texts(as_operator.get(reverse("replace_member", args=[LOCAL]), fields), "main pre")

    expected = [
        "kubectl -n shop scale etcdcluster config --replicas=5",
        "kubectl -n shop scale etcdcluster config --replicas=1",
        f"kubectl -n shop delete pvc {name} --wait=false",
        "kubectl -n shop describe etcdcluster config",
    ]
    wait_until(lambda: commands() == expected, SECONDS_MAX, "the commands are shown")
    assert not select(as_operator.get(reverse("member", args=[LOCAL]), fields), "#remove")


def test_managed_cluster_without_a_quorum_suggests_deleting_no_volume(db, settings) -> None:
    settings.MANAGED_CLUSTER = "shop/config"
    cluster = Cluster.objects.create(slug=LOCAL, name="down", endpoints="http://127.0.0.1:1")
    browser = browser_of(make_account("olga", cluster, Role.OPERATOR))
    response = browser.get(reverse("replace_member", args=[LOCAL]))
    assert texts(response, "main pre") == ["kubectl -n shop describe etcdcluster config"]


def test_connection_with_one_endpoint_names_the_others(
    as_operator, as_admin, cluster, kind: str, tmp_path: Path
) -> None:
    with running_cluster(kind, tmp_path, size=3) as servers:
        cluster.endpoints = servers[0].client_url
        cluster.save()

        def shows(selector: str, text: str) -> bool:
            return text in " ".join(texts(as_operator.get(page("overview_live")), selector))

        wait_until(lambda: shows("#endpoints-to-add", servers[1].client_url), SECONDS_MAX, "a hint")
        servers[0].kill()
        wait_until(lambda: shows("#verdict", "Endpoints not responding"), SECONDS_MAX, "a banner")
        [button] = select(as_admin.get(page("overview")), "#verdict #use-all-members")
        offered = text_of(as_admin.get(button["href"]), "[name=endpoints]")
        assert set(offered.split()) == {server.client_url for server in servers}
        clients.close()


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
def test_removal_of_the_only_endpoint_is_refused_until_all_members_are_used(
    as_operator, as_admin, cluster, three, host
) -> None:
    endpoint = three[0].client_url.replace("127.0.0.1", host)
    cluster.endpoints = f"{endpoint}\nhttp://127.0.0.1:{free_port()}"
    cluster.save()
    before = ids(three)
    removal = page("remove_member", member=before[three[0].name])
    wait_until(
        lambda: unmet(as_operator.get(removal)) == ["keeps-endpoint"], SECONDS_MAX, "a check"
    )
    refused = as_operator.post(removal, {"member": before[three[0].name], "reason": "it is old"})
    assert refused.status_code == 422 and ids(three) == before
    assert "Use all members" in text_of(refused, ".unmet")
    assert not select(refused, "#use-all-members")
    assert not unmet(as_operator.get(page("remove_member", member=before[three[1].name])))

    [button] = select(as_admin.get(removal), "#use-all-members")
    obsolete = cluster.endpoint_list[1]
    offer = as_admin.get(button["href"])
    cluster.endpoints = text_of(offer, "[name=endpoints]")
    assert endpoint in cluster.endpoint_list and obsolete not in cluster.endpoint_list
    assert f"Saving removes {obsolete}," in plain(offer.text)
    cluster.save()
    wait_until(lambda: not unmet(as_operator.get(removal)), SECONDS_MAX, "the check is met")


def test_clients_pages_ask_every_member_and_name_those_that_do_not_answer(
    as_operator, cluster, kind: str, tmp_path: Path, monkeypatch
) -> None:
    if kind != KEYDECK:
        assert states(as_operator.get(page("clients"))) == ["unsupported"]
        return
    monkeypatch.setattr("console.pages.members.views_clients.COUNT_SECONDS", 1)
    with running_cluster(kind, tmp_path, size=3) as servers, servers[1].client() as client:
        cluster.endpoints = servers[0].client_url
        cluster.save()
        client.put("key", b"x" * 100_000)
        address = list_clients(client, SECONDS_MAX).items[0].address  # the busiest client
        wait_until(
            lambda: address in as_operator.get(page("clients")).text, SECONDS_MAX, "the client"
        )
        assert as_operator.post(page("end_client", address=address)).status_code == 302

        servers[2].kill()  # the cached poll may still show the member as running
        for url in (page("clients"), page("busiest_keys", count="")):
            missing = text_of(as_operator.get(url), "[data-incomplete]")
            assert [server.name in missing for server in servers] == [False, False, True]
        clients.close()


def test_connection_test_offers_the_other_members(as_admin, three) -> None:
    fields = {"name": "new", "environment": "staging", "endpoints": three[0].client_url, "test": 1}
    [button] = select(as_admin.post(reverse("new_cluster"), fields), "[data-add-endpoints]")
    assert set(button["data-add-endpoints"].split()) == {each.client_url for each in three[1:]}


def audit() -> list[tuple[str, str]]:
    return list(AuditRow.objects.order_by("id").values_list("action", "outcome"))


def unmet(page: Page) -> list[str]:
    """The names of the required checks that fail."""
    return [check["data-state"] for check in select(page, ".checks .unmet")]


def test_member_list_shows_roles(as_operator, three) -> None:
    text = as_operator.get(page("overview")).text
    assert (fact(text, "voters"), fact(text, "survives")) == ("3", "1")
    for server in three:
        link = page("member", member=ids(three)[server.name])
        assert text_of(text, f'#member-rows a[href="{link}"]') == server.name
        facts = text_of(as_operator.get(link), ".member-facts")
        assert server.peer_url in facts and server.client_url in facts


def test_member_list_tells_keydeck_from_etcd(as_operator, three, kind: str) -> None:
    def versions() -> list[str]:
        return texts(as_operator.get(page("overview_live")), "td[data-label=Version]")

    start = "Keydeck " if kind == KEYDECK else "etcd 3."
    wait_until(lambda: all(v.startswith(start) for v in versions()), SECONDS_MAX, "the versions")


def test_confirmations_describe_only_the_server_that_runs(as_admin, kind: str) -> None:
    defragment = as_admin.get(page("free_space", defragment="on"))
    assert ("keeps-serving" if kind == KEYDECK else "pauses") in states(defragment)
    warnings = select(as_admin.get(page("enable_auth")), "#open-watches")
    assert bool(warnings) == (kind != KEYDECK)


def test_viewer_can_see_members_but_not_change_them(cluster, three) -> None:
    viewer = browser_of(make_account("vera", cluster, Role.VIEWER))
    text = viewer.get(page("overview")).text
    assert select(text, "button[disabled][title*=operator]")
    shown = viewer.get(page("member", member=ids(three)["m0"]))
    assert text_of(shown, "h1") == "m0" and page("remove_member") not in shown.text
    assert viewer.get(page("add_member")).status_code == 403


def test_leadership_is_transferred_and_a_repeated_transfer_is_rejected(as_operator, three) -> None:
    before = leader_name(three)
    target = next(name for name in ids(three) if name != before)
    url = page("move_leader", member=ids(three)[target])
    shown = as_operator.get(url)
    assert target in text_of(shown, "h1") and not unmet(shown)
    assert ids(three)[target] in text_of(shown, ".confirm .object")
    response = as_operator.post(page("move_leader"), {"member": ids(three)[target]})
    assert response.headers["Location"] == page("overview")
    wait_until(lambda: leader_name(three) == target, SECONDS_MAX, "the new leader")
    assert audit() == [("move leader", "done")]
    assert LeaderTransfer.objects.get().member == ids(three)[target]
    clear_sampler_cache()
    back = as_operator.get(page("move_leader", member=ids(three)[target]), follow=True)
    assert toast(back, "info") == f"{target} is already the leader."


@pytest.mark.usefixtures("settled")
def test_member_is_added_started_promoted_and_removed(
    as_operator, three, kind: str, base: Path
) -> None:
    peer = f"http://127.0.0.1:{free_port()}"
    preview = as_operator.get(page("add_member", name="m9", peer_urls=peer))
    assert "m9" in text_of(preview, ".confirm h2") and not unmet(preview)
    assert peer in preview.text
    response = as_operator.post(page("add_member"), {"name": "m9", "peer_urls": peer})
    assert response.status_code == 302, plain(response.text)
    member_id = ids(three)[peer]
    assert text_of(as_operator.get(response.headers["Location"]), "h1") == "Start m9"
    for field, mistake in [
        ("name", "m0"),
        ("client_url", three[1].client_url),
        ("client_url", peer),
    ]:
        refused = as_operator.get(page("start_member", member=member_id, **{field: mistake}))
        assert errors(refused) == {field} and not select(refused, "main pre"), mistake
    free = f"http://127.0.0.1:{free_port()}"
    later = as_operator.get(page("start_member", member=member_id, client_url=free))
    assert text_of(later, "h1") == "Start m9" and "--name=m9" in later.text
    assert f"--listen-client-urls={free}" in later.text
    cluster_flag = re.search(r"--initial-cluster=(\S+)", later.text)
    assert cluster_flag and f"m9={peer}" in cluster_flag[1]
    # Not started: nothing else may be added, and it cannot be promoted.
    second = as_operator.post(page("add_member"), {"peer_urls": "http://127.0.0.1:1"})
    assert (second.status_code, unmet(second)) == (422, ["all-started"])
    early = as_operator.post(page("promote_member"), {"member": member_id})
    assert early.status_code == 422
    fourth = join(kind, base / "m9", peer, cluster_flag[1])
    try:

        def may_be_promoted() -> bool:
            clear_sampler_cache()
            shown = as_operator.get(page("promote_member", member=member_id))
            return shown.status_code == 200 and not unmet(shown)

        wait_until(may_be_promoted, SECONDS_MAX, "the learner has caught up")
        promotion = page("promote_member", member=member_id)
        post_until_accepted(as_operator, page("promote_member"), promotion, {})
        wait_until_applied(three)

        def all_are_healthy() -> bool:
            clear_sampler_cache()
            return "4 of 4 healthy" in as_operator.get(page("overview")).text

        wait_until(all_are_healthy, SECONDS_MAX, "four healthy voters")
        back = as_operator.get(promotion, follow=True)
        assert back.redirect_chain == [(page("overview"), 302)]
        notice = list(back.context["messages"])[-1]
        assert (notice.level_tag, str(notice)) == ("info", "m9 is already a voter.")
        assert as_operator.post(page("promote_member"), {"member": member_id}).status_code == 302
        same = as_operator.post(
            page("update_member"), {"member": member_id, "peer_urls": peer}, follow=True
        )
        notice = list(same.context["messages"])[-1]
        assert (notice.level_tag, str(notice)) == ("info", "m9 already has these peer addresses.")
        moved = f"http://127.0.0.1:{free_ports(1)[0]}"
        changed = as_operator.post(
            page("update_member"), {"member": member_id, "peer_urls": f"{peer}\n{moved}"}
        )
        assert changed.status_code == 302
        wait_until_applied(three)
        clear_sampler_cache()
        without = as_operator.post(page("remove_member"), {"member": member_id})
        assert (without.status_code, errors(without)) == (422, {"reason"})
        gone = as_operator.post(
            page("remove_member"), {"member": member_id, "reason": "the test is over"}
        )
        assert gone.status_code == 302
        assert member_id not in ids(three).values()
    finally:
        fourth.terminate()
    assert [row for row in audit() if row != ("promote member", "refused")] == [
        ("add member as learner", "done"),
        ("promote member", "done"),
        ("update member", "done"),
        ("remove member", "done"),
    ]
    assert "the test is over" in AuditRow.objects.get(action="remove member").detail
    assert AuditRow.objects.get(action="update member").detail == f"previous addresses: {peer}"


@pytest.mark.usefixtures("settled")
def test_membership_change_rejected_by_the_server_shows_its_error(
    as_operator, three, monkeypatch
) -> None:
    """The server's state has changed since the console's checks passed."""
    from kvserver.admin.health import membership_plan as plan

    monkeypatch.setattr(plan, "IN_SYNC_PERCENT", 0)
    peer = f"http://127.0.0.1:{free_ports(1)[0]}"
    as_operator.post(page("add_member"), {"peer_urls": peer})
    member_id = ids(three)[peer]
    try:
        monkeypatch.setattr(
            "console.pages.members.views_change.plan_promote",
            lambda health, row: plan.Plan(plan.Quorum(3, 3), plan.Quorum(4, 3), ()),
        )
        clear_sampler_cache()
        response = as_operator.post(page("promote_member"), {"member": member_id})
        assert response.status_code == 422
        assert "in sync with leader" in text_of(response, "#checks-error")
        assert audit()[-1] == ("promote member", "refused")
    finally:
        clear_sampler_cache()
        as_operator.post(page("remove_member"), {"member": member_id, "reason": "test"})
    assert member_id not in ids(three).values()


def test_page_says_when_the_outcome_of_a_membership_change_is_unknown(
    as_operator, three, monkeypatch
) -> None:
    """The request times out, so the change may or may not have been applied."""

    def time_out(*_: object) -> None:
        raise OutcomeUnknown("UNAVAILABLE", "etcdserver: request timed out", "h:1")

    monkeypatch.setattr("console.pages.members.views_change.membership.remove", time_out)
    follower = next(n for name, n in ids(three).items() if name != leader_name(three))
    response = as_operator.post(page("remove_member"), {"member": follower, "reason": "it is old"})
    assert response.status_code == 504
    assert "request timed out" in text_of(response, "#checks-error")
    assert "it is old" in response.text, "what was typed is kept"
    assert audit()[-1] == ("remove member", "sent")
    assert follower in ids(three).values()


def test_invalid_peer_urls_and_member_ids_are_rejected(as_operator, three) -> None:
    for peer_urls in ("", "nonsense", "http://h"):
        response = as_operator.post(page("add_member"), {"peer_urls": peer_urls})
        assert response.status_code == 422, peer_urls
    for member in ("zz", "1234"):
        back = as_operator.get(page("remove_member", member=member), follow=True)
        assert back.redirect_chain == [(page("overview"), 302)]
        assert "isn't in the cluster" in toast(back, "info")
    taken = as_operator.get(page("add_member", peer_urls=three[0].peer_url))
    assert unmet(taken) == ["urls-unused"] and "m0" in text_of(taken, ".unmet")
    named = as_operator.post(page("add_member"), {"name": "m0", "peer_urls": "http://h:1"})
    assert (named.status_code, unmet(named)) == (422, ["name-unused"])
    assert audit() == []


def test_new_member_needs_a_valid_and_unused_name_and_address(as_operator, three) -> None:
    correct = {"name": "m9", "peer_urls": "http://127.0.0.1:1"}
    assert not unmet(as_operator.get(page("add_member", **correct)))
    for field, mistake in [
        ("name", "db,3"),
        ("name", "m0"),
        ("peer_urls", "http://127.0.0.1:0"),
        ("peer_urls", three[0].peer_url),
        ("peer_urls", three[0].peer_url.replace("127.0.0.1", "localhost")),
        ("peer_urls", three[0].client_url),
    ]:
        fields = correct | {field: mistake}
        assert as_operator.post(page("add_member"), fields).status_code == 422, mistake
    assert audit() == []


def test_member_removal_requires_typing_the_name_of_a_production_cluster(
    as_operator, cluster, three
) -> None:
    cluster.environment = Cluster.Environment.PRODUCTION
    cluster.save()
    member_id = next(iter(ids(three).values()))
    fields = {"member": member_id, "reason": "why not", "confirm": "four"}
    response = as_operator.post(page("remove_member"), fields)
    assert response.status_code == 422 and "confirm" in errors(response)
    assert len(ids(three)) == 3


def test_read_only_connection_cannot_change_members(as_operator, cluster, three) -> None:
    cluster.is_read_only = True
    cluster.save()
    member_id = next(iter(ids(three).values()))
    response = as_operator.post(page("remove_member"), {"member": member_id, "reason": "x"})
    assert response.status_code == 403
    assert "Remove…" not in as_operator.get(page("overview")).text


def test_member_pages_ignore_an_external_next_url(as_operator, three) -> None:
    shown = as_operator.get(
        page("add_member", next="https://evil.example/", peer_urls="http://h:1")
    )
    assert 'name="next" value="https://evil' not in shown.text
    assert f'href="{page("overview")}" autofocus>Cancel' in shown.text


def test_replacement_without_a_managing_tool_opens_the_guide(as_operator) -> None:
    assert page("replace_member") not in as_operator.get(page("overview")).text
    response = as_operator.get(page("replace_member"))
    assert response.headers["Location"] == "/guides/clusters#replace-a-member"

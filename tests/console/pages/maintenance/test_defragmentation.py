"""The defragmentation pages, against real members (spec/maintenance.md §4)."""

from __future__ import annotations

import re
from collections.abc import Iterator

import pytest
from django.test import Client as Browser
from django.urls import reverse

from console.cluster_api.client_pool import clients
from console.domain.roles import Role
from console.jobs import runner as work
from console.models import Account, AuditRow, Cluster, Job
from kvserver.admin.fan_out import fan_out
from kvserver.proto import rpc_pb2
from tests.console.support.accounts import browser_of, make_account
from tests.console.support.free_pages import fill_and_free, wait_until_free
from tests.console.support.health import clear_sampler_cache
from tests.console.support.leader import wait_until_in_sync
from tests.console.support.pages import cell, errors, fact, plain, states, texts
from tests.console.support.store import CALL_SECONDS_MAX, Store
from tests.support.clusters import running_cluster
from tests.support.servers import ServerProcess, kinds

SECONDS_MAX = 60


@pytest.fixture(autouse=True)
def synchronous_jobs(monkeypatch) -> None:
    """Run jobs synchronously. The browser tests cover jobs that run in threads."""
    monkeypatch.setattr(work, "launch", lambda job: work.execute(job.pk))
    clear_sampler_cache()


@pytest.fixture
def operator(cluster: Cluster) -> Account:
    return make_account("olga", cluster, Role.OPERATOR)


@pytest.fixture
def as_operator(operator: Account) -> Browser:
    return browser_of(operator)


def member_ids(store: Store) -> list[str]:
    response = store.client.read(
        lambda s: s.cluster.MemberList, rpc_pb2.MemberListRequest(), CALL_SECONDS_MAX
    )
    return [f"{member.ID:x}" for member in response.members]


@pytest.mark.also_on_etcd
def test_maintenance_page_shows_the_database_sizes_of_all_members(
    as_operator, store: Store
) -> None:
    text = as_operator.get(reverse("maintenance", args=["one"])).text
    assert cell(text, "Member") == ["m0 Leader"]
    assert cell(text, "Alarms") == ["none"]
    assert re.search(r"\d+ %", cell(text, "Fragmentation")[0])
    assert f"member={member_ids(store)[0]}" in text


def test_defragmentation_plan_shows_the_command_and_changes_nothing(
    as_operator, store, server
) -> None:
    before = store.raft_index()
    url = reverse("defragment", args=["one"]) + f"?member={member_ids(store)[0]}"
    response = as_operator.get(url)
    assert response.status_code == 200
    assert f"etcdctl --endpoints={server.client_url} defrag" in response.text
    assert "stops-cluster" in states(response)
    assert "autofocus>Cancel</a>" in response.text
    assert not Job.objects.exists()
    assert store.raft_index() == before


@pytest.mark.also_on_etcd
def test_member_is_defragmented_and_sizes_are_shown(as_operator, store) -> None:
    fill_and_free(store)
    [member] = member_ids(store)
    revision = store.revision()
    form = {"member": member, "step": "start"}
    response = as_operator.post(reverse("defragment", args=["one"]), form)
    job = Job.objects.get()
    assert response.headers["Location"] == reverse("job", args=["one", job.pk])
    assert (job.state, job.account_name, job.kind) == ("done", "olga", "defragment")
    [step] = job.steps
    assert step["state"] == "done"
    assert step["after"][0] < step["before"][0]
    assert store.revision() == revision  # D1
    row = AuditRow.objects.get(action="defragment member")
    assert (row.outcome, row.account_name, row.target) == ("done", "olga", "m0")
    assert row.command.endswith(" defrag")
    text = as_operator.get(response.headers["Location"]).text
    assert cell(text, "State") == ["Done"]
    assert "1 of 1 member" in plain(text)


def test_defragmentation_requires_typing_the_name_of_a_production_cluster(
    as_operator, cluster: Cluster, store
) -> None:
    cluster.environment = "production"
    cluster.save()
    form = {"member": member_ids(store)[0], "step": "start", "confirm": "two"}
    for name in ("defragment", "defragment_all"):
        response = as_operator.post(reverse(name, args=["one"]), form)
        assert response.status_code == 422
        assert errors(response) == {"confirm"}
    assert not Job.objects.exists()
    response = as_operator.post(reverse("defragment", args=["one"]), form | {"confirm": "one"})
    assert response.status_code == 302


def test_defragmentation_of_an_unknown_member_is_rejected(as_operator) -> None:
    for member in ("", "77", "<script>"):
        response = as_operator.get(reverse("defragment", args=["one"]) + f"?member={member}")
        assert response.status_code == 400


def test_defragmentation_skips_members_with_too_little_space_to_free(as_operator, store) -> None:
    form = {"step": "start", "threshold": "100"}
    as_operator.post(reverse("defragment_all", args=["one"]), form)
    job = Job.objects.get()
    assert job.state == "done"
    assert [step["state"] for step in job.steps] == ["skipped"]
    assert "below 100 %" in job.steps[0]["detail"]
    assert not AuditRow.objects.exists()  # skipped members are not audited


@pytest.mark.parametrize("text", ["-1", "101", "many", "²"])
def test_defragmentation_threshold_must_be_a_percentage(as_operator, text: str) -> None:
    form = {"step": "start", "threshold": text}
    assert as_operator.post(reverse("defragment_all", args=["one"]), form).status_code == 422
    assert not Job.objects.exists()


@pytest.mark.also_on_etcd
def test_hashes_of_a_sole_member_are_shown(as_operator, store) -> None:
    text = as_operator.get(reverse("hashes", args=["one"])).text
    assert states(text) == ["ok"]
    assert len(texts(text, "td.mono")) == 1


@pytest.fixture(scope="module", params=kinds())
def three(request, tmp_path_factory) -> Iterator[list[ServerProcess]]:
    with running_cluster(request.param, tmp_path_factory.mktemp("rolling"), size=3) as servers:
        wait_until_in_sync(servers)
        yield servers
        clients.close()


@pytest.fixture
def as_operator_of_three(db, three: list[ServerProcess]) -> Browser:
    endpoints = "\n".join(server.client_url for server in three)
    cluster = Cluster.objects.create(slug="three", name="three", endpoints=endpoints)
    return browser_of(make_account("olga", cluster, Role.OPERATOR))


def test_three_members_are_defragmented_in_order_with_the_leader_last(as_operator_of_three, three):
    client = three[0].client()
    fill_and_free(Store(client))
    wait_until_free(client, three)
    wait_until_in_sync(three)
    status = client.read(lambda s: s.maintenance.Status, rpc_pb2.StatusRequest(), CALL_SECONDS_MAX)
    client.close()
    url = reverse("defragment_all", args=["three"])
    assert fact(as_operator_of_three.get(url), "due") == "3"
    response = as_operator_of_three.post(url, {"step": "start", "threshold": "20"})
    job = Job.objects.get()
    assert (job.state, job.detail) == ("done", "")
    assert [step["state"] for step in job.steps] == ["done"] * 3
    assert job.steps[-1]["id"] == f"{status.leader:x}"
    assert all(step["after"][0] < step["before"][0] for step in job.steps)
    rows = AuditRow.objects.filter(action="defragment member").order_by("id")
    assert [row.target for row in rows] == [step["member"] for step in job.steps]
    assert AuditRow.objects.get(action="move leader").outcome == "done"
    text = as_operator_of_three.get(response.headers["Location"]).text
    assert fact(text, "steps-ended") == "3"


def test_defragmentation_of_one_member_does_not_affect_others(as_operator_of_three, three) -> None:
    client = three[0].client()
    fill_and_free(Store(client))
    wait_until_free(client, three)
    ids = member_ids(Store(client))

    def sizes() -> list[int]:
        endpoints = [server.client_endpoint for server in three]
        results = fan_out(
            client, endpoints, lambda s: s.maintenance.Status, rpc_pb2.StatusRequest(), 5
        )
        return [result.response.dbSize for result in results]

    before = sizes()
    page = as_operator_of_three.get(reverse("maintenance", args=["three"])).text
    assert len(cell(page, "Database")) == 3
    as_operator_of_three.post(
        reverse("defragment", args=["three"]), {"member": ids[0], "step": "start"}
    )
    after = sizes()
    client.close()
    assert sum(1 for old, new in zip(before, after, strict=True) if new < old) == 1


def test_hash_comparison_of_three_healthy_members_shows_equal_hashes(as_operator_of_three) -> None:
    text = as_operator_of_three.get(reverse("hashes", args=["three"])).text
    assert states(text) == ["ok"]
    hashes = texts(text, "td.mono")
    assert len(hashes) == 3 and len(set(hashes)) == 1

"""The objects that the operator creates and deletes for a cluster whose members don't run."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any

import pytest
from prometheus_client import REGISTRY

from kvserver.tools.operator.manifests import (
    CLUSTER,
    INITIAL_CLUSTER,
    INITIAL_STATE,
    LAST_SETTINGS,
    PEER_URL,
    READY_REVISION,
    VOTER,
)
from kvserver.tools.operator.observer import ClusterObserver
from kvserver.tools.operator.state import Member
from tests.tools.operator.fake_api import FakeApi


def restarted(api: FakeApi, **changes: Any) -> Any:
    """Return the new pod of a member that ran before the spec was changed."""
    api.add_member(api.add_cluster("c", options={"log-level": "info"}), "c-a")
    api.stored["EtcdCluster", "c"]["spec"] |= changes
    api.reconcile_cluster("c")
    return api.stored["Pod", "c-a"]


def test_restarted_member_cannot_found_or_join_a_cluster() -> None:
    annotations = restarted(FakeApi())["metadata"]["annotations"]
    assert annotations[INITIAL_STATE] == "existing" and "," not in annotations[INITIAL_CLUSTER]


def test_restarted_member_keeps_its_options_and_compacts_by_default() -> None:
    command = restarted(FakeApi(), options={"log-level": "bad"})["spec"]["containers"][0]["command"]
    assert {"--log-level=info", "--auto-compaction-retention=1h"} <= set(command)


def test_member_restarts_although_secrets_are_unreadable_and_the_image_check_fails() -> None:
    api = FakeApi()
    for name in ("root", "c-ca", "c-known-passwords"):
        api.add("Secret", name, {CLUSTER: "c"}, data={"password": "/zH+gA=="})
    api.rejected["c-version"] = 403
    assert restarted(api, auth={"rootSecret": "root"}, image="new")
    assert "xff" not in json.dumps(api.status("EtcdCluster", "c"))


@pytest.mark.parametrize(
    ("replicas", "voters", "needed"),
    [(3, 5, 4), (5, 3, 2), (3, 2, 2), (3, 1, 1), (2, 2, 1), (1, 1, 0)],
)
def test_disruption_budget_follows_the_actual_voters(
    replicas: int, voters: int, needed: int
) -> None:
    api = FakeApi()
    members = [{"name": f"c-{n}", "id": f"{n + 1}", "learner": n == 0} for n in range(voters + 1)]
    api.add_cluster("c", {"formed": True, "members": members}, replicas=replicas)
    api.reconcile_cluster("c")
    budget = api.stored["PodDisruptionBudget", "c"]["spec"]
    assert budget["minAvailable"] == needed and VOTER in budget["selector"]["matchLabels"]


def test_disruption_budget_changes_when_a_pod_leaves_it() -> None:
    api, seen = FakeApi(), []
    restarted(api)
    for label in ({VOTER: "true"}, {}):
        labels = api.stored["Pod", "c-a"]["metadata"]["labels"]
        labels.pop(VOTER, None)
        labels |= label
        api.reconcile_cluster("c")
        seen += api.stored["PodDisruptionBudget", "c"]["metadata"].get("annotations", {}).values()
    assert seen == ["c-a", ""]


def test_quota_above_the_volume_size_is_reported_in_the_status_and_the_metrics() -> None:
    api = FakeApi()
    restarted(api, options={"quota-backend-bytes": "9Gi"})
    assert "larger than storage.size" in api.condition("c", "Degraded")["message"]
    labels = {"namespace": "n", "cluster": "c", "condition": "Degraded"}
    assert REGISTRY.get_sample_value("keydeck_operator_condition", labels) == 1


@pytest.mark.parametrize("origin", [{"namespace": "production"}, {"has_tls": False}])
def test_member_whose_volume_was_made_for_another_address_does_not_run(origin: Any) -> None:
    api = FakeApi()
    spec = api.add_cluster("c")
    annotations = api.add_member(spec, "c-a")["metadata"]["annotations"]
    api.reconcile_cluster("c")
    assert api.names("Pod") and annotations[PEER_URL] == spec.peer_url("c-a")
    url = annotations[PEER_URL] = replace(spec, **origin).peer_url("c-a")
    for _ in range(2):
        api.reconcile_cluster("c")
    assert not api.names("Pod") and url in api.status("EtcdCluster", "c")["reason"]


def with_outdated_pods(replicas: int = 3) -> FakeApi:
    api = FakeApi()
    spec = api.add_cluster("c", replicas=replicas)
    for name in ("c-a", "c-b", "c-c")[:replicas]:
        api.add_member(spec, name)
        api.reconcile_cluster("c")
        api.stored["Pod", name]["status"] = {"conditions": [{"type": "Ready", "status": "True"}]}
    api.stored["EtcdCluster", "c"]["spec"]["options"] = {"log-level": "warn"}
    api.stored["EtcdCluster", "c"]["status"] = {}
    return api


def is_updated(api: FakeApi, meanwhile: Any = bool, **changes: Any) -> bool:
    """Reconcile as if all members were healthy, and return whether the first one was updated."""

    class Observer(ClusterObserver):
        def observe(self, spec: Any, last: Any) -> Any:
            found = super().observe(spec, last)
            members = tuple(Member(n, name) for n, name in enumerate(found.pods, 1))
            meanwhile()
            return replace(found, state=replace(found.state, members=members), **changes)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("kvserver.tools.operator.reconciler.ClusterObserver", Observer)
        api.reconcile_cluster("c")
    assert api.condition("c", "Degraded")["reason"] != "ReconcileFailed"
    noted = api.stored["PersistentVolumeClaim", "c-a"]["metadata"]["annotations"]
    assert (LAST_SETTINGS in noted) == ("c-a" in api.names("Pod"))
    return LAST_SETTINGS not in noted


@pytest.mark.parametrize("replicas", [1, 2, 3])
@pytest.mark.parametrize("is_allowed", [False, True])
def test_update_of_three_voters_obeys_the_budget(replicas: int, is_allowed: bool) -> None:
    api = with_outdated_pods(replicas)
    api.allows_eviction = is_allowed
    assert is_updated(api) == (is_allowed or replicas < 3)


def test_no_step_is_taken_on_an_outdated_observation() -> None:
    api = with_outdated_pods()
    spec = api.stored["EtcdCluster", "c"]["spec"]
    assert not is_updated(api, lambda: spec.update(options={"log-level": "error"}))
    assert not is_updated(api, has_compared=True)
    assert not is_updated(api, lambda: api.stored.pop(("Pod", "c-c")))


def test_probe_alone_proves_neither_the_settings_nor_equal_data() -> None:
    api = with_outdated_pods()
    api.reconcile_cluster("c")
    assert READY_REVISION not in str(api.stored["PersistentVolumeClaim", "c-a"])
    labels = {"namespace": "n", "cluster": "c", "condition": "Split"}
    assert REGISTRY.get_sample_value("keydeck_operator_condition", labels) == -1

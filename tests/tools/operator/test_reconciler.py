"""The objects that the operator creates for a cluster whose members don't run."""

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
    PEER_URL,
    VOTER,
)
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

"""Mistakes in an EtcdCluster, and what happens when they are corrected (spec/operator.md R3)."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from kvserver.operator import steps
from kvserver.operator.manifests import INITIAL_STATE, RETIRED
from kvserver.operator.observer import ClusterObserver
from kvserver.operator.plan import plan
from kvserver.operator.spec import ClusterSpec
from kvserver.operator.state import Member
from kvserver.platform.clock import SystemClock
from tests.operator.fake_api import FakeApi

CLAIM = "PersistentVolumeClaim"
MISTAKES: dict[str, dict[str, Any]] = {
    "large": {"storage": {"size": "900Ti"}},
    "small": {"storage": {"size": "1Mi"}},
    "class": {"storage": {"storageClassName": "misspelled"}},
    "empty-class": {"storage": {"storageClassName": ""}},
    "tls": {"tls": {"mode": "Disabled"}},
    "node": {"podTemplate": {"nodeSelector": {"disk": "none"}}},
}


def reconcile(api: FakeApi) -> None:
    for _ in range(6):
        api.reconcile_cluster("c")


def pending(**spec: Any) -> tuple[FakeApi, str]:
    """Return an API server with a cluster whose first pod doesn't start, and the pod's name."""
    api = FakeApi()
    api.add_cluster("c", **spec)
    reconcile(api)
    (name,) = api.names("Pod")
    return api, name


def correct(api: FakeApi) -> str:
    """Reset the spec to its defaults, and return the member that then founds the cluster."""
    api.stored["EtcdCluster", "c"]["spec"] = {"image": "i"}
    reconcile(api)
    (name,) = api.names("Pod")
    assert api.stored["Pod", name]["metadata"]["annotations"][INITIAL_STATE] == "new"
    assert not api.status("EtcdCluster", "c")["formed"]
    return str(name)


@pytest.mark.integration
@pytest.mark.parametrize("mistake", MISTAKES)
def test_new_cluster_replaces_its_unbound_claim_after_a_correction(mistake: str) -> None:
    api, old = pending(**MISTAKES[mistake])
    new = correct(api)
    assert new != old and api.names(CLAIM) == [new]


@pytest.mark.parametrize("mistake", ["small", "tls"])
def test_new_cluster_keeps_a_bound_claim_that_it_replaces(mistake: str) -> None:
    api, old = pending(**MISTAKES[mistake])
    api.stored[CLAIM, old]["spec"]["volumeName"] = "disk"
    api.stored["Pod", old]["status"] = {"phase": "Failed", "podIP": "127.0.0.1"}
    assert correct(api) != old
    assert api.stored[CLAIM, old]["metadata"]["labels"][RETIRED] == "true"


def test_first_pod_gets_corrected_options_before_it_has_failed() -> None:
    api, name = pending(options={"misspelled": "1"})
    api.stored["Pod", name]["metadata"]["creationTimestamp"] = "2999-01-01T00:00:00Z"
    assert correct(api) == name
    assert "misspelled" not in str(api.stored["Pod", name])


@pytest.mark.integration
def test_new_cluster_starts_again_after_its_claim_was_deleted() -> None:
    api, old = pending()
    del api.stored[CLAIM, old]
    assert correct(api) != old


def test_status_names_the_size_and_class_of_an_unbound_claim() -> None:
    api, _ = pending(**MISTAKES["class"])
    assert '8Gi of the storage class "misspelled"' in api.status("EtcdCluster", "c")["reason"]


def running(names: list[str], **storage: str) -> FakeApi:
    """Return an API server with ready members, whose spec no longer has their `storage`."""
    api = FakeApi()
    spec = api.add_cluster("c", replicas=len(names), storage=storage)
    for name in names:
        api.add_member(spec, name)
        api.reconcile_cluster("c")
        api.stored["Pod", name]["status"] = {"conditions": [{"type": "Ready", "status": "True"}]}
    del api.stored["EtcdCluster", "c"]["spec"]["storage"]
    return api


def next_step(api: FakeApi, *members: Member) -> steps.Step:
    spec = ClusterSpec.parse(api.stored["EtcdCluster", "c"], "tools")
    state = ClusterObserver(api.objects, SystemClock()).observe(spec, {}).state
    return plan(replace(state, members=members))


@pytest.mark.parametrize(("field", "value"), [("size", "7Gi"), ("storageClassName", "slow")])
def test_voter_with_another_volume_is_reported_and_left_alone(field: str, value: str) -> None:
    step = next_step(running(["c-a"], **{field: value}), Member(1, "c-a"))
    assert isinstance(step, steps.Wait) and value in str(step)
    assert "scale the cluster up" in str(step) and "delete" not in str(step)


def test_volume_that_was_enlarged_by_hand_matches_the_spec() -> None:
    assert next_step(running(["c-a"], size="9Gi"), Member(1, "c-a")) == steps.Step()


@pytest.mark.parametrize("outdated", ["c-a", "c-b"])
def test_scaling_down_removes_the_member_with_the_outdated_volume(outdated: str) -> None:
    api = running(["c-a", "c-b"])
    api.stored[CLAIM, outdated]["spec"]["resources"]["requests"]["storage"] = "1Gi"
    api.stored["EtcdCluster", "c"]["spec"]["replicas"] = 1
    step = next_step(api, Member(1, "c-a"), Member(2, "c-b"))
    assert isinstance(step, steps.RemoveMember) and step.name == outdated


@pytest.mark.parametrize(("capacity", "expected"), [("1Gi", steps.Wait), ("10Gi", steps.Step)])
def test_cluster_matches_its_spec_only_when_its_volumes_have_grown(capacity, expected) -> None:
    api = running(["c-a"])
    api.stored[CLAIM, "c-a"]["status"] = {"capacity": {"storage": capacity}}
    assert type(next_step(api, Member(1, "c-a"))) is expected


def test_unbound_claim_of_a_learner_is_replaced_after_a_correction() -> None:
    api = running(["c-a", "c-b"], size="900Ti")
    del api.stored[CLAIM, "c-b"]["spec"]["volumeName"]
    step = next_step(api, Member(1, "c-a"), Member(2, "c-b", is_learner=True, is_healthy=False))
    assert isinstance(step, steps.DeleteUnboundClaim) and step.name == "c-b"


def test_bound_volume_of_a_learner_is_kept_after_a_correction() -> None:
    api = running(["c-a", "c-b"], storageClassName="slow")
    step = next_step(api, Member(1, "c-a"), Member(2, "c-b", is_learner=True, is_healthy=False))
    assert str(step) == "Waiting for c-b to catch up"

"""The operator changes only its own objects and reads only Secrets that are meant for it."""

from __future__ import annotations

from copy import deepcopy
from itertools import count
from typing import Any

import pytest

from kvserver.observability.logs import NULL_LOGGER
from kvserver.operator import manifests
from kvserver.operator.controller import CLUSTERS, Controller
from kvserver.operator.manifests import CLUSTER, MANAGED
from kvserver.operator.objects import Refused
from kvserver.platform.clock import SystemClock
from tests.operator.fake_api import SETTINGS, FakeApi


@pytest.mark.parametrize("labels", [{}, {CLUSTER: "other", **MANAGED}])
@pytest.mark.parametrize(
    ("kind", "name"),
    [
        ("Service", "shop"),
        ("Service", "shop-client"),
        ("PodDisruptionBudget", "shop"),
        ("Secret", "shop-ca"),
        ("Secret", "shop-client-tls"),
    ],
)
def test_foreign_object_is_unchanged_and_named_in_the_status(
    kind: str, name: str, labels: dict[str, str]
) -> None:
    api = FakeApi()
    before = deepcopy(api.add(kind, name, labels))
    api.add_cluster("shop")
    api.reconcile_cluster("shop")
    assert api.stored[kind, name] == before
    degraded = api.condition("shop", "Degraded")
    assert degraded["status"] == "True" and not api.names("PersistentVolumeClaim")
    assert f"{kind} {name} already exists" in degraded["message"]


def test_foreign_object_does_not_freeze_the_status_of_a_formed_cluster() -> None:
    api = FakeApi()
    api.add("PodDisruptionBudget", "shop")
    api.add_cluster("shop")
    api.stored["EtcdCluster", "shop"]["status"] = {"formed": True, "ready": "3/3"}
    api.reconcile_cluster("shop")
    assert api.status("EtcdCluster", "shop")["ready"] == "0/3"


def test_foreign_pods_and_volumes_are_not_members() -> None:
    api = FakeApi()
    spec = api.add_cluster("shop")
    api.add("Pod", "shop-a", {CLUSTER: "shop"})
    api.add("PersistentVolumeClaim", "shop-a", {CLUSTER: "shop"})
    assert not api.objects.pods(spec) and not api.objects.volumes(spec)
    with pytest.raises(Refused, match="PersistentVolumeClaim shop-a"):
        api.add_volume(spec, "shop-a")


def test_secret_is_read_only_if_it_has_the_label_of_the_cluster() -> None:
    api = FakeApi()
    spec = api.add_cluster("shop")
    for name, labels in {"no": {}, "other": {CLUSTER: "other"}, "yes": {CLUSTER: "shop"}}.items():
        api.add("Secret", name, labels, data={"password": "cA=="})
        assert api.objects.secret(spec, name) == ({"password": b"p"} if name == "yes" else {})


def test_volumes_and_authority_are_not_deleted_with_the_cluster() -> None:
    api = FakeApi()
    api.add_cluster("shop")
    api.reconcile_cluster("shop")
    (volume,) = api.names("PersistentVolumeClaim")
    for key in (("PersistentVolumeClaim", volume), ("Secret", "shop-ca")):
        assert not api.stored[key]["metadata"].get("ownerReferences")


def test_key_of_a_member_without_pod_and_volume_is_deleted() -> None:
    api = FakeApi()
    spec, labels = api.add_cluster("shop"), {CLUSTER: "shop", **MANAGED}
    api.add("Secret", "shop-a-tls", labels)
    api.add("Secret", "shop-b-tls")
    api.add("Secret", "shop-c-tls", labels)
    api.add_volume(spec, "shop-c")
    api.reconcile_cluster("shop")
    kept = [
        "shop-b-tls",
        "shop-c-peer-tls",
        "shop-c-tls",
        "shop-ca",
        "shop-client-tls",
        "shop-operator-tls",
    ]
    assert api.names("Secret") == kept


def test_pod_of_a_deleted_cluster_does_not_count_as_a_cluster() -> None:
    client: Any = FakeApi()
    controller = Controller(client, SETTINGS, SystemClock(), NULL_LOGGER)
    controller.changed("n", "shop")
    controller.deleted("n", "shop")
    controller.pod_changed("n", "shop")
    controller.stop()
    assert [sample.value for metric in CLUSTERS.collect() for sample in metric.samples] == [0]


def test_terminating_pod_of_a_deleted_cluster_does_not_keep_other_members_from_starting() -> None:
    api = FakeApi()
    old = api.add_cluster("shop")
    for name in ("shop-a", "shop-b"):
        api.add_member(old, name)
    api.objects.create(manifests.pod(old, "shop-a", manifests.StartOptions(), ""))
    api.stored["Pod", "shop-a"]["metadata"]["deletionTimestamp"] = "2020-01-01T00:00:00Z"
    api.stored["Pod", "shop-a"]["status"] = {"phase": "Running"}
    del api.stored["EtcdCluster", "shop"]
    api.add_cluster("shop")
    api.reconcile_cluster("shop")
    assert api.names("Pod") == ["shop-a", "shop-b"]


def test_retained_objects_lack_the_label_by_which_argo_cd_prunes() -> None:
    api = FakeApi()
    api.add_volume(api.add_cluster("c"), "c-a")
    api.reconcile_cluster("c")
    for key in (("PersistentVolumeClaim", "c-a"), ("Secret", "c-ca")):
        assert "app.kubernetes.io/instance" not in api.stored[key]["metadata"]["labels"]


def test_pod_keeps_the_application_name_of_its_template() -> None:
    api, labels = FakeApi(), {"app.kubernetes.io/name": "shop"}
    api.add_volume(api.add_cluster("c", podTemplate={"labels": labels}), "c-a")
    api.reconcile_cluster("c")
    assert labels.items() <= api.stored["Pod", "c-a"]["metadata"]["labels"].items()


@pytest.mark.integration
@pytest.mark.parametrize("reads_before", range(1, 16))
@pytest.mark.parametrize("is_gone", [False, True])
def test_objects_that_are_orphaned_during_a_reconciliation_get_no_owner(
    reads_before: int, is_gone: bool
) -> None:
    def get_and_orphan(*arguments: Any, **options: Any) -> Any:
        found = FakeApi.get(api, *arguments, **options)
        if next(reads) == reads_before:
            orphans.extend(each["metadata"] for each in api.stored.values())
            for metadata in orphans:
                metadata |= {"ownerReferences": [], "resourceVersion": "2"}
            api.stored["EtcdCluster", "c"]["metadata"]["deletionTimestamp"] = "2020-01-01T00:00:00Z"
            if is_gone:
                del api.stored["EtcdCluster", "c"]
        return found

    api, reads, orphans = FakeApi(), count(1), []
    api.add_cluster("c")
    api.reconcile_cluster("c")
    api.get = get_and_orphan
    while not orphans:
        api.reconcile_cluster("c")
    assert not [metadata["name"] for metadata in orphans if metadata["ownerReferences"]]


def test_running_member_prevents_a_new_authority() -> None:
    api = FakeApi()
    spec = api.add_cluster("c")
    api.objects.create(manifests.pod(spec, "c-a", manifests.StartOptions(), ""))
    api.stored["Pod", "c-a"]["status"] = {"phase": "Running", "podIP": "127.0.0.1"}
    api.reconcile_cluster("c")
    assert "c-ca" not in api.names("Secret")

"""The objects that the operator creates and deletes for a cluster whose members don't run."""

from __future__ import annotations

import json
from base64 import b64encode
from dataclasses import replace
from types import SimpleNamespace
from typing import Any

import pytest
from prometheus_client import REGISTRY

from kvserver.admin.health.diagnosis import diagnose
from kvserver.observability.logs import Level, Logger
from kvserver.operator import reconciler, steps
from kvserver.operator.manifests import (
    CLUSTER,
    INITIAL_CLUSTER,
    INITIAL_STATE,
    LAST_IMAGE,
    LAST_SETTINGS,
    PEER_URL,
    READY_REVISION,
    RETIRED,
    TASK,
    VOTER,
)
from kvserver.operator.members import Report
from kvserver.operator.observer import ClusterObserver
from kvserver.operator.spec import ClusterSpec
from kvserver.operator.state import SEVERAL_IMAGES, Member
from kvserver.platform.clock import SystemClock
from tests.operator.fake_api import FakeApi
from tests.operator.samples import LEADING, SILENT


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


def test_shortest_history_is_a_variable_because_etcd_rejects_the_flag() -> None:
    container = restarted(FakeApi())["spec"]["containers"][0]
    assert {"name": "ETCD_AUTO_COMPACTION_RETENTION_MIN", "value": "5m"} in container["env"]
    assert "retention-min" not in " ".join(container["command"])


@pytest.mark.parametrize("mode", ["periodic", "revision"])
def test_default_retention_applies_only_to_periodic_compaction(mode: str) -> None:
    api = FakeApi()
    api.add_cluster("c", options={"auto-compaction-mode": mode})
    options = ClusterSpec.parse(api.stored["EtcdCluster", "c"]).options
    assert ("auto-compaction-retention" in options) is (mode == "periodic")


def test_member_restarts_although_secrets_are_unreadable_and_the_image_check_fails() -> None:
    api = FakeApi()
    for name in ("root", "c-ca"):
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


def with_outdated_pods(replicas: int = 3, **fields: Any) -> FakeApi:
    api = FakeApi()
    spec = api.add_cluster("c", replicas=replicas, **fields)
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
        patch.setattr("kvserver.operator.reconciler.ClusterObserver", Observer)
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
    assert not is_updated(api, lambda: api.stored.pop(("Pod", "c-c")))


def test_probe_alone_does_not_prove_the_settings() -> None:
    api = with_outdated_pods()
    api.reconcile_cluster("c")
    assert READY_REVISION not in str(api.stored["PersistentVolumeClaim", "c-a"])


def test_volume_records_the_requested_image_although_webhooks_change_the_pod() -> None:
    api = with_outdated_pods(1)
    noted = api.stored["PersistentVolumeClaim", "c-a"]["metadata"]["annotations"]
    noted[LAST_IMAGE] = SEVERAL_IMAGES
    api.inject_sidecar("c-a")
    api.reconcile_cluster("c")
    assert noted[LAST_IMAGE] == "i"


def test_image_check_follows_the_template_and_does_not_wait_for_a_sidecar() -> None:
    api = FakeApi()
    restarted(api, image="new", podTemplate={"labels": {"a": "1"}, "annotations": {"b": "2"}})
    meta = api.inject_sidecar("c-version", exitCode=0)["metadata"]
    assert (meta["labels"]["a"], meta["annotations"].pop("b")) == ("1", "2")
    api.stored["Pod", "c-a"]["status"] = {"phase": "Pending", "reason": "Failing"}
    api.reconcile_cluster("c")
    assert api.condition("c", "Progressing")["reason"] == "UpdatePod" and not api.names("Pod")


@pytest.mark.parametrize(
    ("phase", "labels", "size"),
    [("Bound", {}, "1Gi"), ("Pending", {}, "200Mi"), ("Bound", {RETIRED: "true"}, "200Mi")],
)
def test_volume_in_use_grows_although_its_member_is_down(
    phase: str, labels: Any, size: str
) -> None:
    api = FakeApi()
    volume = api.add_member(api.add_cluster("c", storage={"size": "200Mi"}), "c-a")
    volume["status"] = {"phase": phase}
    volume["metadata"]["labels"] |= labels
    api.stored["EtcdCluster", "c"]["spec"]["storage"]["size"] = "1Gi"
    api.reconcile_cluster("c")
    assert volume["spec"]["resources"]["requests"]["storage"] == size
    assert api.condition("c", "SmallVolumes")["status"] == "True"


@pytest.mark.parametrize(
    ("quota", "size", "is_accepted"),
    [("8M", 10**7, False), ("20M", 10**7, True), ("0", 2**32, True), ("3Gi", 2**32, True)],
)
def test_quota_is_not_lowered_below_the_database(quota: str, size: int, is_accepted: bool) -> None:
    api = with_outdated_pods()
    api.stored["EtcdCluster", "c"]["spec"]["options"] = {"quota-backend-bytes": quota}
    members = tuple(replace(m, status=replace(LEADING, db_size_bytes=size)) for m in SILENT.members)
    assert is_updated(api, health=diagnose(replace(SILENT, members=members))) == is_accepted
    assert ("would stop all writes" in api.status("EtcdCluster", "c")["reason"]) != is_accepted


def test_cluster_without_a_quota_gets_none_below_the_database() -> None:
    api = with_outdated_pods(options={"quota-backend-bytes": "-1"})
    members = tuple(
        replace(m, status=replace(LEADING, db_size_bytes=2**32)) for m in SILENT.members
    )
    assert not is_updated(api, health=diagnose(replace(SILENT, members=members)))


def test_repair_does_not_wait_for_a_budget_that_a_lost_member_has_used_up() -> None:
    api = with_outdated_pods()
    listed = [{"name": name, "id": name[-1]} for name in api.names("Pod")]
    api.stored["EtcdCluster", "c"]["status"] = {"members": listed}
    api.allows_eviction = False
    (ready,) = api.stored["Pod", "c-a"]["status"]["conditions"]
    ready["lastTransitionTime"] = "2020-01-01T00:00:00Z"
    del api.stored["Pod", "c-c"], api.stored["PersistentVolumeClaim", "c-c"]
    api.reconcile_cluster("c")
    assert api.names("Pod") == ["c-b"]


@pytest.mark.parametrize(
    ("last", "running", "problem"),
    [
        ("3.8.0", ["3.8.0"] * 3, "restore a backup"),
        ("3.5.0", ["3.6.0", "3.6.0", ""], "Use etcd 3.6 first"),
        ("3.5.0", ["3.6.0"] * 3, ""),
        ("3.7.0", ["3.8.0", "3.8.0", ""], ""),
    ],
)
def test_image_of_3_7_is_judged_by_the_oldest_member_even_if_that_is_down(
    last: str, running: list[str], problem: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    api = FakeApi()
    restarted(api, image="new")
    api.inject_sidecar("c-version", exitCode=0)
    members = tuple(
        replace(member, status=replace(LEADING, version=version) if version else None)
        for member, version in zip(SILENT.members, running, strict=True)
    )
    health = diagnose(replace(SILENT, members=members))
    diagnosis = health, Report(health, 1, has_auth=False), ""
    monkeypatch.setattr(ClusterObserver, "_diagnose", lambda *_: diagnosis)
    spec = ClusterSpec.parse(api.stored["EtcdCluster", "c"], "tools")
    image = ClusterObserver(api.objects, SystemClock()).observe(spec, {"version": last}).state.image
    assert problem in image.problem and image.is_usable == (not problem)


@pytest.mark.parametrize(("rejected", "expected"), [("", "10m"), ("10m", "8")])
def test_image_check_has_the_resources_of_a_member_only_if_less_is_forbidden(
    rejected: str, expected: str
) -> None:
    api = FakeApi()
    api.rejected_cpu = rejected
    restarted(api, image="new", podTemplate={"resources": {"requests": {"cpu": "8"}}})
    (container,) = api.stored["Pod", "c-version"]["spec"]["containers"]
    assert container["resources"]["requests"]["cpu"] == expected


@pytest.mark.integration
def test_rules_that_keep_members_apart_ignore_the_other_pods_of_the_operator() -> None:
    required, labels = "requiredDuringSchedulingIgnoredDuringExecution", {"app": "db"}
    term = {"topologyKey": "node", "labelSelector": {"matchLabels": labels}}
    nodes: Any = {"nodeAffinity": {required: {"nodeSelectorTerms": [{"matchFields": []}]}}}
    template = {
        "labels": labels,
        "affinity": {**nodes, "podAntiAffinity": {required: [term]}},
        "topologySpreadConstraints": [{**term, "maxSkew": 1, "whenUnsatisfiable": "DoNotSchedule"}],
    }
    api = FakeApi()
    api.add_member(api.add_cluster("c", podTemplate=template), "c-a")
    api.stored["EtcdCluster", "c"]["spec"]["image"] = "new"
    api.reconcile_cluster("c")
    member, check = api.stored["Pod", "c-a"]["spec"], api.stored["Pod", "c-version"]
    no_task = [{"key": TASK, "operator": "DoesNotExist"}]
    rules = member["affinity"]["podAntiAffinity"][required] + member["topologySpreadConstraints"]
    for rule in rules:
        assert rule["labelSelector"] == {"matchLabels": labels, "matchExpressions": no_task}
    assert {TASK, "app"} <= set(check["metadata"]["labels"])
    assert check["spec"]["affinity"] == nodes and "topologySpreadConstraints" not in check["spec"]


LARGE = {"resources": {"requests": {"cpu": "8"}}}


def with_update_beyond_a_resource_quota() -> FakeApi:
    api = with_outdated_pods()
    api.rejected_cpu, api.cpu_rejection = "8", "exceeded quota"
    api.stored["EtcdCluster", "c"]["spec"]["podTemplate"] = LARGE
    assert is_updated(api)
    api.reconcile_cluster("c")
    assert api.names("Pod") == ["c-b", "c-c"]
    return api


def test_update_beyond_a_resource_quota_can_be_taken_back() -> None:
    api = with_update_beyond_a_resource_quota()
    del api.stored["EtcdCluster", "c"]["spec"]["podTemplate"]
    api.reconcile_cluster("c")
    assert "c-a" in api.names("Pod")


def test_malformed_template_is_reported_and_does_not_keep_a_member_from_restarting() -> None:
    api = with_outdated_pods()
    rules = {"preferredDuringSchedulingIgnoredDuringExecution": [{"weight": 1}]}
    spec = api.stored["EtcdCluster", "c"]["spec"]
    spec["podTemplate"] = {"affinity": {"podAntiAffinity": rules}}
    del api.stored["PersistentVolumeClaim", "c-a"]["metadata"]["annotations"][LAST_SETTINGS]
    del api.stored["Pod", "c-a"], api.stored["Pod", "c-b"]
    api.reconcile_cluster("c")
    assert api.names("Pod") == ["c-b", "c-c"]
    api.reconcile_cluster("c")
    assert "podAffinityTerm" in api.status("EtcdCluster", "c")["reason"]


def test_rejected_pod_does_not_keep_another_member_from_restarting() -> None:
    api = with_update_beyond_a_resource_quota()
    api.stored["Pod", "c-b"]["status"] = {"phase": "Failed", "reason": "Evicted"}
    for _ in range(3):
        api.reconcile_cluster("c")
    assert "exceeded quota" in api.status("EtcdCluster", "c")["reason"]
    assert api.stored["Pod", "c-b"]["status"]["phase"] == "Pending"


@pytest.mark.parametrize("is_lasting", [False, True])
def test_member_gets_new_settings_if_a_resource_quota_keeps_rejecting_its_own(
    monkeypatch, is_lasting: bool
) -> None:
    if is_lasting:
        monkeypatch.setattr("kvserver.operator.reconciler.QUOTA_LAG_SECONDS", 0)
    api = FakeApi()
    api.rejected_cpu, api.cpu_rejection = "8", "exceeded quota"
    api.add_member(api.add_cluster("c", podTemplate=LARGE), "c-a")
    del api.stored["EtcdCluster", "c"]["spec"]["podTemplate"]
    api.reconcile_cluster("c")
    assert bool(api.names("Pod")) is is_lasting


@pytest.mark.parametrize(
    "step",
    [steps.NoteRecovered("c-a"), steps.RemoveMember("c-b", 2, ""), steps.RetireVolume("c-b")],
)
def test_former_member_does_not_start_after_its_label_retired_is_removed(
    step: steps.Step, monkeypatch
) -> None:
    api = with_outdated_pods(replicas=2)
    with monkeypatch.context() as patch:
        patch.setattr(reconciler, "plan", lambda _: step)
        patch.setattr(reconciler.Reconciler, "_change_members", lambda *_: None)
        api.reconcile_cluster("c")
    del api.stored["PersistentVolumeClaim", "c-b"]["metadata"]["labels"][RETIRED]
    del api.stored["Pod", "c-b"]
    api.reconcile_cluster("c")
    assert api.names("Pod") == ["c-a"]


def test_no_cluster_is_founded_next_to_a_running_member_whose_claim_is_deleted() -> None:
    api = with_outdated_pods(replicas=1)
    claim = api.stored["PersistentVolumeClaim", "c-a"]
    claim["metadata"]["deletionTimestamp"] = "2020-01-01T00:00:00Z"
    api.reconcile_cluster("c")
    assert api.names("PersistentVolumeClaim") == api.names("Pod") == ["c-a"]


def test_learner_whose_pod_is_rejected_is_removed_when_the_cluster_is_made_smaller(
    monkeypatch,
) -> None:
    class Observer(ClusterObserver):
        def observe(self, spec: Any, last: Any) -> Any:
            found = super().observe(spec, last)
            members = (Member(1, "c-a"), Member(2, "c-b", is_learner=True, is_healthy=False))
            return replace(found, state=replace(found.state, members=members))

    api, sent = with_outdated_pods(replicas=1), []
    api.add_member(ClusterSpec.parse(api.stored["EtcdCluster", "c"]), "c-b")
    api.rejected["c-b"] = 403
    monkeypatch.setattr(reconciler, "ClusterObserver", Observer)
    monkeypatch.setattr(reconciler.Reconciler, "_change_members", lambda *a: sent.append(a[-1]))
    api.reconcile_cluster("c")
    assert sent == [steps.RemoveMember("c-b", 2, "the cluster was made smaller")]


def test_failed_step_is_logged_as_a_warning() -> None:
    api = FakeApi()
    api.add_member(api.add_cluster("c"), "c-a")
    api.rejected["c-a"] = 403
    warnings: list[Any] = []
    sink = SimpleNamespace(write=lambda *line: warnings.append(line))
    api.reconcile_cluster("c", Logger((sink,), Level.WARN))
    assert "StartPod failed" in str(warnings)


class SecuredCluster:
    """A running cluster with `spec.auth`, which stands in for the operator's `Members`."""

    def __init__(self) -> None:
        self.api = with_outdated_pods(auth={"rootSecret": "root"})
        del self.api.stored["EtcdCluster", "c"]["spec"]["options"]
        self.secret = self.api.add("Secret", "root", {CLUSTER: "c"})
        self.id = 1
        self.has_auth = False
        self.password = ""

    def create_root(self, password: str) -> None:
        self.password = self.password or password

    def change_password(self, password: str) -> None:
        self.password = password

    def enable_auth(self) -> None:
        self.has_auth = True

    def reconcile(self, secret: bytes = b"first") -> None:
        self.secret["data"] = {"password": b64encode(secret).decode()}
        for _ in range(2):
            self.api.reconcile_cluster("c")


@pytest.fixture
def secured(monkeypatch: pytest.MonkeyPatch) -> SecuredCluster:
    cluster = SecuredCluster()
    members = tuple(replace(member, status=LEADING) for member in SILENT.members)
    health = diagnose(replace(SILENT, members=members))

    class Observer(ClusterObserver):
        def _diagnose(self, *_: Any) -> Any:
            self.members = cluster
            return health, Report(health, cluster.id, cluster.has_auth), ""

    monkeypatch.setattr(reconciler, "ClusterObserver", Observer)
    cluster.reconcile()
    assert cluster.has_auth and cluster.password == "first"
    return cluster


def test_new_password_in_the_secret_is_set(secured: SecuredCluster) -> None:
    secured.reconcile(b"from a file\n")
    assert secured.password == "from a file"


def test_password_that_was_changed_through_the_api_stays(secured: SecuredCluster) -> None:
    secured.password = "after a leak"
    secured.secret["metadata"]["resourceVersion"] = "2"
    del secured.api.stored["EtcdCluster", "c"]["status"]
    secured.has_auth = False
    secured.reconcile()
    assert secured.has_auth and secured.password == "after a leak"
    assert "ownerReferences" not in secured.api.stored["Secret", "c-applied-password"]["metadata"]


def test_restored_cluster_gets_the_current_password(secured: SecuredCluster) -> None:
    secured.id = 2
    secured.password = "in the backup"
    secured.reconcile()
    assert secured.password == "first"


def test_data_directory_depends_on_the_namespace_in_which_the_pod_runs() -> None:
    (server,) = restarted(FakeApi())["spec"]["containers"]
    assert "--data-dir=/var/lib/etcd/c-a.$(NAMESPACE)" in server["command"]
    source = {"fieldRef": {"fieldPath": "metadata.namespace"}}
    assert {"name": "NAMESPACE", "valueFrom": source} in server["env"]


def test_feature_gates_of_the_spec_are_added_to_the_initial_corruption_check() -> None:
    """The server refuses to start if it gets both the flag and its variable."""
    api = with_outdated_pods(1, options={"feature-gates": "LeaseCheckpoint=true"})
    (server,) = api.stored["Pod", "c-a"]["spec"]["containers"]
    gates = "InitialCorruptCheck=true,LeaseCheckpoint=true"
    assert {"name": "ETCD_FEATURE_GATES", "value": gates} in server["env"]
    assert "feature-gates" not in str(server["command"])

"""What the operator does and reports when the spec, the image or the password is wrong.

The tests share a cluster of one member, and each leaves it as it was.
"""

from __future__ import annotations

from typing import Any

import pytest
from lightkube import ApiError
from lightkube.codecs import from_dict

from kvserver.operator.tasks import FOR_BACKUPS
from tests.kubernetes_node.deployment import Kubernetes, cluster, object_of, secret
from tests.support.kubernetes.node import ETCD, KEYDECK

NAME = "config"
ETCD_NAMED_KEYDECK = "registry.example/keydeck/server:latest"
KEYDECK_NAMED_ETCD = "registry.example/etcd:v3.4.0"
RECOVERY = {"fromMember": "config-a", "outage": "outage-1"}


def edit(kubernetes: Kubernetes, **spec: Any) -> None:
    kubernetes.node.apply(cluster(NAME, **{"replicas": 1, "image": ETCD_NAMED_KEYDECK, **spec}))


def wait_reason(kubernetes: Kubernetes, text: str) -> None:
    kubernetes.wait(text, lambda: text in kubernetes.status(NAME).get("reason", ""))


def pod_uid(kubernetes: Kubernetes, member: str) -> str:
    return str(kubernetes.get("pod", member)["metadata"]["uid"])


def back_up(kubernetes: Kubernetes) -> None:
    size = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
    claim = object_of("PersistentVolumeClaim", "backups", size, "v1")
    claim["metadata"]["labels"] = {FOR_BACKUPS: "true"}
    backup = {"cluster": NAME, "target": {"persistentVolumeClaim": "backups"}}
    kubernetes.node.apply(claim, object_of("EtcdBackup", "first", backup))
    kubernetes.wait_phase("etcdbackup", "first", "Completed")


def assert_intact(kubernetes: Kubernetes, member: str, *flags: str) -> None:
    assert kubernetes.wait_settled(NAME, 1)["leader"] == member
    assert kubernetes.run_in(member, "etcdctl", "get", "a", *flags).split() == ["a", "1"]


@pytest.fixture(scope="module")
def member(kubernetes: Kubernetes) -> str:
    """The name of the only member, which has one key."""
    kubernetes.node.tag_image(ETCD, ETCD_NAMED_KEYDECK)
    edit(kubernetes)
    name = str(kubernetes.wait_settled(NAME, 1)["leader"])
    kubernetes.run_in(name, "etcdctl", "put", "a", "1")
    return name


def test_member_has_resource_requests_by_default(kubernetes: Kubernetes, member: str) -> None:
    assert kubernetes.get("pod", member)["status"]["qosClass"] == "Burstable"


def test_missing_image_and_invalid_template_are_reported_and_stop_no_pod(
    kubernetes: Kubernetes, member: str
) -> None:
    before = pod_uid(kubernetes, member)
    edit(kubernetes, image="registry.example/missing:1", imagePullPolicy="Never")
    wait_reason(kubernetes, "missing:1 is not used: ErrImageNeverPull")
    edit(kubernetes, podTemplate={"resources": {"requests": {"cpu": 2}, "limits": {"cpu": 1}}})
    wait_reason(kubernetes, "must be less than or equal to cpu limit")
    edit(kubernetes)
    assert_intact(kubernetes, member)
    assert pod_uid(kubernetes, member) == before
    kubernetes.wait(
        "the check's pod is deleted", lambda: "config-version" not in kubernetes.names("pod")
    )


def test_image_name_is_ignored_and_a_crashing_member_shows_its_reason(
    kubernetes: Kubernetes, member: str
) -> None:
    kubernetes.node.tag_image(KEYDECK, KEYDECK_NAMED_ETCD)
    edit(kubernetes, image=KEYDECK_NAMED_ETCD, options={"no-such-flag": "1"})
    wait_reason(kubernetes, f"{member}: etcd exited with code 2")
    limit = {"resources": {"limits": {"memory": "24Mi"}}}
    edit(kubernetes, image=KEYDECK_NAMED_ETCD, podTemplate=limit)
    wait_reason(kubernetes, f"{member}: OOMKilled")
    assert kubernetes.condition(NAME, "Degraded")["status"] == "True"
    edit(kubernetes, image=KEYDECK_NAMED_ETCD)
    assert_intact(kubernetes, member)
    edit(kubernetes)
    assert_intact(kubernetes, member)


def test_password_and_data_survive_deleting_and_applying_with_an_old_recovery_request(
    kubernetes: Kubernetes, member: str
) -> None:
    kubernetes.node.apply(secret("config-root", NAME, password="first"))
    edit(kubernetes, auth={"rootSecret": "config-root"})
    kubernetes.wait_settled(NAME, 1)
    kubernetes.node.kubectl("delete", "etcdcluster", NAME)
    kubernetes.node.apply(secret("config-root", NAME, password="second"))
    edit(kubernetes, auth={"rootSecret": "config-root"}, recovery=RECOVERY)
    assert_intact(kubernetes, member, "--user=root:second")
    assert kubernetes.condition(NAME, "Recovery")["reason"] == "Refused"

    change = "echo third | kubectl exec -i $0 -- etcdctl --user=root:second user passwd root"
    kubernetes.node.run("sh", "-c", f"{change} --interactive=false", member)
    back_up(kubernetes)
    assert_intact(kubernetes, member, "--user=root:third")

    kubernetes.node.apply(secret("config-root", NAME, password="too long" * 10))
    wait_reason(kubernetes, "up to 72 bytes")
    edit(kubernetes, auth={"rootSecret": "config-root"}, options={"log-level": "warn"})
    kubernetes.wait("the option is applied", lambda: "level=warn" in str(kubernetes.all("pod")))
    edit(kubernetes)
    kubernetes.wait_settled(NAME, 1)
    kubernetes.run_in(member, "etcdctl", "--user=root:third", "auth", "disable")
    assert_intact(kubernetes, member)


REJECTED: dict[str, dict[str, Any]] = {
    "a recovery can only be requested while": {"recovery": RECOVERY},
    "tls.mode can't be changed": {"tls": {"mode": "Disabled"}},
    "spec.image": {"image": "two words"},
    "spec.storage.size": {"storage": {"size": "0Gi"}},
    "takes a size": {"options": {"quota-backend-bytes": "4 GB"}},
    "lowercase letters, digits and dashes": {"options": {"log-level=debug": ""}},
    "join as learners": {"options": {"max-learners": "0"}},
    "reserved for the operator": {"podTemplate": {"labels": {"keydeck.dev/voter": "true"}}},
    "requests.memory": {"podTemplate": {"resources": {"requests": {"memory": "1GB"}}}},
    "auth requires TLS": {"auth": {"rootSecret": "root"}, "tls": {"mode": "Disabled"}},
    "spec.auth.rootSecret": {"auth": {"rootSecret": "Not a name"}},
}


@pytest.mark.usefixtures("member")
@pytest.mark.parametrize("message", REJECTED)
def test_api_server_rejects_an_invalid_change(kubernetes: Kubernetes, message: str) -> None:
    changed: Any = from_dict(cluster(NAME, **REJECTED[message]))
    with pytest.raises(ApiError, match=message):
        kubernetes.node.client.apply(changed, force=True, dry_run=True)


@pytest.mark.parametrize("name", ["a.b", "1st", "a" * 49])
def test_api_server_rejects_a_name_that_cannot_work(kubernetes: Kubernetes, name: str) -> None:
    new: Any = from_dict(cluster(name))
    with pytest.raises(ApiError, match="the name of a cluster"):
        kubernetes.node.client.create(new, dry_run=True)

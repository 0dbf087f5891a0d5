"""The Helm chart's output, values and CRDs. `tests/kubernetes_node` installs the chart."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.support.programs.etcd_binaries import REPOSITORY
from tests.support.programs.tools import kubernetes_programs

pytestmark = pytest.mark.system("kubernetes")

CHART = REPOSITORY / "deploy/chart"
ALL_PARTS = {
    "console.enabled": True,
    "console.endpoints": "http://keydeck:2379",
    "monitoring.enabled": True,
}
OPERATOR, CONSOLE = "Deployment/keydeck-operator", "Deployment/keydeck-console"
CONSOLE_VOLUME = "PersistentVolumeClaim/keydeck-console"
OPERATOR_ROLE = "RoleBinding/keydeck-operator"
PODS = [OPERATOR, CONSOLE]
MONITORING = [
    "ConfigMap/keydeck-dashboard",
    "PodMonitor/keydeck-backup",
    "PodMonitor/keydeck-members",
    "PodMonitor/keydeck-operator",
    "PrometheusRule/keydeck",
]
POD, CONTAINER = "spec.template.spec", "spec.template.spec.containers.0"
LIMITS = {"limits": {"cpu": "7"}}
SECRET_VARIABLE = {"name": "A", "valueFrom": {"secretKeyRef": {"name": "b", "key": "c"}}}
EFFECTS: dict[str, tuple[Any, list[str], str, Any]] = {
    "image": ("a/b:1", PODS, f"{CONTAINER}.image", "a/b:1"),
    "imagePullPolicy": ("Never", PODS, f"{CONTAINER}.imagePullPolicy", "Never"),
    "imagePullSecrets": ([{"name": "a"}], PODS, f"{POD}.imagePullSecrets.0.name", "a"),
    "userId": (1000680000, PODS, f"{POD}.securityContext.runAsUser", 1000680000),
    "operator.namespace": ("a", ["Role/keydeck-operator"], "metadata.namespace", "a"),
    "operator.replicas": (2, [OPERATOR], "spec.replicas", 2),
    "operator.resources": (LIMITS, [OPERATOR], f"{CONTAINER}.resources.limits.cpu", "7"),
    "console.endpoints": ("a:1,b:1", [CONSOLE], f"{CONTAINER}.args", ["--endpoints=a:1,b:1"]),
    "console.clientCertificate": ("a", [CONSOLE], f"{POD}.volumes.2.secret.secretName", "a"),
    "console.caConfigMap": ("a", [CONSOLE], f"{POD}.volumes.3.configMap.name", "a"),
    "console.etcdCluster": ("a", [CONSOLE], f"{CONTAINER}.env.4.value", "ns/a"),
    "console.hosts": (
        ["a.example"],
        [CONSOLE],
        f"{CONTAINER}.env.0.value",
        "localhost,127.0.0.1,[::1],keydeck-console,keydeck-console.ns,keydeck-console.ns.svc,"
        "keydeck-console.ns.svc.cluster.local,a.example",
    ),
    "console.https": (True, [CONSOLE], f"{CONTAINER}.env.1.value", "1"),
    "console.env": ([SECRET_VARIABLE], [CONSOLE], f"{CONTAINER}.env.-1", SECRET_VARIABLE),
    "console.storage.size": ("3Gi", [CONSOLE_VOLUME], "spec.resources.requests.storage", "3Gi"),
    "console.storage.storageClassName": ("a", [CONSOLE_VOLUME], "spec.storageClassName", "a"),
    "console.resources": (LIMITS, [CONSOLE], f"{CONTAINER}.resources.limits.cpu", "7"),
    "operator.pod": ({"serviceAccountName": "a"}, [OPERATOR_ROLE], "subjects.0.name", "a"),
    "console.pod": ({"tolerations": [{"key": "a"}]}, [CONSOLE], f"{POD}.tolerations.0.key", "a"),
    "monitoring.labels": ({"team": "a"}, MONITORING, "metadata.labels.team", "a"),
}
"""For each value: an example, the objects that it changes, the field, and the field's content."""
SWITCHES = {
    "operator.enabled": OPERATOR,
    "console.enabled": CONSOLE,
    "monitoring.enabled": "PrometheusRule/keydeck",
}


def template(values: Mapping[str, Any]) -> subprocess.CompletedProcess[str]:
    """Run `helm template` with all parts enabled. `values` has keys such as `console.hosts`."""
    nested: dict[str, Any] = {}
    for path, value in {**ALL_PARTS, **values}.items():
        *parents, name = path.split(".")
        level = nested
        for parent in parents:
            level = level.setdefault(parent, {})
        level[name] = value
    command = [kubernetes_programs() / "helm", "template", CHART, "--namespace=ns", "--values=-"]
    text = json.dumps(nested)
    return subprocess.run(command, input=text, capture_output=True, text=True, check=False)


def render(values: Mapping[str, Any]) -> dict[str, Any]:
    """Return the chart's objects by KIND/NAME."""
    done = template(values)
    assert done.returncode == 0, done.stderr
    objects = filter(None, yaml.safe_load_all(done.stdout))
    return {f"{found['kind']}/{found['metadata']['name']}": found for found in objects}


def field(found: Any, path: str) -> Any:
    for step in path.split("."):
        found = found[int(step) if isinstance(found, list) else step]
    return found


def test_every_value_changes_its_objects() -> None:
    objects = render({name: effect[0] for name, effect in EFFECTS.items()})
    for name, (_, changed, path, expected) in EFFECTS.items():
        assert [field(objects[key], path) for key in changed] == [expected] * len(changed), name
    assert not [key for key in objects if key.startswith(("ClusterRole", "Secret"))]


def test_company_ca_is_mounted_and_trusted_with_the_public_ones() -> None:
    container = field(render({"console.caConfigMap": "a"})[CONSOLE], CONTAINER)
    variables = {variable["name"]: variable["value"] for variable in container["env"]}
    assert variables["SSL_CERT_FILE"] == field(container, "volumeMounts.-1.mountPath") + "/ca.crt"
    assert variables["SSL_CERT_DIR"] == "/etc/ssl/certs"
    assert "SSL_CERT" not in template({}).stdout


def test_operator_is_scraped() -> None:
    objects = render({})
    monitor, pod = objects["PodMonitor/keydeck-operator"], field(objects[OPERATOR], "spec.template")
    assert field(monitor, "spec.selector.matchLabels").items() <= pod["metadata"]["labels"].items()
    port = field(monitor, "spec.podMetricsEndpoints.0.port")
    assert port == field(pod, "spec.containers.0.ports.0.name")


@pytest.mark.parametrize("switch", SWITCHES)
def test_each_part_can_be_enabled_alone(switch: str) -> None:
    objects = render({name: name == switch for name in SWITCHES})
    assert objects.keys() & SWITCHES.values() == {SWITCHES[switch]}


def test_every_value_has_a_default_and_a_test() -> None:
    schema = json.loads((CHART / "values.schema.json").read_text())
    del schema["properties"]["global"]

    def names(node: Any, defaults: Any, prefix: str) -> Iterator[str]:
        node = schema["definitions"][node["$ref"].split("/")[-1]] if "$ref" in node else node
        if "properties" not in node:
            yield prefix[:-1]
            return
        assert node["properties"].keys() == defaults.keys()
        for name, child in node["properties"].items():
            yield from names(child, defaults[name], f"{prefix}{name}.")

    defaults = yaml.safe_load((CHART / "values.yaml").read_text())
    assert set(names(schema, defaults, "")) == {*EFFECTS, *SWITCHES}


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("console.host", "a.example"),
        ("console.hosts", ["https://a.example"]),
        ("console.endpoints", ""),
        ("console.storage.size", "8GB"),
        ("userId", 0),
    ],
)
def test_invalid_value_is_rejected_by_name(name: str, value: Any) -> None:
    done = template({name: value})
    assert done.returncode != 0
    assert name.split(".")[-1] in done.stderr


def undescribed(schema: Mapping[str, Any], path: str) -> Iterator[str]:
    """Yield the fields below `path` for which `kubectl explain` would show nothing."""
    for name, child in schema.get("items", schema).get("properties", {}).items():
        if not child.get("description"):
            yield f"{path}.{name}"
        yield from undescribed(child, f"{path}.{name}")


@pytest.mark.parametrize("file", sorted(CHART.glob("crds/*")), ids=lambda file: file.stem)
def test_every_field_of_a_custom_resource_has_a_description(file: Path) -> None:
    schema = field(yaml.safe_load(file.read_text()), "spec.versions.0.schema.openAPIV3Schema")
    assert schema.get("description")
    assert schema["properties"]["status"].get("properties")
    assert not list(undescribed(schema, file.stem))

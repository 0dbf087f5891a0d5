"""`kvctl kubernetes` and `kvutl kubernetes`, with objects stored as an apiserver stores them."""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from kvserver.admin.kubernetes_objects.json_text import Json
from kvserver.admin.kubernetes_objects.objects import encode
from kvserver.tools.kvutl.main import run as run_kvutl
from tests.support.kubernetes.compressed_objects import compressed
from tests.support.members.clusters import running_cluster
from tests.support.members.servers import KEYDECK
from tests.tools.cli.calling import Result, call


def pod(name: str, namespace: str, image: str = "nginx") -> Json:
    return {
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {
            "name": name,
            "namespace": namespace,
            "creationTimestamp": "2026-01-31T12:00:00Z",
            "managedFields": [{"manager": "kubectl"}],
        },
        "spec": {"containers": [{"name": "main", "image": image}]},
    }


CRON_TABS = {
    "apiVersion": "apiextensions.k8s.io/v1",
    "kind": "CustomResourceDefinition",
    "metadata": {"name": "crontabs.example.com"},
    "spec": {
        "group": "example.com",
        "names": {"plural": "crontabs", "kind": "CronTab", "shortNames": ["ct"]},
        "scope": "Namespaced",
        "versions": [],
    },
}
CRON_TAB = {"apiVersion": "example.com/v1", "kind": "CronTab", "metadata": {"name": "nightly"}}
NODE = {"apiVersion": "v1", "kind": "Node", "metadata": {"name": "worker"}}
OBJECTS = [
    ("/registry/pods/default/web", pod("web", "default", "nginx:1")),
    ("/registry/pods/default/web", pod("web", "default", "nginx:2")),
    ("/registry/pods/default/web-2", pod("web-2", "default")),
    ("/registry/pods/kube-system/dns", pod("dns", "kube-system")),
    ("/registry/minions/worker", NODE),
    ("/registry/apiextensions.k8s.io/customresourcedefinitions/crontabs.example.com", CRON_TABS),
    ("/registry/example.com/crontabs/default/nightly", CRON_TAB),
    ("/minions/worker", NODE),
]
MIXED = {
    "/mixed/pods/shop/api": encode(pod("api", "shop")),
    "/mixed/pods/shop/cut": encode(pod("cut", "shop"))[:9],
    "/mixed/pods/shop/hidden": b"k8s:enc:aescbc:v1:key1:\xff",
    "/mixed/pods/shop/odd": b'{"metadata": 1}',
    "/mixed/pods/shop/web": compressed(encode(pod("web", "shop"))),
    "/mixed/example.com/crontabs/pods/hidden": b"k8s:enc:aescbc:v1:key1:\xff",
    "/mixed/example.com/crontabs/pods/nightly": encode(CRON_TAB),
    "/mixed/apiextensions.k8s.io/customresourcedefinitions/a-damaged": b"\xff",
    "/mixed/apiextensions.k8s.io/customresourcedefinitions/crontabs": encode(CRON_TABS),
}
"""Readable and unreadable objects of an apiserver with another prefix."""

Get = Callable[..., Result]


@pytest.fixture(scope="module")
def sources(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Get]]:
    """Functions that run `kubernetes` commands on a cluster, a snapshot and a data directory."""
    directory = tmp_path_factory.mktemp("kubernetes")
    with running_cluster(KEYDECK, directory) as [server]:
        endpoints = f"--endpoints={server.client_url}"
        for key, content in OBJECTS:
            assert call(endpoints, "put", key, stdin=encode(content)).code == 0
        for key, value in MIXED.items():
            assert call(endpoints, "put", key, stdin=value).code == 0
        assert call(endpoints, "compaction", "2").code == 0
        snapshot = str(directory / "snapshot.db")
        assert call(endpoints, "snapshot", "save", snapshot).code == 0

        def kvctl(*arguments: str) -> Result:
            return call(endpoints, "kubernetes", *arguments)

        def kvutl(path: str) -> Get:
            return lambda command, *arguments: call(
                "kubernetes", command, path, *arguments, program=run_kvutl
            )

        server.terminate()
        stored = kvutl(str(shutil.copytree(server.data_dir, directory / "copy")))
        server.start()
        yield {"cluster": kvctl, "snapshot": kvutl(snapshot), "directory": stored}


@pytest.fixture(params=["cluster", "snapshot", "directory"])
def get(request: pytest.FixtureRequest, sources: dict[str, Get]) -> Callable[..., str]:
    """A function that runs `kubernetes get`, asserts that it succeeds and returns its output."""

    def run(*arguments: str) -> str:
        result = sources[request.param]("get", *arguments)
        assert result.code == 0, result
        return result.out

    return run


@pytest.mark.integration
def test_kubernetes_get_prints_a_single_object(get: Callable[..., str]) -> None:
    found = json.loads(get("pods", "web", "-o", "json"))
    assert found["spec"]["containers"][0]["image"] == "nginx:2"
    assert int(found["metadata"]["resourceVersion"]) > 1
    assert "managedFields" not in found["metadata"]
    assert "\n  name: dns\n" in get("po/dns", "-n", "kube-system", "-o", "yaml")


def test_kubernetes_get_lists_the_objects_of_a_namespace(get: Callable[..., str]) -> None:
    assert get("pod", "-o", "name") == "pods/web\npods/web-2\n"
    listed = json.loads(get("pods", "-A", "-o", "json"))
    assert listed["kind"] == "List"
    assert [item["metadata"]["name"] for item in listed["items"]] == ["web", "web-2", "dns"]
    titles, *rows = get("pods", "-A").splitlines()
    assert titles.split() == ["NAMESPACE", "NAME", "CREATED", "VERSION", "REVISION", "SIZE"]
    assert rows[0].split()[:4] == ["default", "web", "2026-01-31T12:00:00Z", "2"]


def test_kubernetes_get_accepts_every_alias_of_a_resource_type(get: Callable[..., str]) -> None:
    assert get("no", "-o", "name") == "nodes/worker\n"
    for word in ("ct", "crontabs.example.com", "CronTab"):
        assert get(word, "-o", "name") == "crontabs.example.com/nightly\n"


def test_kubernetes_get_reports_missing_objects_and_resource_types(sources: dict[str, Get]) -> None:
    get = sources["cluster"]
    assert get("get", "pods", "we").err == 'Error: pods "we" not found\n'
    assert get("get", "pods", "-n", "no").err == "No resources found in no namespace.\n"
    assert get("get", "podz").err == 'Error: there is no resource type "podz"\n'


def test_kubernetes_analyze_prints_count_and_size_per_kind(sources: dict[str, Get]) -> None:
    size = sum(len(key) + len(encode(content)) for key, content in OBJECTS[:4]) / 1000
    for name, source in sources.items():
        lines = source("analyze").out.splitlines()
        [pods] = [line.split() for line in lines if line.startswith("Pod (v1)")]
        assert pods[2] == "3"
        assert lines[-1].split()[:2] == ["Total", "6"]
        if name != "cluster":
            assert lines[0].endswith("ALL VERSIONS")
            assert pods[-2:] == [f"{size * 1000:.0f}", "B"]


def test_kubernetes_extract_reads_old_versions(sources: dict[str, Get]) -> None:
    extract = sources["snapshot"]
    key = OBJECTS[0][0]
    assert "image: nginx:2" in extract("extract", "-k", key).out
    assert "image: nginx:1" in extract("extract", "-k", key, "--version=1").out
    versions = extract("extract", "-k", key, "--list-versions").out.splitlines()
    assert [line.split()[0] for line in versions] == ["VERSION", "2", "1"]
    keys = extract("extract", "--keys-by-prefix=/registry/pods/default/").out
    assert keys == "/registry/pods/default/web\n/registry/pods/default/web-2\n"
    assert extract("extract", "-k", "/registry/x").err == "Error: /registry/x was not found\n"


def test_kubernetes_decode_then_encode_returns_the_stored_bytes(tmp_path: Path) -> None:
    stored = encode(NODE)
    printed = call("kubernetes", "decode", stdin=b"/registry/minions/worker\n" + stored + b"\n").out
    assert printed.startswith("apiVersion: v1\nkind: Node\nmetadata:\n  name: worker\nspec: {}\n")
    path = tmp_path / "node.yaml"
    path.write_text(printed)
    assert call("kubernetes", "encode", "--file", str(path)).out.encode() == stored


def test_kubernetes_extract_raw_prints_only_the_stored_bytes(sources: dict[str, Get]) -> None:
    printed = sources["snapshot"]("extract", "--key=/registry/minions/worker", "--raw").out
    assert printed.encode() == encode(NODE)


def test_kubernetes_decode_skips_the_key_before_json_or_an_encrypted_value() -> None:
    assert "kind: CronTab" in call("kubernetes", "decode", stdin=b"/k\n" + encode(CRON_TAB)).out
    assert "encrypted" in call("kubernetes", "decode", stdin=b"/k\nk8s:enc:aescbc:v1:\n").err


def test_kubernetes_decode_in_batch_mode_processes_each_line() -> None:
    lines = f"{encode(NODE).hex()}\nzz\n"
    printed = call("kubernetes", "decode", "--batch-process", stdin=lines.encode()).out
    first, second = printed.splitlines()
    assert json.loads(first.removeprefix("OK|"))["metadata"]["name"] == "worker"
    assert second.startswith("ERROR:")
    assert "--file" in call("kubernetes", "decode", "--batch-process", "--file=f", stdin=b"").err


def test_kubernetes_checksum_of_a_snapshot_equals_that_of_its_data_directory(
    sources: dict[str, Get],
) -> None:
    assert sources["snapshot"]("checksum").out == sources["directory"]("checksum").out


@pytest.mark.parametrize("command", ["get pods", "analyze", "extract -k k"])
def test_revision_that_a_file_lacks_is_refused(sources: dict[str, Get], command: str) -> None:
    assert "compacted" in sources["snapshot"](*command.split(), "--revision=1").err
    assert "future" in sources["snapshot"](*command.split(), "--revision=100").err
    assert "negative" in sources["snapshot"](*command.split(), "--revision=-1").err


def test_kubernetes_get_accepts_the_root_as_the_prefix(get: Callable[..., str]) -> None:
    assert get("no", "-o", "name", "--etcd-prefix=/") == "nodes/worker\n"


def test_kubernetes_get_refuses_an_empty_name(sources: dict[str, Get]) -> None:
    assert "empty" in sources["cluster"]("get", "pods", "", "-o", "json").err


@pytest.mark.parametrize("objects", [(NODE, NODE), (NODE, CRON_TAB), (CRON_TAB, NODE)])
def test_kubernetes_decode_refuses_several_objects(objects: tuple[Json, Json]) -> None:
    printed = b"".join(b"/k\n" + encode(content) + b"\n" for content in objects)
    assert "several objects" in call("kubernetes", "decode", stdin=printed).err


@pytest.mark.integration
def test_kubernetes_get_prints_readable_objects_and_names_the_others(sources) -> None:
    for source in sources.values():
        pods = source("get", "pods", "-A", "-o", "name", "--etcd-prefix=/mixed")
        assert pods.code != 0 and pods.out == "pods/api\npods/web\n"
        assert re.findall(r"/mixed/pods/shop/(\w+)", pods.err) == ["cut", "hidden", "odd"]
        custom = source("get", "crontabs", "-A", "-o", "name", "--etcd-prefix=/mixed")
        assert custom.code != 0 and custom.out == "crontabs.example.com/nightly\n"
        assert "a-damaged" in source("get", "other", "--etcd-prefix=/mixed").err


def test_kubernetes_analyze_counts_unreadable_values_under_their_resource(sources) -> None:
    for source in sources.values():
        result = source("analyze", "/mixed/")
        counts = dict(re.findall(r"(?m)^(\S+ \(.*\)) +(\d+)", result.out))
        assert (result.code, result.err) == (0, "") and "hidden" not in result.out
        assert counts["Pod (v1)"] == counts["pods (unreadable)"] == "2"
        assert counts["pods (encrypted)"] == counts["crontabs.example.com (encrypted)"] == "1"

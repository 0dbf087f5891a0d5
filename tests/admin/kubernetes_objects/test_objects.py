"""Tests the decoder with Kubernetes' own test objects, which cover every kind and field."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path

import pytest

from kvserver.admin.kubernetes_objects.errors import ObjectError
from kvserver.admin.kubernetes_objects.generate import RELEASE
from kvserver.admin.kubernetes_objects.json_text import Json, compact
from kvserver.admin.kubernetes_objects.objects import MAGIC, decode, embedded, encode, type_of
from kvserver.admin.kubernetes_objects.quantity import canonical, to_integer
from kvserver.admin.kubernetes_objects.table import table
from kvserver.admin.kubernetes_objects.yaml_text import from_yaml, to_yaml
from tests.support.programs.tools import run_go

STORED_KINDS_MIN = 150


@pytest.fixture(scope="module")
def samples(tmp_path_factory: pytest.TempPathFactory) -> list[Path]:
    """One protobuf file per stored kind; the .json and .yaml forms are next to it."""
    folder = tmp_path_factory.mktemp("module")
    (folder / "go.mod").write_text("module keydeck\n")
    found = run_go("mod", "download", "-json", f"k8s.io/api@v0{RELEASE[1:]}", directory=folder)
    directory = Path(json.loads(found)["Dir"], "testdata", "HEAD")
    paths = [path for path in sorted(directory.glob("*.pb")) if is_stored(path)]
    assert len(paths) > STORED_KINDS_MIN
    return paths


def is_stored(path: Path) -> bool:
    return table().has_kind(*type_of(path.read_bytes()))


@pytest.mark.system("kubernetes")
def test_every_kubernetes_kind_is_decoded_and_encoded(samples: list[Path]) -> None:
    for path in samples:
        stored, content = path.read_bytes(), json.loads(path.with_suffix(".json").read_text())
        found = decode(stored)
        if content["kind"] == "StatefulSet":
            # An apiserver adds these on reading; the stored form does not have them.
            for claim in found["spec"]["volumeClaimTemplates"]:
                assert claim.pop("apiVersion") == "v1"
                assert claim.pop("kind") == "PersistentVolumeClaim"
        assert found == content, path.name
        assert encode(content) == stored, path.name


@pytest.mark.system("kubernetes")
def test_yaml_output_matches_kubectl(samples: list[Path]) -> None:
    for path in samples:
        content, text = (path.with_suffix(suffix).read_text() for suffix in (".json", ".yaml"))
        assert to_yaml(json.loads(content)) == text, path.name
        assert from_yaml(text) == json.loads(content), path.name


POD = {"kind": "Pod", "apiVersion": "v1", "metadata": {"name": "web", "namespace": "default"}}


def test_kubernetes_object_is_found_inside_etcdctl_get_output() -> None:
    """`etcdctl get` prints the key before the value and a newline after it."""
    value = encode(POD)
    assert embedded(b"/registry/pods/default/web\n" + value + b"\n") == value
    assert decode(value)["metadata"]["name"] == "web"


def test_unknown_fields_of_newer_kubernetes_releases_are_kept() -> None:
    content: Json = POD | {"field99": "later", "spec": {"containers": None, "field98": 7}}
    found = decode(encode(content))
    assert (found["field99"], found["spec"]["field98"]) == ("later", 7)
    assert encode(found) == encode(content)


def test_object_of_an_unknown_kind_is_decoded_with_its_metadata() -> None:
    value = encode(POD).replace(b"\x12\x03Pod", b"\x12\x03New")
    found = decode(value)
    assert (found["kind"], found["metadata"]) == ("New", POD["metadata"])


def test_custom_resource_is_stored_as_json() -> None:
    text = b'{"apiVersion":"example.com/v1","kind":"Tab","spec":{"cron":"* * \\u003c"},"n":1.0}\n'
    assert compact(decode(text)).encode() == text[:-1]
    assert encode(decode(text)) == text


@pytest.mark.parametrize(
    ("value", "message"),
    [
        (b"k8s:enc:aescbc:v1:key:abc", "encrypted"),
        (b"hello", "not a Kubernetes object"),
        (b"\xff\xfe", "not a Kubernetes object"),
        (b"[1]", "not a Kubernetes object"),
        (b'{"a":', "invalid JSON"),
        (MAGIC, "no valid header"),
        (encode(POD)[:-12], "cut off"),
    ],
)
def test_decode_rejects_values_that_are_not_kubernetes_objects(value: bytes, message: str) -> None:
    with pytest.raises(ObjectError, match=message):
        decode(value)


@pytest.mark.parametrize(
    ("change", "message"),
    [
        ({"spec": {"containers": [{"name": 1}]}}, r"spec.containers\[0\].name: expected a string"),
        ({"spec": {"nodeNam": "x"}}, "spec.nodeNam: unknown field"),
        (
            {"metadata": {"creationTimestamp": "today"}},
            "metadata.creationTimestamp: 'today' is not a valid time",
        ),
        ({"kind": ""}, "must have an apiVersion and a kind"),
    ],
)
def test_encode_rejects_invalid_objects(change: Json, message: str) -> None:
    with pytest.raises(ObjectError, match=message):
        encode(POD | change)


@pytest.mark.parametrize(
    ("text", "stored"),
    [
        ("0.5", "500m"),
        ("1024Mi", "1Gi"),
        ("1.5Gi", "1536Mi"),
        ("1000k", "1M"),
        ("12e3", "12e3"),
        ("0.0000000001", "1n"),
        ("-1500m", "-1500m"),
        ("0Mi", "0"),
    ],
)
def test_quantities_are_stored_in_canonical_form(text: str, stored: str) -> None:
    assert canonical(text) == stored


@pytest.mark.parametrize(
    "text", ["9" * 5000, "1e9999", "1e5000", "." + "1" * 5000 + "e4999"], ids=len
)
@pytest.mark.parametrize("read", [canonical, to_integer])
def test_huge_kubernetes_resource_quantities_are_rejected(
    read: Callable[[str], object], text: str
) -> None:
    with pytest.raises(ObjectError, match="digits"):
        read(text)

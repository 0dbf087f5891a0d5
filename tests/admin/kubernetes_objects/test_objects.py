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
from kvserver.limits import INFLATED_BYTES_MAX
from kvserver.wire.fields import BYTES, write_field
from tests.support.kubernetes.compressed_objects import CONFIG_MAP, compressed, frame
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


def stored(version: bytes, body: bytes) -> bytes:
    header = write_field(1, BYTES, version) + write_field(2, BYTES, b"Newer")
    parts = enumerate((header, body, b"", b""), 1)
    return MAGIC + b"".join(write_field(number, BYTES, part) for number, part in parts)


METADATA = table().kind("v1", "Newer").write({"metadata": {"name": "a"}})
SPEC = write_field(2, BYTES, write_field(1, BYTES, b"training"))


@pytest.mark.parametrize(
    ("version", "body"),
    [
        (b"scheduling.k8s.io/v9", METADATA + SPEC),
        (b"newer.k8s.io/v1", METADATA + SPEC),
        (b"v1", METADATA),
        (b"v1", METADATA + write_field(2, BYTES, b"\x10\x01\x50\x01")),  # fields 2 and 10
        (b"apps/v1", b"\x08\x07" + SPEC),  # the first field isn't metadata
    ],
)
def test_unknown_built_in_kind_is_encoded_unchanged(version: bytes, body: bytes) -> None:
    value = stored(version, body)
    assert encode(from_yaml(to_yaml(decode(value)))) == value


@pytest.mark.parametrize(
    ("version", "added"), [(b"apps/v1", {"spec": {}}), (b"aggregated.example.com/v1", {})]
)
def test_unknown_kind_is_refused_if_an_apiserver_might_ignore_fields(version, added) -> None:
    with pytest.raises(ObjectError):
        encode(decode(stored(version, METADATA + SPEC)) | added)


@pytest.mark.parametrize("typo", [{"kind": "pod"}, {"apiVersion": "v11"}])
def test_mistyped_built_in_kind_is_refused(typo: Json) -> None:
    with pytest.raises(ObjectError, match="unknown kind"):
        encode(POD | {"spec": {}} | typo)


@pytest.mark.parametrize(
    ("version", "fields"),
    [
        ("example.com/v1", {}),
        ("example.com/v1", {"spec": {}, "field2": 1}),
        ("gateway.networking.k8s.io/v1", {}),
        ("gateway.networking.k8s.io/v1", {"spec": {"field2": 1}}),
    ],
)
def test_custom_resource_stays_json(version: str, fields: Json) -> None:
    content = {"apiVersion": version, "kind": "Custom", "metadata": {"name": "a"}, **fields}
    assert json.loads(encode(content)) == content


def test_object_that_an_apiserver_has_compressed_is_decoded() -> None:
    assert type_of(CONFIG_MAP) == ("v1", "ConfigMap")
    assert "option7 = needle7" in to_yaml(decode(CONFIG_MAP))


@pytest.mark.parametrize("pack", [compressed, lambda value: frame(0, value)])
@pytest.mark.parametrize(("before", "after"), [(b"", b""), (b"", b"\n"), (b"/a/b\n", b"\n")])
def test_frame_is_found_in_the_output_of_get(pack, before: bytes, after: bytes) -> None:
    assert decode(embedded(before + pack(encode(POD)) + after)) == decode(encode(POD))


@pytest.mark.parametrize(
    ("value", "error"),
    [
        (CONFIG_MAP[:-1], "damaged"),
        (b"\0k8s", "damaged"),
        (frame(2, b""), "unknown algorithm 2"),
        (frame(1, b"\x80" * 100_000), "malformed"),
        (frame(1, CONFIG_MAP[9:-20]), "malformed"),
        (compressed(b"{" + b" " * INFLATED_BYTES_MAX), "expands to more than"),
        (compressed(CONFIG_MAP), "not a Kubernetes object"),
    ],
    ids=range(7),
)
def test_unreadable_frame_is_refused(value: bytes, error: str) -> None:
    with pytest.raises(ObjectError, match=error):
        decode(value)

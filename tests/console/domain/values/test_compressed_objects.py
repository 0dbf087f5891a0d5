"""A Kubernetes object that the apiserver has compressed is displayed like the plain one."""

from __future__ import annotations

import base64
from collections.abc import Callable

import pytest

from console.domain.values.decoders import fitting, searched_texts
from console.domain.values.diff import compare_bytes
from console.domain.values.masking import masked, request_scope
from console.domain.values.value_summary import summary_of
from kvserver.admin.history.change_summary import summarize
from kvserver.admin.kubernetes_objects.objects import encode
from kvserver.admin.secrets.secret_masks import labelled
from tests.support.kubernetes.compressed_objects import compressed, frame

pytestmark = pytest.mark.integration

Pack = Callable[[bytes], bytes]


def config_map(text: str) -> bytes:
    return encode({"apiVersion": "v1", "kind": "ConfigMap", "data": {"image": text}})


def with_password(text: str) -> bytes:
    return encode({"apiVersion": "v1", "kind": "ConfigMap", "data": {"password": text}})


def secret(text: str) -> bytes:
    data = {"a": base64.b64encode(text.encode()).decode()}
    return encode({"apiVersion": "v1", "kind": "Secret", "data": data})


def custom_resource(text: str) -> bytes:
    return encode({"apiVersion": "example.com/v1", "kind": "Db", "size": text, "password": text})


def displayed(before: bytes, after: bytes) -> list[object]:
    """What the key list, the key's page, History and the search make of a change."""
    return [
        summary_of(after),
        [(one.name, one.decode(after)) for one in fitting(after) if one.name != "hex"],
        compare_bytes(before, after),
        compare_bytes(None, after),
        summarize(before, after),
        list(searched_texts(after, masked)),
    ]


@pytest.mark.parametrize("pack", [compressed, lambda value: frame(0, value)])
@pytest.mark.parametrize("key", [b"/registry/objects/a", b"/registry/secrets/password"])
@pytest.mark.parametrize("make", [config_map, with_password, secret, custom_resource])
def test_compressed_object_is_displayed_and_masked_like_the_plain_one(
    make: Callable[[str], bytes], key: bytes, pack: Pack
) -> None:
    before, after = make("first-text"), make("second-text")
    with request_scope():
        wanted = displayed(labelled(key, before), labelled(key, after))
        assert displayed(labelled(key, pack(before)), labelled(key, pack(after))) == wanted
        assert displayed(labelled(key, before), labelled(key, pack(after))) == wanted


def test_hex_shows_the_stored_bytes_of_a_compressed_object() -> None:
    value = compressed(config_map("nginx"))
    assert fitting(value)[-1].decode(value).text.startswith("00000000  00 6b 38 73 01")

"""How kvctl's history commands compare values."""

from __future__ import annotations

import json

import pytest

from kvserver.admin.kubernetes_objects.objects import encode
from tests.console.support import shapes


def put(done, key: str, value: bytes) -> int:
    return json.loads(done("put", key, "-w", "json", stdin=value))["header"]["revision"]


@pytest.mark.parametrize(
    ("before", "after", "line"),
    [
        (shapes.deployment(3), shapes.deployment(5), "spec.replicas: 3 → 5"),
        (shapes.patroni_member(7), shapes.patroni_member(9), "xlog_location: 7 → 9"),
        (b'{"a":1}', b'{"a": 1}', "\\ Only the formatting changed"),
    ],
    ids=["kubernetes", "json", "formatting"],
)
def test_diff_names_the_changed_field(done, before, after, line) -> None:
    revision = put(done, "field", before)
    put(done, "field", after)
    assert done("diff", f"--from-rev={revision}", "field").splitlines()[2:] == [line]


def test_diff_hides_the_values_of_a_kubernetes_secret(done) -> None:
    for text in ("b2xk", "bmV3"):
        secret = {"apiVersion": "v1", "kind": "Secret", "data": {"a": text, "b": "b2xk"}}
        revision = put(done, "secret", encode(secret))
    [line] = done("diff", f"--from-rev={revision - 1}", "secret").splitlines()[2:]
    assert line.startswith("data.a: ") and "bmV3" not in line


def test_history_names_the_changed_field_of_a_long_value(done) -> None:
    for location in (7, 9):
        put(done, "long", shapes.patroni_member(location))
    assert done("history", "long").splitlines()[0].endswith("xlog_location: 7 → 9")


@pytest.mark.parametrize(("key", "shape"), [("db", b'{"pwd":"%b"}'), ("db/password", b"%b")])
def test_diff_history_and_undelete_mask_the_same_secrets(done, key, shape) -> None:
    revision = put(done, key, shape % b"hunter1")
    put(done, key, shape % b"hunter2")
    for output in (done("diff", f"--from-rev={revision}", key), done("history", key)):
        assert "hidden text changed" in output
        assert "hunter" not in output
    done("del", key)
    assert "hunter" not in done("undelete", key)

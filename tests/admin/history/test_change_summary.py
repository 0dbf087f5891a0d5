"""The masked summary of a change to a stored value."""

from __future__ import annotations

from itertools import pairwise

import pytest

from kvserver.admin.history.change_summary import summarize
from kvserver.admin.kubernetes_objects.objects import encode
from tests.support.recorded_writes import DEPLOYMENT, recorded_writes


def lines(before: bytes, after: bytes) -> list[str]:
    return list(map(str, summarize(before, after).differences))


@pytest.mark.parametrize(
    ("before", "after", "expected"),
    [
        (
            b'{"archive": "PGPASSWORD=x wal-g wal-push %p"}',
            b'{"archive": "PGPASSWORD=x /bin/true"}',
            ["archive: hidden text changed"],
        ),
        (b"-Ddb.password=x -Xmx2g", b"-Ddb.password=x -Xmx1g", ["hidden text changed"]),
        (b"pwd=x\nn=1", b"pwd=y\nn=2", ["hidden text changed", "n=[1 → 2]"]),
    ],
)
def test_change_behind_a_mask_is_not_attributed_to_the_secret(before, after, expected) -> None:
    assert lines(before, after) == expected


def test_secret_in_a_kubernetes_object_is_masked() -> None:
    before, after = (
        encode({"apiVersion": "v1", "kind": "ConfigMap", "data": {"a": f"n=1\npassword={text}"}})
        for text in "xy"
    )
    assert lines(before, after) == ["data.a: hidden text changed"]


@pytest.mark.integration
def test_list_items_of_a_real_deployment_are_named() -> None:
    values = [write.value for write in recorded_writes() if write.key == DEPLOYMENT]
    found = [line for pair in pairwise(values) for line in lines(*pair)]
    assert 'spec.template.spec.containers[shop].env[LOG_LEVEL].value: "info" → "debug"' in found
    assert 'status.conditions[Available].status: "False" → "True"' in found
    assert not [line for line in found if "[0]" in line or "[1]" in line]

"""Kubernetes' `managedFields` don't fill the first screen of a value."""

from __future__ import annotations

import json

import pytest

from console.domain.values.decoders import fitting
from kvserver.admin.kubernetes_objects.objects import decode
from tests.console.support.pages import select, text_of
from tests.support.recorded_writes import DEPLOYMENT, recorded_writes


@pytest.mark.parametrize("is_json", [False, True])
def test_only_managed_fields_are_collapsed_and_the_text_is_unchanged(is_json: bool) -> None:
    value = next(write.value for write in recorded_writes() if write.key == DEPLOYMENT)
    if is_json:
        value = json.dumps(decode(value)).encode()
    decoded = fitting(value)[0].decode(value)
    page = f"<pre>{decoded.html}</pre>"
    collapsed = text_of(page, "details")
    assert "kubectl-create" in collapsed
    assert "namespace" not in collapsed
    assert select(page, "pre")[0].get_text().strip() == decoded.text.strip()

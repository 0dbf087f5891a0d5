"""A search in values finds the text that the console shows for them."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

from console.domain.keys.search import Needle
from tests.console.support import shapes


def test_kubernetes_object_is_searched_as_yaml() -> None:
    key: Any = SimpleNamespace(value=shapes.deployment(5))
    assert Needle.parse("replicas: 5", in_values=True).find(key)
    assert not Needle.parse("replicas: 4", in_values=True).find(key)

"""Checks of metadata and of the member's state before the handler (spec/wire-api.md §3.1, §3.4)."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from kvserver import errors
from kvserver.rpc.interceptor import Interceptor


def member(*, has_leader: bool = True, is_learner: bool = False) -> Any:
    return SimpleNamespace(has_leader=has_leader, is_learner=is_learner)


def answer(interceptor: Interceptor, *, learner_ok: bool = False, **metadata: str) -> bytes | None:
    fields = {name.replace("_", "-"): value for name, value in metadata.items()}
    call: Any = SimpleNamespace(metadata=fields)
    return interceptor.unary(lambda call, body: b"ok", learner_ok=learner_ok)(call, b"")


def test_member_without_a_leader_rejects_only_requests_that_require_a_leader() -> None:
    interceptor = Interceptor(member(has_leader=False))
    with pytest.raises(errors.NoLeader):
        answer(interceptor, hasleader="true")
    for value in ("True", "1", "false", ""):
        assert answer(interceptor, hasleader=value) == b"ok"
    assert answer(Interceptor(member()), hasleader="true") == b"ok"


def test_unknown_client_api_versions_are_accepted_and_share_one_metric_label() -> None:
    interceptor = Interceptor(member())
    for version in ("3.6", "3.6", *(f"9.{number}" for number in range(100)), "nonsense"):
        assert answer(interceptor, client_api_version=version) == b"ok"
    assert answer(interceptor) == b"ok"
    assert set(interceptor.client_requests()) == {
        ("unary", "3.6", 2),
        ("unary", "unknown", 102),
    }
    with pytest.raises(errors.InvalidClientAPIVersion):
        answer(
            interceptor, client_api_version="\udcff"
        )  # invalid UTF-8, as the transport stores it


def test_learner_serves_the_requests_that_are_allowed_on_learners() -> None:
    interceptor = Interceptor(member(is_learner=True))
    with pytest.raises(errors.NotSupportedForLearner):
        answer(interceptor)
    assert answer(interceptor, learner_ok=True) == b"ok"

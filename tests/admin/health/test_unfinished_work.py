"""Omitted steps that `kvctl doctor` finds, without servers."""

from __future__ import annotations

from dataclasses import replace
from typing import Any

import pytest

from kvserver.admin.health.membership_plan import plan_promote
from kvserver.admin.health.metrics import Metrics
from kvserver.admin.health.unfinished_work import (
    FORCED,
    PEER_URL,
    check_flags,
    check_learners,
    check_urls,
)
from tests.support.members.observations import health_of, responding, silent

M1 = replace(responding(1), peer_urls=("http://10.0.0.1:2380",), endpoints=("http://m1:2379",))
M2 = replace(responding(2), endpoints=("http://m2:2379",))


def test_only_a_learner_that_has_caught_up_is_to_be_promoted() -> None:
    ready = responding(2, is_learner=True)
    behind = responding(3, is_learner=True, raft_index=2000)
    health = health_of([M1, ready, behind, silent(4, is_learner=True)])
    assert [finding.command for finding in check_learners(health)] == ["kvctl member promote 2"]


@pytest.mark.parametrize(
    ("quota", "is_over"), [(1000, True), (1001, False), (0, False), (-1, False)]
)
def test_learner_over_its_quota_is_reported_and_not_to_be_promoted(
    quota: int, is_over: bool
) -> None:
    health = health_of(
        [M1, responding(2, is_learner=True, db_size_bytes=1000, db_quota_bytes=quota)]
    )
    advice = " ".join(finding.advice for finding in health.problems)
    assert ("larger --quota-backend-bytes" in advice) is is_over
    assert (not list(check_learners(health))) is is_over
    unmet = [
        check.name for check in plan_promote(health, health.rows[1]).checks if not check.is_met
    ]
    assert ("within-quota" in unmet) is is_over


@pytest.mark.parametrize(
    ("changes", "words"),
    [
        ({}, ""),
        ({"endpoints": ()}, ""),
        ({"endpoints": M1.endpoints}, "another member has the same"),
        ({"endpoints": ("http://0.0.0.0:2379",)}, "other machines can't"),
        ({"peer_urls": ("http://localhost:2380",)}, "other machines can't"),
        ({"peer_urls": ("https://m2:2380",)}, "other members use https"),
        ({"certificate_ends": {"peer-cert-file": 0}}, "it has a peer certificate"),
        ({"reached_at": "https://m2:2379"}, "its clients use TLS"),
        ({"reached_at": "https://m2:2379"}, "it serves https"),
    ],
)
def test_wrong_url_is_reported_with_its_reason(changes: dict[str, Any], words: str) -> None:
    text = " ".join(one.summary for one in check_urls([M1, replace(M2, **changes)]))
    assert words in text
    assert bool(text) == bool(words)


def test_single_member_may_keep_the_default_peer_url() -> None:
    assert not list(check_urls([replace(M1, peer_urls=("http://localhost:2380",))]))


@pytest.mark.parametrize(
    ("text", "member_count", "expected"),
    [
        (f"{FORCED} 1", 1, []),
        (f"{FORCED} 1", 2, ["force-new-cluster"]),
        (f'{PEER_URL}{{url="http://10.0.0.1:2380"}} 1', 1, []),
        (f'{PEER_URL}{{url="http://localhost:2380"}} 1', 1, []),
        (f'{PEER_URL}{{url="http://10.0.0.9:2380"}} 1', 1, ["wrong-peer-url"]),
        (f'{PEER_URL}{{url="http://localhost:2380"}} 1', 3, []),
        (f'{PEER_URL}{{url="http://127.0.0.1:12380"}} 1', 1, []),
        (f'{PEER_URL}{{url="http://127.0.0.1:12380"}} 1', 3, ["wrong-peer-url"]),
        ("", 3, []),
    ],
)
def test_flag_that_contradicts_the_member_list_is_reported(
    text: str, member_count: int, expected: list[str]
) -> None:
    assert [one.id for one in check_flags(M1, Metrics.parse(text), member_count)] == expected

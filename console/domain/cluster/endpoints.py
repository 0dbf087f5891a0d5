"""Compares a connection's endpoints with the cluster's members.

The members that polls have added are forgotten at a restart, so one of the configured endpoints
must remain a member's."""

from __future__ import annotations

from collections.abc import Sequence

from kvserver.admin.diagnosis import Health, MemberHealth


def listed_members(health: Health, endpoints: Sequence[str]) -> list[MemberHealth]:
    """The voters that advertise one of `endpoints`. A load balancer or a tunnel matches none."""
    voters = [row for row in health.rows if not row.member.is_learner]
    return [row for row in voters if set(row.member.endpoints) & set(endpoints)]


def endpoints_to_add(health: Health, endpoints: Sequence[str]) -> list[str]:
    """The addresses at which the other voters have responded."""
    listed = listed_members(health, endpoints)
    others = [row.member for row in health.rows if row not in listed and not row.member.is_learner]
    return [m.reached_at for m in others if m.reached_at and m.reached_at not in endpoints]

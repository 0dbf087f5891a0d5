"""A follower that has more renewals to forward than connections (spec/lease.md K6)."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import closing

import pytest

from kvserver import errors
from kvserver.limits import WORK_LIMITS, WorkLimits
from kvserver.proto import rpc_pb2 as rpc
from kvserver.rafthttp.http_client import PeerResponse
from kvserver.rpc.peers.lease_forwarder import LeaseForwarder
from tests.support.sim.machine import Process
from tests.support.sim.scripted import Scripted

pytestmark = pytest.mark.integration


@pytest.fixture
def limits() -> WorkLimits:
    return WORK_LIMITS


@pytest.fixture
def scripted(limits: WorkLimits) -> Iterator[Scripted]:
    with closing(Scripted(work_limits=limits)) as cluster:
        cluster.ask(cluster.leader.name, rpc.LeaseGrantRequest(ID=1, TTL=60))
        yield cluster


def renew_many(follower: Process) -> list[asyncio.Task[int | None]]:
    forwarder = LeaseForwarder(
        follower.core.member.runtime,
        follower.core.member.node,
        follower.core.member.state.lessor,
        follower.core.member.state.membership,
        follower.core.member.leadership,
        follower.network,
        connections_max=1,
    )
    return [follower.loop.create_task(forwarder.renew(1)) for _ in range(50)]


def test_queued_renewals_do_not_time_out_while_the_leader_responds(scripted: Scripted) -> None:
    follower = scripted.followers[0]
    scripted.fabric.slow[follower.name, scripted.leader.name] = 0.3
    renewals = renew_many(follower)
    scripted.until(lambda: all(task.done() for task in renewals))
    assert {task.exception() or task.result() for task in renewals} == {60}


def test_queued_renewals_do_not_poll_and_reach_a_new_leader(
    scripted: Scripted, monkeypatch: pytest.MonkeyPatch
) -> None:
    wait, polling = asyncio.wait, set()

    def record(*arguments, **options):
        polling.add(asyncio.current_task())
        return wait(*arguments, **options)

    monkeypatch.setattr(asyncio, "wait", record)
    first, second = (renew_many(follower) for follower in scripted.followers)
    scripted.leader.loop.pause()
    scripted.run(0.5)
    assert polling & {*first} == {first[0]}
    scripted.until(lambda: all(task.done() for task in first + second))
    assert {task.result() for task in first + second} == {60, None}


def test_queued_renewals_time_out_together_without_a_leader(scripted: Scripted) -> None:
    follower = scripted.followers[0]
    scripted.isolate(follower.name)
    renewals = renew_many(follower)
    scripted.until(renewals[0].done)
    scripted.run(0.1)
    assert {type(task.exception()) for task in renewals} == {errors.NoLeader}


@pytest.mark.parametrize("limits", [WorkLimits(lease_revokes_per_round_max=0)])
def test_renewal_of_an_expired_lease_does_not_hold_its_slot_during_a_backlog_of_expiries(
    scripted: Scripted,
) -> None:  # K4
    scripted.ask(scripted.leader.name, rpc.LeaseGrantRequest(ID=2, TTL=2))
    scripted.run(3.0)
    follower = scripted.followers[0]
    forwarder = LeaseForwarder(
        follower.core.member.runtime,
        follower.core.member.node,
        follower.core.member.state.lessor,
        follower.core.member.state.membership,
        follower.core.member.leadership,
        follower.network,
        connections_max=1,
    )
    renewals = [follower.loop.create_task(forwarder.renew(lease_id)) for lease_id in (2, 1)]
    scripted.run(0.5)
    assert [task.result() for task in renewals if task.done()] == [0, 60]
    assert scripted.leader.core.member.runtime.counters.leases_expired == 1


def test_expired_leases_leave_slots_for_live_ones_if_the_leader_delays_them_like_etcd(
    scripted: Scripted, monkeypatch: pytest.MonkeyPatch
) -> None:  # K6
    monkeypatch.setattr(
        scripted.leader.core.member.revoker, "revoke_expired", lambda lease_id: None
    )
    follower = scripted.followers[0]
    forwarder = LeaseForwarder(
        follower.core.member.runtime,
        follower.core.member.node,
        follower.core.member.state.lessor,
        follower.core.member.state.membership,
        follower.core.member.leadership,
        follower.network,
        connections_max=16,
    )
    granted, renewed, expired = 1, 2, 3
    for lease_id in (renewed, expired):
        scripted.ask(scripted.leader.name, rpc.LeaseGrantRequest(ID=lease_id, TTL=2))
    for _ in range(3):
        scripted.until(follower.loop.create_task(forwarder.renew(renewed)).done)
        scripted.run(1.0)
    ids = [expired] * 8 + [granted, renewed]
    renewals = [follower.loop.create_task(forwarder.renew(lease_id)) for lease_id in ids]
    scripted.run(0.5)
    assert [task.result() for task in renewals if task.done()] == [60, 2]


def test_clients_that_give_up_do_not_abort_requests_to_the_leader(
    scripted: Scripted, monkeypatch: pytest.MonkeyPatch
) -> None:  # K6
    follower = scripted.followers[0]
    request, statuses = follower.network.client.request, []

    async def record(url, method, path, *arguments, **options):
        response = await request(url, method, path, *arguments, **options)
        if path == "/leases":
            statuses.append(response.status)
        return response

    monkeypatch.setattr(follower.network.client, "request", record)
    scripted.fabric.slow[follower.name, scripted.leader.name] = 0.3
    *abandoned, last = renew_many(follower)
    scripted.run(0.01)
    for task in abandoned:
        task.cancel()
    scripted.until(last.done)
    assert statuses == [200, 200], "only the request with the slot and the last one are sent"


def test_status_404_from_a_proxy_does_not_end_a_lease(
    scripted: Scripted, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def no_route(*arguments, **options):
        return PeerResponse(404, {}, b"404 page not found\n")

    follower = scripted.followers[0]
    with monkeypatch.context() as patch:
        patch.setattr(follower.network.client, "request", no_route)
        renewals = renew_many(follower)
        scripted.run(0.5)
    scripted.until(lambda: all(task.done() for task in renewals))
    assert {task.result() for task in renewals} == {60}

"""A scenario that judges how late the members respond if their disks differ.

Requests arrive at a fixed rate, without waiting for earlier responses. Clients that wait would slow
down to the pace of the slowest member, and no queue would grow. All times are simulated."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from statistics import median, median_low
from typing import Any

from kvserver.proto import rpc_pb2 as rpc
from tests.support.sim.machine import Process
from tests.support.sim.scripted import Scripted

PUTS_PER_SECOND = 200
"""The rate in the whole cluster. There are as many gets."""
LOAD_SECONDS = 3.0
NETWORK_SECONDS = 0.008
"""Two round trips."""
MEDIAN_SYNCS_MAX = 2.5
"""A request waits for the rest of the running sync, and then for its own."""
SLOWEST_SYNCS_MAX = 12
"""A sync can take half as long again, and a new segment needs four more."""


@dataclass
class Call:
    member: Process
    request: Any
    sent_at: float
    answered_at: float = math.inf
    """Remains infinite if the call fails."""


def find_lateness(scripted: Scripted, sync_ms: Sequence[int], *, kills_leader: bool) -> list[str]:
    """Put load on all members, then kill the leader or the fastest follower. Return a description
    of each bound that was exceeded.

    `sync_ms` has the duration of a sync for the leader and then for each other member."""
    members = [scripted.leader, *scripted.followers]
    for member, milliseconds in zip(members, sync_ms, strict=True):
        member.machine.fsync_seconds = milliseconds / 1000
    leader, *followers = members
    commit_sync = max(_sync_seconds(leader), median_low(map(_sync_seconds, members)))
    slowest_sync = max(map(_sync_seconds, members))
    election_seconds = leader.core.runtime.election_seconds
    pause_max = SLOWEST_SYNCS_MAX * slowest_sync + (2 * election_seconds if kills_leader else 0)

    before = send_load(scripted, members, LOAD_SECONDS)
    # The load continues until the judged calls are due, so that the kill doesn't fail them.
    send_load(scripted, members, SLOWEST_SYNCS_MAX * slowest_sync + NETWORK_SECONDS)
    victim = leader if kills_leader else min(followers, key=_sync_seconds)
    victim.machine.crash("killed")
    killed_at = scripted.world.now
    survivors = [member for member in members if member is not victim]
    after = send_load(scripted, survivors, pause_max)

    findings = []
    for member in members:
        calls = [call for call in before if call.member is member]
        findings += _late_calls(calls, max(commit_sync, _sync_seconds(member)))
    for member in survivors:
        puts = _of_type([call for call in after if call.member is member], rpc.PutRequest)
        if min(call.answered_at for call in puts) > killed_at + pause_max:
            findings.append(f"{member.name}: no put within {pause_max:.2f} s after the kill")
    return findings


def _sync_seconds(member: Process) -> float:
    return member.machine.fsync_seconds


def send_load(scripted: Scripted, members: Sequence[Process], seconds: float) -> list[Call]:
    """Send a put and a get to each member in turn. The returned calls may not have ended yet."""

    async def ask(call: Call) -> None:
        response = await scripted.client.ask(call.member.name, call.request)
        if not isinstance(response, Exception):
            call.answered_at = scripted.world.now

    loop = scripted.cluster.loop
    calls = []
    for number in range(math.ceil(seconds * PUTS_PER_SECOND)):
        for request in (rpc.PutRequest(key=b"k"), rpc.RangeRequest(key=b"k")):
            calls.append(Call(members[number % len(members)], request, scripted.world.now))
            loop.create_task(ask(calls[-1]))
        scripted.run(1 / PUTS_PER_SECOND)
    return calls


def _of_type(calls: list[Call], request_type: type) -> list[Call]:
    return [call for call in calls if isinstance(call.request, request_type)]


def _late_calls(calls: list[Call], sync_seconds: float) -> list[str]:
    """Judge the calls to one member, which depend on syncs of `sync_seconds`."""
    findings = []
    for request_type in (rpc.PutRequest, rpc.RangeRequest):
        latencies = [call.answered_at - call.sent_at for call in _of_type(calls, request_type)]
        for statistic, syncs_max in ((median, MEDIAN_SYNCS_MAX), (max, SLOWEST_SYNCS_MAX)):
            seconds = statistic(latencies)
            seconds_max = syncs_max * sync_seconds + NETWORK_SECONDS
            if seconds > seconds_max:
                findings.append(
                    f"{calls[0].member.name}: {statistic.__name__} latency of "
                    f"{request_type.__name__} is {seconds:.3f} s, above {seconds_max:.3f} s"
                )
    return findings

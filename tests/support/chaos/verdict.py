"""The checks at the end of a round."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from kvserver.proto import kv_pb2
from kvserver.proto import rpc_pb2 as rpc
from tests.support.chaos.leases import PREFIX, LeaseClient, LeaseList, Renewal
from tests.support.chaos.watching import ResumingWatch
from tests.support.models.linearizability import Operation, Start, check
from tests.support.models.linearizability.order import Bounds
from tests.support.models.watch_checks import Truth, WatcherLog


@dataclass(frozen=True, slots=True)
class Evidence:
    """All data recorded in a round. `logs` and `hashes` have each member's events and hash up to
    revision `last`. Each watch has received all events up to at least revision `shown`."""

    start: Start
    shown: int
    last: int
    operations: Sequence[Operation]
    logs: Mapping[str, WatcherLog]
    hashes: Mapping[str, int]
    watches: Sequence[ResumingWatch]
    lease_client: LeaseClient
    leases: Mapping[str, LeaseList]
    ended_leases: frozenset[int] = frozenset()
    """Leases that ended in earlier rounds."""


@dataclass(slots=True)
class Verdict:
    violations: list[str] = field(default_factory=list)
    unknown_that_happened: int = 0
    ended_leases: frozenset[int] = frozenset()
    """Leases that ended in this round."""


def check_round(evidence: Evidence) -> Verdict:
    """Check a round and return all violations. Causes are listed before their consequences."""
    verdict = Verdict()
    found = verdict.violations
    truth = true_log(evidence)
    verdict.ended_leases = ended_leases(evidence.lease_client, truth, evidence.shown)
    found.extend(applied_twice(evidence))
    found.extend(lost_puts(evidence, truth))
    found.extend(wrong_leases(evidence, verdict.ended_leases))
    if len(set(evidence.hashes.values())) != 1:
        found.append(f"HashKV at revision {evidence.last} differs: {evidence.hashes}")
    for label, log in evidence.logs.items():
        faults = log.check(truth, complete_to=evidence.last)
        found.extend(f"the log of {label}: {fault}" for fault in faults)
    for watch in evidence.watches:
        found.extend(f"{watch.name}: {fault}" for fault in watch.check(truth, evidence.shown))
    report = check(evidence.operations, start=evidence.start, events=truth)
    verdict.unknown_that_happened = report.unknown_that_happened
    found.extend(str(violation) for violation in report.violations)
    found.extend(early_ends(evidence.operations, truth, evidence.lease_client))
    return verdict


def true_log(evidence: Evidence) -> dict[int, list[kv_pb2.Event]]:
    """Return the event log that most members agree on, with `prev_kv` filled in."""
    logs = evidence.logs.values()
    log = max(logs, key=lambda log: sum(log.events == other.events for other in logs))
    state = {kv.key: kv for kv in evidence.start.kvs}
    truth: dict[int, list[kv_pb2.Event]] = {}
    for received in log.events:
        truth.setdefault(received.kv.mod_revision, []).append(
            kv_pb2.Event(type=received.type, kv=received.kv)
        )
    for events in truth.values():
        before = dict(state)
        for event in events:
            if event.kv.key in before and event.kv.create_revision != event.kv.mod_revision:
                event.prev_kv.CopyFrom(before[event.kv.key])
            if event.type == kv_pb2.Event.DELETE:
                state.pop(event.kv.key, None)
            else:
                state[event.kv.key] = event.kv
    return truth


def applied_twice(evidence: Evidence) -> Iterator[str]:
    """Report entries that were applied twice. Clients never write the same value to a key twice, so
    a repeated put in the log is a repeated entry."""
    for member, log in evidence.logs.items():
        written = {(kv.key, kv.value): kv.mod_revision for kv in evidence.start.kvs}
        for event in log.events:
            if event.type == kv_pb2.Event.PUT:
                revision = event.kv.mod_revision
                first = written.setdefault((event.kv.key, event.kv.value), revision)
                if first != revision:
                    yield (
                        f"{member} applied an entry twice: the put of {event.kv.key!r} at revision "
                        f"{first} is there again at revision {revision}"
                    )


def lost_puts(evidence: Evidence, truth: Truth) -> Iterator[str]:
    """Report acknowledged puts that are missing from the log."""
    written = {(event.kv.key, event.kv.value) for events in truth.values() for event in events}
    lost = [
        operation
        for operation in evidence.operations
        if isinstance(operation.request, rpc.PutRequest)
        and operation.revision > evidence.start.revision
        and (operation.request.key, operation.request.value) not in written
    ]
    if lost:
        yield f"{len(lost)} acknowledged puts were lost, the first of them: {lost[0]}"


def ended_leases(lease_client: LeaseClient, truth: Truth, last: int) -> frozenset[int]:
    """Return the leases that had ended by revision `last`: their revoke was acknowledged, or their
    keys were deleted. Only the end of a lease deletes these keys."""
    by_log = {
        event.prev_kv.lease
        for revision, events in truth.items()
        for event in events
        if revision <= last and event.type == kv_pb2.Event.DELETE and event.prev_kv.lease
    }
    return frozenset(lease_client.ended | by_log)


def wrong_leases(evidence: Evidence, ended: frozenset[int]) -> list[str]:
    """Report members that still have an ended lease, or that lack a lease that must be alive."""
    lease_client, found = evidence.lease_client, []
    for member, listed in evidence.leases.items():
        for lease in sorted(listed.leases & (ended | evidence.ended_leases)):
            found.append(f"{member} has lease {lease}, which was revoked before")
        alive = {
            renewal.lease
            for renewal in lease_client.renewals
            if renewal.sent + renewal.ttl_seconds > listed.completed
            and renewal.lease not in lease_client.revoked
        }
        for lease in sorted(alive - listed.leases):
            found.append(f"{member} lacks lease {lease}, whose time-to-live has not passed")
    return found


def early_ends(
    operations: Sequence[Operation], truth: Truth, lease_client: LeaseClient
) -> list[str]:
    """Report leases that expired earlier than their TTL after an acknowledged renewal."""
    bounds = Bounds(operations)
    until: dict[int, Renewal] = {}
    for renewal in lease_client.renewals:
        best = until.get(renewal.lease, renewal)
        until[renewal.lease] = max(
            best, renewal, key=lambda renewal: renewal.sent + renewal.ttl_seconds
        )
    found = []
    for revision, events in truth.items():
        for event in events:
            lease = event.prev_kv.lease
            if event.type != kv_pb2.Event.DELETE or not event.kv.key.startswith(PREFIX):
                continue
            renewal = until.get(lease)
            if renewal is None or lease in lease_client.revoked:
                continue
            seen = bounds.seen_by(revision)
            if seen < renewal.sent + renewal.ttl_seconds:
                found.append(
                    f"lease {lease} ended by {seen:.3f}, revision {revision}; it was renewed "
                    f"for {renewal.ttl_seconds} s at {renewal.sent:.3f} or later"
                )
    return found

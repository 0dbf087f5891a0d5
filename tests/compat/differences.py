"""Behaviour that differs between releases of etcd, as rules. No other difference is accepted.

A rule applies to two members if the subject's version has the newer behaviour and the reference's
doesn't. `translate` converts the reference's response into the one of the newer behaviour.
`explains` accepts a difference that can't be derived from the older response, as narrowly as
possible.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from kvserver.proto import rpc_pb2 as rpc
from tests.compat.driver import KV, LEASE, MAINTENANCE
from tests.compat.operations import SHORT_LEASE, World, requests_of

if TYPE_CHECKING:
    from tests.compat.compare import Outcome

INVALID_ARGUMENT, NOT_FOUND, OUT_OF_RANGE = 3, 5, 11
KEY_NOT_FOUND = (INVALID_ARGUMENT, "etcdserver: key not found")
LEASE_NOT_FOUND = (NOT_FOUND, "etcdserver: requested lease not found")
COMPACTED = (OUT_OF_RANGE, "etcdserver: mvcc: required revision has been compacted")
FUTURE = (OUT_OF_RANGE, "etcdserver: mvcc: required revision is a future revision")
Version = tuple[int, int, int]
ALWAYS: tuple[Version, ...] = ()
"""The `since` value of behaviour that no release guarantees."""


@dataclass(slots=True)
class Case:
    """One call with the responses of both sides."""

    path: str
    request: Any
    reference: Outcome
    subject: Outcome
    world: World


@dataclass(frozen=True, slots=True)
class Rule:
    """A known difference between etcd releases. `since` lists the first patch release of each minor
    version that has the newer behaviour."""

    name: str
    since: tuple[Version, ...]
    translate: Callable[[Case], bool] | None = None
    explains: Callable[[Case], bool] | None = None
    explains_watch: Callable[[tuple[int, int], list[str], list[str], World], bool] | None = None


def parse_version(text: str) -> Version:
    major, minor, patch = text.split("-")[0].split(".")[:3]
    return (int(major), int(minor), int(patch))


def has(version: Version, since: tuple[Version, ...]) -> bool:
    """Whether a release has the behaviour that was introduced in the releases `since`. Minor
    versions newer than all of those have it too."""
    for first in since:
        if version[:2] == first[:2]:
            return version >= first
    return version > max(since)


def between(reference: str, subject: str) -> list[Rule]:
    older, newer = parse_version(reference), parse_version(subject)
    return [
        rule
        for rule in RULES
        if not rule.since or (has(newer, rule.since) and not has(older, rule.since))
    ]


def explain_watch(
    rules: list[Rule], start: tuple[int, int], expected: list[str], actual: list[str], world: World
) -> str | None:
    for rule in rules:
        if rule.explains_watch is not None and rule.explains_watch(start, expected, actual, world):
            return rule.name
    return None


def _range_pairs(request: Any, reply: Any) -> Iterator[tuple[rpc.RangeRequest, Any]]:
    """Yield each Range with its response, including those in the executed branch of a
    transaction."""
    if isinstance(request, rpc.RangeRequest):
        yield request, reply
    elif isinstance(request, rpc.TxnRequest):
        branch = request.success if reply.succeeded else request.failure
        for op, answer in zip(branch, reply.responses, strict=False):
            if op.HasField("request_range"):
                yield op.request_range, answer.response_range
            elif op.HasField("request_txn"):
                yield from _range_pairs(op.request_txn, answer.response_txn)


def keys_only_without_lease(case: Case) -> bool:
    """Rule: `keys_only` also omits the lease, unless values were read for sorting
    (spec/kv.md R11)."""
    changed = False
    for request, reply in _range_pairs(case.request, case.reference.reply):
        if request.keys_only and request.sort_target != rpc.RangeRequest.VALUE:
            for kv in reply.kvs:
                changed = changed or bool(kv.lease)
                kv.lease = 0
    return changed


def alarm_header(case: Case) -> bool:
    """Rule: the response to an alarm request has a header (spec/maintenance.md A5)."""
    if case.path != MAINTENANCE + "Alarm" or case.reference.code or case.subject.code:
        return False
    case.reference.reply.header.CopyFrom(case.subject.reply.header)
    return bool(case.subject.reply.header.cluster_id and case.subject.reply.header.revision)


def hash_revision(case: Case) -> bool:
    """Rule: a HashKV response contains the revision that was hashed (spec/kv.md X4)."""
    if case.path != MAINTENANCE + "HashKV" or case.reference.code:
        return False
    reply = case.reference.reply
    # Go treats any number below one as a request, except zero.
    reply.hash_revision = case.request.revision or reply.header.revision
    return True


def stored_compaction_hash(case: Case) -> bool:
    """Rule: HashKV at the revision of a finished compaction returns the stored hash
    (spec/kv.md X5)."""
    if case.path != MAINTENANCE + "HashKV" or case.subject.code:
        return False
    revision, done = case.request.revision, [-1, *case.world.compactions]
    if revision <= 0 or revision not in done[-10:]:
        return False
    previous = done[done.index(revision) - 1]
    return bool(case.subject.reply.compact_revision == previous)


def hash_at_compacted(case: Case) -> bool:
    """Rule: HashKV at exactly the compact revision is allowed (spec/kv.md X3)."""
    if case.path != MAINTENANCE + "HashKV" or case.subject.code:
        return False
    refused = (case.reference.code, case.reference.details) == COMPACTED
    at = case.request.revision or case.subject.reply.header.revision
    return refused and at == case.world.compacted


def lease_before_key(case: Case) -> bool:
    """Rule: if a put in a transaction finds neither its lease nor its key, the error is about the
    lease (spec/kv.md P4)."""
    if case.path != KV + "Txn":
        return False
    both = any(p.lease and p.ignore_value for p in requests_of(case.request, "request_put"))
    pair = [(side.code, side.details) for side in (case.reference, case.subject)]
    return both and pair == [KEY_NOT_FOUND, LEASE_NOT_FOUND]


def first_failure_wins(case: Case) -> bool:
    """Rule: if several operations of a transaction fail, the first error is returned
    (spec/kv.md T10)."""
    if case.path != KV + "Txn":
        return False
    known = {KEY_NOT_FOUND, LEASE_NOT_FOUND, COMPACTED, FUTURE}
    pair = [(side.code, side.details) for side in (case.reference, case.subject)]
    ranges = any(r.revision for r in requests_of(case.request, "request_range"))
    puts = any(
        p.lease or p.ignore_value or p.ignore_lease
        for p in requests_of(case.request, "request_put")
    )
    # Older releases check all puts first, so their error is a put's, and the newer one a range's.
    return (
        ranges
        and puts
        and set(pair) <= known
        and pair[0] in {KEY_NOT_FOUND, LEASE_NOT_FOUND}
        and pair[1] in {COMPACTED, FUTURE}
    )


def negative_leases_restored(case: Case) -> bool:
    """Rule: leases with negative IDs survive a restart, unlike in 3.5.1 (spec/lease.md P4)."""
    if not case.world.restarted or case.reference.code or case.subject.code:
        return False
    expected, actual = case.reference.reply, case.subject.reply
    if case.path == LEASE + "LeaseLeases":
        return [lease for lease in actual.leases if lease.ID > 0] == list(expected.leases)
    return (
        case.path == LEASE + "LeaseTimeToLive"
        and case.request.ID < 0
        and expected.grantedTTL == 0
        and actual.grantedTTL > 0
    )


def short_lease_over(case: Case) -> bool:
    """Rule: a two-second lease may have expired on one member before it is revoked
    (spec/lease.md E1)."""
    if case.path != LEASE + "LeaseRevoke" or case.request.ID != SHORT_LEASE:
        return False
    ends = {(side.code, side.details) for side in (case.reference, case.subject)}
    return ends == {(0, ""), LEASE_NOT_FOUND}


_SORT_FIELDS = {
    rpc.RangeRequest.VERSION: "version",
    rpc.RangeRequest.CREATE: "create_revision",
    rpc.RangeRequest.MOD: "mod_revision",
    rpc.RangeRequest.VALUE: "value",
}


def _normalize_ties(request: rpc.RangeRequest, reply: Any) -> None:
    """Sort items with equal sort fields by key; hide those that a limit cut off."""
    name = _SORT_FIELDS.get(request.sort_target)
    if name is None:
        return
    kvs = list(reply.kvs)
    if request.keys_only and name == "value":
        # The sorted values are missing from the response: any two items may have been equal.
        name, kvs = "", [] if reply.more else kvs
    else:
        last = getattr(kvs[-1], name) if kvs and reply.more else None
        for kv in kvs:
            if last is not None and getattr(kv, name) == last:
                kv.Clear()
                setattr(kv, name, last)
    order = sorted(kvs, key=lambda kv: (getattr(kv, name) if name else 0, kv.key))
    if name and request.sort_order == rpc.RangeRequest.DESCEND:
        order = sorted(order, key=lambda kv: getattr(kv, name), reverse=True)
    copies = [type(kv).FromString(kv.SerializeToString()) for kv in order]
    del reply.kvs[:]
    reply.kvs.extend(copies)


def ties(case: Case) -> bool:
    """Rule: the order of items with equal sort fields is undefined (spec/kv.md R8)."""
    if case.reference.code or case.subject.code:
        return False
    if case.path not in (KV + "Range", KV + "Txn"):
        return False
    levelled = []
    for side in (case.reference, case.subject):
        reply = type(side.reply).FromString(side.reply.SerializeToString())
        for request, answer in _range_pairs(case.request, reply):
            _normalize_ties(request, answer)
        levelled.append(reply)
    return bool(levelled[0] == levelled[1])


def tombstone_at_start(
    start: tuple[int, int], expected: list[str], actual: list[str], world: World
) -> bool:
    """Rule: a watch that starts at the compact revision receives a delete at that revision
    (spec/watch.md D5)."""
    first, compacted = start
    if first != compacted:
        return False
    extra = [e for e in actual if e.startswith(f"{first} type: DELETE")]
    rest = [e for e in actual if e not in extra]
    return bool(extra) and actual[: len(extra)] == extra and rest == expected


RULES = (
    Rule("spec/kv.md R8", ALWAYS, explains=ties),
    Rule("spec/lease.md E1", ALWAYS, explains=short_lease_over),
    Rule("spec/kv.md R11", ((3, 7, 0),), translate=keys_only_without_lease),
    Rule("spec/kv.md X4", ((3, 6, 0),), translate=hash_revision),
    Rule("spec/maintenance.md A5", ((3, 5, 0),), translate=alarm_header),
    Rule("spec/kv.md X5", ((3, 5, 5),), explains=stored_compaction_hash),
    Rule("spec/kv.md X3", ((3, 4, 27), (3, 5, 10)), explains=hash_at_compacted),
    Rule("spec/kv.md P4", ((3, 7, 0),), explains=lease_before_key),
    Rule("spec/kv.md T10", ((3, 6, 0),), explains=first_failure_wins),
    Rule("spec/lease.md P4", ((3, 4, 23), (3, 5, 2), (3, 6, 0)), explains=negative_leases_restored),
    Rule(
        "spec/watch.md D5", ((3, 4, 36), (3, 5, 18), (3, 6, 0)), explains_watch=tombstone_at_start
    ),
)

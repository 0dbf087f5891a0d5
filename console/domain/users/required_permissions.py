"""Lists the permissions that an etcd request requires, and checks them against a user's roles.

The permission tester page uses this to explain why a request would be allowed or denied. A request
is allowed if all required permissions are granted (spec/auth.md §3)."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass

from console.domain.users.directory import READ, WRITE, Decision, EtcdRole, decide
from kvserver.client.key_ranges import KeyRange, one_key


@dataclass(frozen=True, slots=True)
class Requirement:
    """A permission that a request needs on a key range. `why` names the operation that needs it."""

    right: str
    span: KeyRange
    why: str


@dataclass(frozen=True, slots=True)
class Verb:
    text: str
    right: str
    why: str


VERBS = {
    "read": Verb("read", READ, "a read"),
    "watch": Verb("watch", READ, "a watch, when it is created"),
    "put": Verb("put", WRITE, "a put"),
    "delete": Verb("delete", WRITE, "a delete"),
    "attach": Verb("attach a lease to", WRITE, "a put"),
}
"""The operations that the permission tester offers, in menu order."""


WATCH_CHECKED_WHOLE = {(3, 5): 33, (3, 6): 14, (3, 7): 1}
"""For each etcd minor version, the first patch release that checks permissions on the whole range
of an open-ended watch instead of only its first key."""


def checks_whole_watch(version: str) -> bool:
    """Whether this release checks permissions on the whole range of an open-ended watch. Older ones
    check only its first key (spec/watch.md A2). True for an invalid version."""
    try:
        major, minor, patch = (int(part) for part in version.partition("-")[0].split("."))
    except ValueError:
        return True
    if (major, minor) in WATCH_CHECKED_WHOLE:
        return patch >= WATCH_CHECKED_WHOLE[major, minor]
    return (major, minor) > (3, 7)


def requirements_of(
    verb: str,
    span: KeyRange,
    *,
    sees_previous: bool = False,
    lease_keys: Iterable[bytes] = (),
    watches_whole: bool = True,
) -> list[Requirement]:
    """Return the permissions that the operation `verb` requires on the key range `span`.

    `sees_previous` means that the request sets prev_kv. `lease_keys` are the keys already attached
    to the request's lease, which must be writable too (spec/auth.md §3, KV.Put). `watches_whole`
    means that the server checks the whole range of an open-ended watch."""
    if verb == "watch" and not span.has_end and not watches_whole:
        why = "an open-ended watch, for which this version checks only the first key"
        return [Requirement(READ, one_key(span.start), why)]
    requirements = [Requirement(VERBS[verb].right, span, VERBS[verb].why)]
    if sees_previous and VERBS[verb].right == WRITE:
        requirements.append(Requirement(READ, span, "the previous value (prev_kv)"))
    if verb == "attach":
        why = "a key already attached to the lease"
        requirements += [Requirement(WRITE, one_key(key), why) for key in lease_keys]
    return requirements


@dataclass(frozen=True, slots=True)
class RequestDecision:
    """The result of a permission check. `parts` pairs each permission that the request needs with
    the decision for the user."""

    parts: tuple[tuple[Requirement, Decision], ...]

    @property
    def is_allowed(self) -> bool:
        return all(decision.is_allowed for _, decision in self.parts)

    @property
    def is_root(self) -> bool:
        return any(decision.is_root for _, decision in self.parts)


def evaluate(roles: Sequence[EtcdRole], requirements: Iterable[Requirement]) -> RequestDecision:
    return RequestDecision(
        tuple(
            (requirement, decide(roles, requirement.right, requirement.span))
            for requirement in requirements
        )
    )


def sufficient_roles(
    held: Sequence[EtcdRole], candidates: Iterable[EtcdRole], requirements: Sequence[Requirement]
) -> tuple[str, ...]:
    """Return the names of the `candidates` that would each allow the request, if granted in
    addition to the roles that the user already has (`held`)."""
    missing = [
        (requirement.right, gap)
        for requirement, decision in evaluate(held, requirements).parts
        for gap in decision.missing
    ]
    return tuple(
        role.name
        for role in candidates
        if all(decide([role], right, gap).is_allowed for right, gap in missing)
    )

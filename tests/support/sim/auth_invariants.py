"""Invariants of authentication (spec/auth.md §2, §3, §7).

After the same entry, all members have the same users, roles and permission decisions. A write takes
effect only if its user's current permissions allow it, checked by a simple implementation. A token
of an acknowledged log-in is valid on every member that has applied it.
"""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING, Any

from kvserver import errors
from kvserver.auth.identity import Identity
from kvserver.auth.store import AuthStore
from kvserver.proto import auth_pb2, kv_pb2
from kvserver.proto import rpc_pb2 as rpc
from kvserver.storage.mvcc.event import Event
from tests.support.sim.world import Violation, World

if TYPE_CHECKING:
    from tests.support.sim.machine import Process

ASKERS = ("root", "alice", "bob", "nobody")


def _ops(*requests: rpc.RangeRequest) -> list[rpc.RequestOp]:
    return [rpc.RequestOp(request_range=request) for request in requests]


PROBES: tuple[Any, ...] = (
    rpc.PutRequest(key=b"a/1"),
    rpc.PutRequest(key=b"b/1", prev_kv=True),
    rpc.RangeRequest(key=b"a/", range_end=b"b0"),
    rpc.TxnRequest(success=_ops(rpc.RangeRequest(key=b"a/0"), rpc.RangeRequest(key=b"b/0"))),
    rpc.DeleteRangeRequest(key=b"z/"),
)


class AuthInvariants:
    """Checks the auth invariants on all members of one run."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.users: frozenset[str] = frozenset()
        """The users whose writes are checked. Their values begin with the user name and a dot."""
        self.tokens: dict[str, tuple[str, float]] = {}
        """For each token from an acknowledged login: the user, and the time when the login was
        sent."""
        self.writes = 0
        self._dropped: dict[tuple[str, int], float] = {}
        """The time when any member first invalidated a user's tokens, by user and auth revision."""
        self._states: dict[int, tuple[str, tuple[str, ...]]] = {}
        self._faults: list[str] = []

    def watch(self, process: Process) -> None:
        store: AuthStore = process.core.state.auth
        tokens: Any = store.tokens
        drop_user, resolve = tokens.drop_user, tokens.resolve

        def watched_drop(username: str) -> None:
            self._dropped.setdefault((username, store.revision), self.world.now)
            drop_user(username)

        def watched_resolve(token: str, revision: int, applied_index: int) -> Identity:
            try:
                identity: Identity = resolve(token, revision, applied_index)
            except errors.InvalidAuthToken:
                if self._must_know_token(process, token, applied_index):
                    self._faults.append(f"{process.label}, at {applied_index}, refuses {token}")
                raise
            return identity

        tokens.drop_user, tokens.resolve = watched_drop, watched_resolve

    def _must_know_token(self, process: Process, token: str, applied_index: int) -> bool:
        """Whether this process must know the token: it has applied the acknowledged log-in, not as
        history, and nothing has invalidated the token."""
        if token not in self.tokens:
            return False
        user, sent_at = self.tokens[token]
        first = max(process.applied_from, process.core.member.node.last_replayed_index + 1)
        if not first <= int(token.rpartition(".")[2]) < applied_index:
            return False
        return not any(name == user and at >= sent_at for (name, _), at in self._dropped.items())

    def applied(self, process: Process, index: int) -> None:
        if self._faults:
            raise Violation("\n".join(self._faults))
        store = process.core.state.auth
        if not self.users:
            return
        known = self._states.get(index)
        state = state_of(store), verdicts_of(process.core.member.applier.auth.checker)
        self._compare_with_reference(process, state[1])
        if known is None:
            self._states[index] = state
        elif known[0] != state[0]:
            raise Violation(f"users and roles of {process.name} after entry {index} are others")
        elif known[1] != state[1]:
            raise Violation(
                f"{process.name} decides {state[1]} after entry {index}, others decide {known[1]}"
            )

    def _compare_with_reference(self, process: Process, verdicts: tuple[str, ...]) -> None:
        store, put = process.core.state.auth, PROBES[0]
        for decisions in verdicts if store.is_enabled else ():
            name, _, letters = decisions.partition(" ")
            if name in self.users and (letters[0] == "y") != may_write(store, name, put.key):
                raise Violation(f"{process.name} decides {decisions}: not what is granted")

    def written(self, process: Process, event: Event) -> None:
        """Check that the user was allowed to make this write, which is being applied."""
        if not self.users or event.is_delete:
            return
        value = kv_pb2.KeyValue.FromString(event.kv).value
        writer = value.partition(b".")[0].decode("utf-8", "replace")
        if writer not in self.users:
            return
        self.writes += 1
        if not may_write(process.core.state.auth, writer, event.key):
            raise Violation(
                f"{process.name}: revision {event.main} writes {event.key!r} as {writer}, "
                "who may not"
            )


def state_of(store: AuthStore) -> str:
    """A digest of all users, roles and settings."""
    digest = hashlib.sha256(b"%d %d" % (store.is_enabled, store.revision))
    messages = [store.user(name) for name in store.user_names()]
    roles = [
        auth_pb2.Role(name=name.encode(), keyPermission=store.permissions_of(name))
        for name in store.role_names()
    ]
    for message in (*messages, *roles):
        assert message is not None
        digest.update(message.SerializeToString(deterministic=True) + b"\n")
    return digest.hexdigest()


def verdicts_of(checker: Any) -> tuple[str, ...]:
    """Return the checker's decisions: for each user, one letter per probe request, y or n."""
    return tuple(f"{name} {''.join(_verdicts(checker, name))}" for name in ASKERS)


def _verdicts(checker: Any, name: str) -> list[str]:
    identity = Identity(name, checker.store.revision)
    letters = []
    for request in PROBES:
        try:
            checker.permit(identity, request)
        except errors.RequestError:
            letters.append("n")
        else:
            letters.append("y")
    return letters


def may_write(store: AuthStore, name: str, key: bytes) -> bool:
    """Whether the user may write the key. This reference implementation neither merges nor caches
    permissions."""
    user = store.user(name)
    if user is None:
        return False
    names = store.role_names()
    return any(
        permission.permType != auth_pb2.Permission.READ and _covers(permission, key)
        for role in store.roles_of(name)
        if role in names
        for permission in store.permissions_of(role)
    )


def _covers(permission: auth_pb2.Permission, key: bytes) -> bool:
    if not permission.range_end:
        return key == permission.key
    return permission.key <= key and (permission.range_end == b"\x00" or key < permission.range_end)

"""Stores the cluster's members and version, as the raft log changes them.

A "conf change" adds, promotes, updates or removes a member. Every member must accept or reject it
in the same way, so the checks run in the same order as in etcd (spec/raft-wire.md §4). A member's
"attributes", its name and client URLs, are set by a separate log entry.

Used only on the event loop."""

from __future__ import annotations

import json
from collections.abc import Iterable
from typing import Protocol

from kvserver import errors
from kvserver.membership.codec import decode_downgrade, decode_member, encode_member
from kvserver.membership.ids import format_id
from kvserver.membership.member import Member
from kvserver.version import OWN_MINOR, SERVER_VERSION, minor_version

ADD_VOTER, REMOVE, UPDATE, ADD_LEARNER = range(4)
"""raftpb.ConfChangeType, by number."""
V2_KEY_PREFIX = b"v2Key"
"""The prefix of the rows in `meta` that record the names of v2 API keys."""
V2_PATH_BYTES_MAX = 400
UNCONFIRMED_KEY = b"unconfirmedMembers"
"""The row in `meta` that stores `Membership.is_unconfirmed`."""


class Tables(Protocol):
    """The part of the backend that membership writes to."""

    def put(self, table: str, key: bytes, value: bytes) -> None: ...

    def delete(self, table: str, key: bytes) -> None: ...

    def get_from(self, table: str, key: bytes) -> bytes | None: ...

    def items(self, table: str) -> list[tuple[bytes, bytes]]: ...


class Membership:
    """The replicated state of the cluster: its members, the IDs of removed members, and its
    version."""

    def __init__(
        self, tables: Tables, learners_max: int = 1, joined_members: Iterable[Member] = ()
    ) -> None:
        self.joined_members = tuple(joined_members)
        """The member list that this member received when it joined or began a repair. It is cleared
        once the member has applied its own addition and isn't repairing."""
        self._tables = tables
        self.learners_max = learners_max
        self._members: dict[int, Member] = {}
        self._removed: set[int] = set()
        self.is_unconfirmed = False
        """Whether this member's list of members may differ from the cluster's, because it had to
        guess the learner limit (see `assume_learners_max`)."""
        self.version: str | None = None
        self.downgrade_target = ""
        """The target version of the current downgrade, or "" (spec/cluster.md §6.4)."""

    def restore(self) -> None:
        """Reload the members, the removed IDs and the cluster version from the backend. Raises
        `FatalError` if that version is newer than this release."""
        self._members = {}
        for _, record in self._tables.items("members"):
            member = decode_member(record)
            self._members[member.id] = member
        self._removed = {int(key, 16) for key, _ in self._tables.items("members_removed")}
        self.is_unconfirmed = self._tables.get_from("meta", UNCONFIRMED_KEY) is not None
        version = self._tables.get_from("cluster", b"clusterVersion")
        self.version = version.decode() if version else None
        self._check_version()
        self.downgrade_target = decode_downgrade(
            self._tables.get_from("cluster", b"downgrade") or b""
        )

    # -- reading

    def members(self) -> list[Member]:
        """All members in ascending id order."""
        return [self._members[member_id] for member_id in sorted(self._members)]

    def known_members(self) -> list[Member]:
        """Return the members to connect to. A new or repairing member uses `joined_members`: while
        it replays the log, its own list has old addresses and lacks the newer members."""
        return sorted(self.joined_members, key=lambda member: member.id) or self.members()

    def get(self, member_id: int) -> Member | None:
        return self._members.get(member_id)

    def is_removed(self, member_id: int) -> bool:
        return member_id in self._removed

    def removed(self) -> list[int]:
        return sorted(self._removed)

    def voters(self) -> list[Member]:
        return [member for member in self.members() if not member.is_learner]

    def rules_version(self) -> tuple[int, int]:
        """Return the etcd version whose behaviour to follow when releases differ in how they apply
        a raft entry. This is the cluster version, or this server's version if the cluster has none
        yet."""
        cluster_version = minor_version(self.version or "") or (0, 0)
        return cluster_version if cluster_version >= (3, 4) else OWN_MINOR

    # -- checking a change, before it is proposed and again when it is applied

    def check_change(
        self,
        kind: int,
        member: Member,
        *,
        is_promote: bool = False,
        learners_max: int | None = None,
    ) -> None:
        """Raise `RequestError` if this membership change is currently invalid
        (spec/raft-wire.md §4). `learners_max` is the learner limit that is stored in the change, if
        any."""
        if member.id in self._removed:
            raise errors.MemberNotFound
        known = self._members.get(member.id)
        if kind in (ADD_VOTER, ADD_LEARNER):
            if is_promote:
                self._check_promote(known)
            else:
                self._check_add(known, member, learners_max)
        elif known is None:
            raise errors.MemberNotFound
        elif kind == UPDATE:
            self._check_urls(member)
        elif self.voters() == [known]:
            # Refuse to remove the last voter, which concurrent removals can attempt. etcd crashes
            # in this case.
            raise errors.MemberNotEnoughStarted

    def _check_promote(self, known: Member | None) -> None:
        if known is None:
            raise errors.MemberNotFound
        if not known.is_learner:
            raise errors.MemberNotLearner

    def _check_add(self, known: Member | None, member: Member, learners_max: int | None) -> None:
        if known is not None:
            raise errors.MemberExist
        if self.is_unconfirmed and any(member.id == listed.id for listed in self.joined_members):
            # Skip the other checks, because the cluster has already accepted this member, perhaps
            # under another learner limit.
            return
        self._check_urls(member)
        if member.is_learner:
            learners = sum(1 for other in self._members.values() if other.is_learner)
            if learners >= (self.learners_max if learners_max is None else learners_max):
                raise errors.TooManyLearners

    def _check_urls(self, member: Member) -> None:
        urls = set(member.peer_urls)
        for other in self._members.values():
            if other.id != member.id and urls & set(other.peer_urls):
                raise errors.PeerURLExist

    # -- changing

    def apply_change(self, kind: int, member: Member, *, is_promote: bool = False) -> None:
        """Apply a change that has passed `check_change`."""
        if kind == REMOVE:
            self._remove(member.id)
        elif is_promote:
            self._save(self._members[member.id]._replace(is_learner=False))
        elif kind == UPDATE:
            self._save(self._members[member.id]._replace(peer_urls=member.peer_urls))
        else:
            self._save(member)

    def assume_learners_max(self) -> int:
        """Return the learner limit for applying an addition that an etcd member has proposed.

        Since 3.6, etcd checks the addition against its `--max-learners` flag, and the log doesn't
        record that value. This member uses its own flag as a guess, and marks its member list as
        unconfirmed until `confirm` is called."""
        if self.rules_version() < (3, 6):
            return 1
        self.is_unconfirmed = True
        self._tables.put("meta", UNCONFIRMED_KEY, b"1")
        return self.learners_max

    def confirm(self, listed: Iterable[Member]) -> list[tuple[int, int]]:
        """Adopt `listed`, the member list of another member that has applied the same conf changes.
        Return the changes to make to raft's configuration, as (kind, member ID)."""
        changes: list[tuple[int, int]] = []
        unlisted = dict(self._members)
        for member in listed:
            local = unlisted.pop(member.id, None)
            if (
                not local
                or local.peer_urls != member.peer_urls
                or local.is_learner != member.is_learner
            ):
                self._save(member)
                changes.append((ADD_LEARNER if member.is_learner else ADD_VOTER, member.id))
        # Drop these members without marking them as removed, because the cluster can still add
        # their IDs.
        for member_id in unlisted:
            del self._members[member_id]
            self._tables.delete("members", format_id(member_id).encode())
            changes.append((REMOVE, member_id))
        self.is_unconfirmed = False
        self._tables.delete("meta", UNCONFIRMED_KEY)
        return changes

    def set_attributes(self, member_id: int, name: str, client_urls: Iterable[str]) -> bool:
        """Set a member's name and client URLs. Return False if there is no such member."""
        member = self._members.get(member_id)
        if member is None:
            return False
        self._save(member._replace(name=name, client_urls=tuple(client_urls)))
        return True

    def set_version(self, version: str) -> None:
        """Store the cluster version. Raises `FatalError` if it is newer than this release."""
        self.version = version
        self._check_version()
        self._tables.put("cluster", b"clusterVersion", version.encode())

    def _check_version(self) -> None:
        """Stop this member if its release may not understand the entries of the cluster's log
        (spec/cluster.md §6.1)."""
        if self.version and (minor_version(self.version) or (0, 0)) > OWN_MINOR:
            raise errors.FatalError(
                "invalid downgrade; server version is lower than determined cluster version: "
                f"this server has version {SERVER_VERSION}, but the cluster has {self.version}. "
                "Start a release with the cluster's version, or downgrade the cluster first"
            )

    def set_downgrade(self, target: str) -> None:
        """Start a downgrade to `target`, such as "3.6.0". An empty string ends the downgrade."""
        self.downgrade_target = target
        # The same JSON as etcd's record (spec/bbolt.md §3.2).
        fields = {"target-version": target, "enabled": True} if target else {"enabled": False}
        record = json.dumps(fields, separators=(",", ":")).encode()
        self._tables.put("cluster", b"downgrade", record)

    # -- keys of the v2 API, which members up to 3.5 keep next to the membership

    def v2_keys(self) -> list[str]:
        """Return the names of the v2 API keys that may exist. Their values are not stored."""
        names = (key for key, _ in self._tables.items("meta") if key.startswith(V2_KEY_PREFIX))
        return [name[len(V2_KEY_PREFIX) :].decode(errors="replace") for name in names]

    def add_v2_key(self, path: str) -> None:
        self._tables.put("meta", _v2_row(path), b"")

    def remove_v2_keys(self, path: str, *, is_recursive: bool) -> None:
        self._tables.delete("meta", _v2_row(path))
        if is_recursive:
            for key, _ in self._tables.items("meta"):
                if key.startswith(_v2_row(path + "/")):
                    self._tables.delete("meta", key)

    def _save(self, member: Member) -> None:
        self._members[member.id] = member
        self._tables.put("members", format_id(member.id).encode(), encode_member(member))

    def _remove(self, member_id: int) -> None:
        self._members.pop(member_id, None)
        self._removed.add(member_id)
        self._tables.delete("members", format_id(member_id).encode())
        self._tables.put("members_removed", format_id(member_id).encode(), b"removed")


def _v2_row(path: str) -> bytes:
    return V2_KEY_PREFIX + path.encode(errors="replace")[:V2_PATH_BYTES_MAX]

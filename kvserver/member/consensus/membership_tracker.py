"""Updates a member's role and its connections to peers when the member list changes."""

from __future__ import annotations

from collections.abc import Callable, Iterable

from kvserver.limits import REMOVED_STOP_SECONDS
from kvserver.member.consensus.leadership import Leadership
from kvserver.member.consensus.raft_messages import Network, RaftInbox
from kvserver.member.disk.storage import MemberStorage
from kvserver.member.runtime import Runtime
from kvserver.membership import Membership
from kvserver.membership.member import Member
from kvserver.raft.rawnode import RawNode
from kvserver.raft.types import ConfChange, ConfChangeType


class MembershipTracker:
    """Passes each change of the member list on to the parts that depend on it, and then calls
    `on_change`. Used only on the event loop."""

    def __init__(
        self,
        *,
        runtime: Runtime,
        node: RawNode,
        membership: Membership,
        storage: MemberStorage,
        leadership: Leadership,
        network: Network,
        inbox: RaftInbox,
        on_change: Callable[[], None],
    ) -> None:
        self._runtime = runtime
        self._node = node
        self._membership = membership
        self._storage = storage
        self._leadership = leadership
        self._network = network
        self._inbox = inbox
        self._on_change = on_change
        self.updates = 0
        """A counter that grows with each snapshot and each applied or refused conf change."""

    def update(self) -> None:
        """Update this member's components after the cluster's membership has changed."""
        self.updates += 1
        self._leadership.is_learner = self._node.id in self._node.conf_state.learners
        if self._membership.get(self._node.id) and not self._node.is_repairing:
            # This member has applied the entry that added it. Drop the temporary member list that
            # it received when it joined.
            self._membership.joined_members = ()
        self._network.reconcile()
        self._on_change()
        if self._membership.is_removed(self._node.id):
            # Stop after a delay. If a removed leader stopped at once, the others might not learn
            # that the removal is committed, and would still count it as a voter.
            self._runtime.loop.call_later(REMOVED_STOP_SECONDS, self._inbox.report_removed)

    def note_term_started(self) -> None:
        """Call `update` if this member still uses the temporary member list from joining or from a
        repair. Called after the first entry of each term, because a repair ends with such an
        entry."""
        if self._membership.joined_members:
            self.update()

    def adopt(self, listed: Iterable[Member], applied_index: int) -> None:
        """Correct the local member list to match `listed`, the list of a peer that has applied the
        same conf changes. `applied_index` is this member's applied index.

        The lists can differ in a cluster with etcd members. etcd accepts or refuses a new learner
        depending on its flags, and the log doesn't record the result. This member has to guess the
        result, and may have guessed wrongly (spec/raft-wire.md §4)."""
        for kind, member_id in self._membership.confirm(listed):
            self._runtime.log.warn(
                "corrected the local member list to match the cluster's", member_id=f"{member_id:x}"
            )
            self._node.apply_conf_change(ConfChange(0, ConfChangeType(kind), member_id, b""))
        self._storage.note_conf_state(self._node.conf_state, applied_index)
        self._storage.note_applied(applied_index, self._node.term_at(applied_index) or 0)

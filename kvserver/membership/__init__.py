"""The members of the cluster, their IDs and attributes, and the cluster version.

Membership only changes through the log (spec/cluster.md §1-§3). `Membership` is its state machine.
It is stored in the backend's `members`, `members_removed` and `cluster` tables together with the
applied index, so a change can't be half done.
"""

from kvserver.membership.ids import cluster_id, member_id
from kvserver.membership.member import Member
from kvserver.membership.membership import Membership

__all__ = ["Member", "Membership", "cluster_id", "member_id"]

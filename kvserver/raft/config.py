"""The settings of one raft member. spec/raft.md §1 lists the values that etcd uses."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass

from kvserver import limits


@dataclass(frozen=True, slots=True)
class Config:
    """The settings of a `RawNode`. Times are counted in ticks; the owner decides how long a tick is
    (100 ms in etcd)."""

    id: int
    random: Callable[[int, int], int]
    """Returns a random integer between its arguments, inclusive. The only source of randomness."""
    election_ticks: int = 10
    heartbeat_ticks: int = 1
    pre_vote: bool = True
    check_quorum: bool = True
    broadcasts_commits: bool = True
    """Whether a leader sends each new commit index to its followers at once. If False, the index
    goes out with the next entries or heartbeat, or when `RawNode.send_commit` is called."""
    supports_early_commit: bool = False
    """Whether this member, as a follower, asks the leader for early commit hints. With such a hint,
    it can commit an entry as soon as both it and the leader have synced the entry. The request is
    sent with each forwarded proposal (spec/raft.md §6.6)."""
    append_bytes_max: int = limits.APPEND_BYTES_MAX
    """The maximum total size of the entries in one append message. A larger entry is sent alone."""
    inflight_appends_max: int = limits.INFLIGHT_APPENDS_MAX
    """Maximum number of unacknowledged append messages to one follower."""
    apply_bytes_max: int = limits.APPLY_BYTES_MAX
    """Size limit of the committed entries in one Ready. A larger entry is returned alone."""
    lost_term: int = 0
    """The term in which this member discarded its log to repair itself, or 0.

    Discarding the log has two consequences (spec/raft.md §5.1):

    - The member's vote is lost. The member must restart in a term after `lost_term`, or it could
      vote twice in one term.
    - The entries that the member acknowledged are lost, and may be committed. Only a log that ends
      in a term after `lost_term` is certain to contain them (thesis §3.6.1). So the member votes
      only for candidates with such a log, and campaigns only after it has applied an entry of such
      a term."""
    only_other_voter: int = 0
    """The other voter, if this member has discarded its log as one of two voters. That voter has
    every committed entry, but can't begin a later term alone. So it gets this member's vote even if
    its log ends in `lost_term` or earlier."""

    def __post_init__(self) -> None:
        assert self.id > 0, "a member's ID must be positive"
        assert 0 < self.heartbeat_ticks < self.election_ticks
        assert self.append_bytes_max > 0 and self.apply_bytes_max > 0
        assert self.inflight_appends_max > 0

"""Decides when a cluster has lost its quorum (spec/operator.md R7). It does no I/O.

A recovery (`spec.recovery`) restarts the cluster from one member's data, and can discard writes. So
the user must request it for one specific outage, by giving the ID that `Outage` creates.
"""

from __future__ import annotations

import secrets

from kvserver.admin.health.model import Health

QUORUM_LOST_SECONDS = 30.0
"""How long a quorum must be missing before it counts as lost, to allow for pod restarts."""
GAP_SECONDS_MAX = 60.0
"""If two observations are further apart than this, the second one starts a new outage."""


def shows_no_quorum(health: Health, has_ready_pod: bool) -> bool:
    """Whether one observation suggests that the cluster has no quorum.

    A ready pod shows that there is a quorum, because the readiness probe is a linearizable read.
    Having a leader doesn't show that, because the leader may be unable to commit."""
    return not (health.has_quorum or has_ready_pod)


class Outage:
    """Gives each lasting outage of one cluster a random ID, which a recovery request must name.

    The ID is deliberately not stored. While the operator isn't observing, the cluster may accept
    writes and fail again, and a request for the earlier outage must not discard those writes."""

    def __init__(self) -> None:
        self._id = ""
        self._began_at = 0.0
        self._last_observed_at = 0.0

    def observe(self, has_evidence: bool, monotonic: float) -> str:
        """Record whether the quorum seems to be lost at the time `monotonic`. Return the outage's
        ID if the outage has lasted for `QUORUM_LOST_SECONDS`, otherwise ""."""
        if not has_evidence:
            self._id = ""
        elif not self._id or monotonic - self._last_observed_at > GAP_SECONDS_MAX:
            self._id = f"outage-{secrets.token_hex(4)}"
            self._began_at = monotonic
        self._last_observed_at = monotonic
        return self._id if monotonic - self._began_at >= QUORUM_LOST_SECONDS else ""

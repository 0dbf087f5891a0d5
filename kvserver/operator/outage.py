"""Decides when a cluster has lost its quorum (spec/operator.md R7). It does no I/O."""

from __future__ import annotations

import secrets

from kvserver.admin.health.diagnosis import Health

QUORUM_LOST_SECONDS = 30.0
"""How long a quorum must be missing before it counts as lost, to allow for pod restarts."""
GAP_SECONDS_MAX = 60.0
"""The longest time between two observations of the same outage."""


def shows_no_quorum(health: Health, has_ready_pod: bool) -> bool:
    """Whether one observation is evidence of a lost quorum. A ready pod is evidence against it,
    because its probe is a linearizable read. A leader proves nothing, because it may be unable to
    commit."""
    return not (health.has_quorum or has_ready_pod)


class Outage:
    """Gives each lasting outage of one cluster a random ID, which a recovery request must name.

    The ID is deliberately not stored. While the operator isn't observing, the cluster may accept
    writes and fail again, and a request for the earlier outage must not discard those writes."""

    def __init__(self) -> None:
        self._id = ""
        self._began = 0.0
        self._seen = 0.0

    def observe(self, has_evidence: bool, monotonic: float) -> str:
        """Record an observation. Return the outage's ID once it has lasted, otherwise ""."""
        if not has_evidence:
            self._id = ""
        elif not self._id or monotonic - self._seen > GAP_SECONDS_MAX:
            self._id = f"outage-{secrets.token_hex(4)}"
            self._began = monotonic
        self._seen = monotonic
        return self._id if monotonic - self._began >= QUORUM_LOST_SECONDS else ""

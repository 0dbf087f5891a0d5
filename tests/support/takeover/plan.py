"""The random choices of one takeover run."""

from __future__ import annotations

import random
from dataclasses import dataclass

RELEASES = ("3.4", "3.5.16", "3.6", "3.7")
"""The etcd releases that are taken over. 3.5.16 writes an outdated member table; later patch
releases repair it."""


@dataclass(frozen=True, slots=True)
class Plan:
    seed: int
    release: str
    is_restored: bool
    """Whether the cluster is restored from the backup of a cluster with other members."""
    promoted: int
    """The number of members that are added as learners and then promoted, as kubeadm does."""
    changed_urls: int
    has_removed_member: bool
    has_auth: bool
    snapshot_count: int
    """The value of `--snapshot-count`. 0 keeps the default, with which no snapshot is taken."""
    has_guest: bool
    """Whether a Keydeck learner with an empty data directory joins the etcd cluster and leaves
    again."""
    kill_chance: float
    """The probability that a member is killed instead of stopped gracefully."""
    last_release: str
    """The etcd release that replaces Keydeck at the end, after Keydeck has raised the cluster
    version."""


def plan_of(seed: int) -> Plan:
    rng = random.Random(seed)
    release = RELEASES[seed % len(RELEASES)]
    return Plan(
        seed=seed,
        release=release,
        is_restored=rng.random() < 0.5,
        promoted=rng.randint(0, 2),
        changed_urls=rng.randint(0, 2),
        has_removed_member=rng.random() < 0.5,
        has_auth=rng.random() < 0.8,
        snapshot_count=rng.choice((0, 0, 10, 100)),
        has_guest=rng.random() < 0.5,
        kill_chance=rng.choice((0, 0.5)),
        last_release=release if release in ("3.6", "3.7") else rng.choice(("3.6", "3.7")),
    )

"""Compares a member's PersistentVolumeClaim with the spec. Pure functions.

A claim is "outdated" if the spec now asks for a volume that the claim can't provide, for example a
larger volume or another storage class.
"""

from __future__ import annotations

from typing import Any

from kvserver.admin.kubernetes_objects.quantity import to_integer
from kvserver.operator.manifests import JOINED, LAST_SETTINGS, NAMED_CLASS, PEER_URL
from kvserver.operator.spec import ClusterSpec
from kvserver.operator.state import Claim

PLACEMENT_FIELDS = ("affinity", "nodeSelector", "tolerations", "topologySpreadConstraints")


def claim_state(spec: ClusterSpec, claim: Any) -> Claim:
    """Return the facts about a PersistentVolumeClaim that the plan and the status need."""
    size = claim.spec.resources.requests["storage"]
    storage_class = claim.spec.storageClassName
    if storage_class:
        request = f'{size} of the storage class "{storage_class}"'
    else:
        request = f"{size} without a storage class"
    capacity = size
    if claim.status and claim.status.capacity:
        capacity = claim.status.capacity.get("storage", size)
    return Claim(
        request=request,
        is_bound=bool(claim.spec.volumeName),
        is_outdated=_has_other_storage(spec, claim) or _needs_other_url_or_node(spec, claim),
        is_too_small=to_integer(capacity) < to_integer(spec.storage_size),
    )


def _has_other_storage(spec: ClusterSpec, claim: Any) -> bool:
    requested_bytes = to_integer(claim.spec.resources.requests["storage"])
    wanted_bytes = to_integer(spec.storage_size)
    if requested_bytes < wanted_bytes:
        return True
    # A claim that is too large is outdated only while it is unbound, because it may never get a
    # volume. A larger volume that already exists does no harm.
    if requested_bytes > wanted_bytes and not claim.spec.volumeName:
        return True
    if spec.storage_class is None:
        # The spec asks for the default class. A claim for an explicit class doesn't match.
        return NAMED_CLASS in (claim.metadata.annotations or {})
    return bool(claim.spec.storageClassName != spec.storage_class)


def _needs_other_url_or_node(spec: ClusterSpec, claim: Any) -> bool:
    """Whether a member that hasn't joined yet now needs another peer URL or node. Its volume may
    already be tied to the earlier URL or node."""
    if JOINED in claim.metadata.labels:
        return False
    annotations = claim.metadata.annotations or {}
    if annotations.get(PEER_URL) not in (None, spec.peer_url(claim.metadata.name)):
        return True
    earlier = spec.with_settings(annotations.get(LAST_SETTINGS, "")).pod_template
    return any(earlier.get(name) != spec.pod_template.get(name) for name in PLACEMENT_FIELDS)

"""Reads root's password from the Secret `spec.auth.rootSecret`, and records when it has been set.

An administrator may replace a leaked password with etcdctl, while the Secret still has the old
password. The operator must not undo that change. So it sets each password only once, and stores the
password's digest in a second Secret (spec/operator.md R16).
"""

from __future__ import annotations

import hashlib
from collections.abc import Iterator
from contextlib import contextmanager

from kvserver.operator import manifests
from kvserver.operator.objects import Objects
from kvserver.operator.spec import ClusterSpec

PASSWORD_BYTES_MAX = 72


def wanted(objects: Objects, spec: ClusterSpec) -> str:
    """Read root's password. Return "" if there is none, or if bcrypt can't hash it."""
    if not spec.root_secret:
        return ""
    content = objects.secret(spec, spec.root_secret).get("password", b"")
    content = content.rstrip(b"\r\n")  # `kubectl create secret --from-file` keeps the newline
    if len(content) > PASSWORD_BYTES_MAX:
        return ""
    try:
        return content.decode()
    except UnicodeDecodeError:
        return ""


def problem(spec: ClusterSpec, password: str) -> str:
    """Return what the user must do if `spec.auth` lacks its password, otherwise ""."""
    if password or not spec.root_secret:
        return ""
    label = f"{manifests.CLUSTER}={spec.name}"
    return (
        f"Secret {spec.root_secret} needs UTF-8 text of up to {PASSWORD_BYTES_MAX} bytes"
        f" under the key password, and the label {label}"
    )


def is_new(objects: Objects, spec: ClusterSpec, cluster_id: int, password: str) -> bool:
    """Whether `password` still has to be set. A restored cluster has another ID, so it gets the
    current password instead of keeping the one in its backup."""
    record = objects.secret(spec, manifests.password_record_name(spec))
    return record.get("digest") != _digest(cluster_id, password)


@contextmanager
def recorded(objects: Objects, spec: ClusterSpec, cluster_id: int, password: str) -> Iterator[None]:
    """Record `password` as set, once the body of the `with` statement has succeeded.

    The Secret for the record is created before the body runs; if that fails, this raises `Refused`
    or lightkube's `ApiError`. Without a record, every reconciliation would set the password
    again."""
    name = manifests.password_record_name(spec)
    if not objects.secret(spec, name):
        objects.apply(manifests.secret(spec, name, {}, "Opaque"))
    yield
    objects.apply(manifests.secret(spec, name, {"digest": _digest(cluster_id, password)}, "Opaque"))


def _digest(cluster_id: int, password: str) -> bytes:
    return hashlib.sha256(f"{cluster_id:x}:{password}".encode()).digest()

"""Reads root's password from the Secret `spec.auth.rootSecret`, and records when it has been set.

Each password in the Secret is set only once (spec/operator.md R16). Otherwise a new label on the
Secret, or a lost status, would bring back a leaked password that an admin has changed with etcdctl.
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
    """Record that the body of the `with` statement has set `password`.

    Raises `Refused` or lightkube's `ApiError` before the body if the record can't be created,
    because the password would then be set again at every attempt."""
    name = manifests.password_record_name(spec)
    if not objects.secret(spec, name):
        objects.apply(manifests.secret(spec, name, {}, "Opaque"))
    yield
    objects.apply(manifests.secret(spec, name, {"digest": _digest(cluster_id, password)}, "Opaque"))


def _digest(cluster_id: int, password: str) -> bytes:
    return hashlib.sha256(f"{cluster_id:x}:{password}".encode()).digest()

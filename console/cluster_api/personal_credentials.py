"""A person's own etcd credentials, where a connection asks for them.

They are kept for the session only: encrypted in it, so that the database never holds them in
clear, and gone with it. `Cluster.credentials` carries them from the session to the client.
"""

from __future__ import annotations

import json
from typing import Any

from console.encryption import SecretLost, decrypt, encrypt
from console.models import Cluster, PersonalCredentials

PREFIX = "etcd:"


def remember(session: Any, cluster: Cluster, credentials: PersonalCredentials) -> None:
    session[f"{PREFIX}{cluster.pk}"] = encrypt(
        json.dumps([credentials.user, credentials.password, cluster.changed_at.isoformat()])
    )


def recall(session: Any, cluster: Cluster) -> PersonalCredentials | None:
    """The name with which this session signed in to the cluster, if it did."""
    try:
        stored = decrypt(session.get(f"{PREFIX}{cluster.pk}", ""))
    except SecretLost:
        return None
    if not stored:
        return None
    user, password, changed_at = json.loads(stored)
    # A password that was given to one address is not handed to another.
    return (
        PersonalCredentials(user, password)
        if changed_at == cluster.changed_at.isoformat()
        else None
    )


def forget(session: Any, cluster: Cluster) -> None:
    session.pop(f"{PREFIX}{cluster.pk}", None)


def password_of(cluster: Cluster) -> str:
    """The password that belongs to `cluster.user_name`."""
    if cluster.asks_sign_in:
        return cluster.credentials.password if cluster.credentials else ""
    return decrypt(cluster.etcd_password_encrypted)

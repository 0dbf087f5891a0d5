"""Stores the etcd user and password that a person enters to sign in to a cluster.

They are kept encrypted in the person's web session and are deleted with that session. Credentials
that the console generated for a new account are also kept with that account."""

from __future__ import annotations

import json
from contextlib import suppress
from copy import copy
from typing import Any

from console.encryption import SecretLost, decrypt, encrypt
from console.models import Account, Cluster, ClusterGrant, PersonalCredentials

PREFIX = "etcd:"


def remember(session: Any, cluster: Cluster, credentials: PersonalCredentials) -> None:
    session[f"{PREFIX}{cluster.pk}"] = encrypt(
        json.dumps([credentials.user, credentials.password, cluster.changed_at.isoformat()])
    )


def recall(session: Any, cluster: Cluster) -> PersonalCredentials | None:
    """Return the credentials with which this session signed in to the cluster, or None."""
    try:
        stored = decrypt(session.get(f"{PREFIX}{cluster.pk}", ""))
    except SecretLost:
        return None
    if not stored:
        return None
    user, password, changed_at = json.loads(stored)
    # The connection may have other endpoints after a change; they must not get this password.
    return (
        PersonalCredentials(user, password)
        if changed_at == cluster.changed_at.isoformat()
        else None
    )


def forget(session: Any, cluster: Cluster) -> None:
    session.pop(f"{PREFIX}{cluster.pk}", None)


def attach(grant: ClusterGrant, credentials: PersonalCredentials) -> None:
    """Set the credentials with which every session of the grant's account begins. The caller saves
    the grant."""
    stored = [credentials.user, credentials.password, grant.cluster.endpoints]
    grant.sign_in_encrypted = encrypt(json.dumps(stored))


def remember_attached(session: Any, account: Account) -> None:
    """Sign a new session in with the account's attached credentials. Endpoints that have changed
    since then don't get them."""
    for grant in account.grants.exclude(sign_in_encrypted="").select_related("cluster"):
        with suppress(SecretLost):
            user, password, endpoints = json.loads(decrypt(grant.sign_in_encrypted))
            if endpoints == grant.cluster.endpoints:
                remember(session, grant.cluster, PersonalCredentials(user, password))


def with_stored_user(cluster: Cluster) -> Cluster:
    """Return the connection as background tasks use it: with its stored etcd user, even if people
    sign in with their own."""
    if not cluster.asks_sign_in:
        return cluster
    unattended = copy(cluster)
    unattended.credentials = None
    if cluster.etcd_user:
        password = ""
        with suppress(SecretLost):  # the failed sign-in is reported
            password = decrypt(cluster.etcd_password_encrypted)
        unattended.credentials = PersonalCredentials(cluster.etcd_user, password)
    return unattended


def monitored_clusters() -> list[Cluster]:
    return [with_stored_user(cluster) for cluster in Cluster.objects.all() if cluster.is_monitored]


def password_of(cluster: Cluster) -> str:
    """The password that belongs to `cluster.user_name`."""
    if cluster.asks_sign_in:
        return cluster.credentials.password if cluster.credentials else ""
    return decrypt(cluster.etcd_password_encrypted)

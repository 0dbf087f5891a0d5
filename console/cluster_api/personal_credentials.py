"""Stores the etcd user and password that a person enters to sign in to a cluster.

They are kept encrypted in the person's web session and are deleted with that session. Credentials
that the console generated for a new account are kept with that account instead."""

from __future__ import annotations

import json
from contextlib import suppress
from copy import copy
from typing import Any

from django.contrib.auth import SESSION_KEY
from django.db.models import QuerySet

from console.encryption import SecretLost, decrypt, encrypt
from console.models import Cluster, ClusterGrant, PersonalCredentials

PREFIX = "etcd:"


def remember(session: Any, cluster: Cluster, credentials: PersonalCredentials) -> None:
    session[f"{PREFIX}{cluster.pk}"] = encrypt(
        json.dumps([credentials.user, credentials.password, cluster.endpoint_list, _trust(cluster)])
    )


def recall(session: Any, cluster: Cluster) -> PersonalCredentials | None:
    """Return the credentials with which this session signed in to the cluster, or else those that
    are attached to its account. None if there are none, or the session has signed out."""
    entered = session.get(f"{PREFIX}{cluster.pk}")
    with suppress(SecretLost):
        if entered is None:
            return _attached(int(session.get(SESSION_KEY, 0)), cluster)
        if entered:
            user, password, endpoints, trust = json.loads(decrypt(entered))
            # A password that a person has entered must not reach another server.
            if set(cluster.endpoint_list) <= set(endpoints) and trust == _trust(cluster):
                return PersonalCredentials(user, password)
    return None


def _trust(cluster: Cluster) -> list[str]:
    """The settings that decide which servers are trusted. Browsers change their line endings."""
    return [cluster.tls_server_name, *cluster.tls_ca.split()]


def forget(session: Any, cluster: Cluster) -> None:
    session[f"{PREFIX}{cluster.pk}"] = ""


def attach(grant: ClusterGrant, password: str) -> None:
    """Let the account sign in as the etcd user of the same name. The caller saves the grant.

    The password follows the connection to new endpoints: a console admin, who sets them, could also
    reset the account's password and use it."""
    grant.sign_in_encrypted = encrypt(password)


def replace_attached(cluster: Cluster, user: str, password: str | None) -> None:
    """Change the attached password of an etcd user, if there is one. None removes it."""
    grants = _with_password(cluster).filter(account__username=user)
    grants.update(sign_in_encrypted=encrypt(password) if password else "")


def is_attached(cluster: Cluster, user: str) -> bool:
    return _with_password(cluster).filter(account__username=user).exists()


def _with_password(cluster: Cluster) -> QuerySet[ClusterGrant]:
    return cluster.grants.exclude(sign_in_encrypted="")


def _attached(account_id: int, cluster: Cluster) -> PersonalCredentials | None:
    grants = _with_password(cluster).filter(account_id=account_id)
    found = grants.values_list("account__username", "sign_in_encrypted").first()
    return PersonalCredentials(found[0], decrypt(found[1])) if found else None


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

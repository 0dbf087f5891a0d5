"""Stores each person's etcd user and password, for connections that ask people to sign in.

The credentials are encrypted, and come from one of two sources:

- The person entered them. They are kept until the web session ends.
- The console generated them for a new account. They are kept in the account's grant (the row that
  gives it access to the cluster). If the etcd user's password is changed later, the grant gets
  the new password only if the account signs in with it: that user name may belong to another
  person by then."""

from __future__ import annotations

import json
from contextlib import suppress
from copy import copy
from typing import Any

from django.contrib.auth import SESSION_KEY

from console.encryption import SecretLost, decrypt, encrypt
from console.models import Account, Cluster, ClusterGrant, PersonalCredentials


def remember(session: Any, cluster: Cluster, credentials: PersonalCredentials) -> None:
    """Store the credentials with which this session has signed in to the cluster."""
    _store(session, cluster, sealed(cluster, credentials))


def _store(session: Any, cluster: Cluster, encrypted: str) -> None:
    cluster.sign_ins.update_or_create(
        session_id=session.session_key, defaults={"credentials_encrypted": encrypted}
    )


def sealed(cluster: Cluster, credentials: PersonalCredentials) -> str:
    """Encrypt credentials together with the connection's endpoints and TLS settings, so that
    `recall` can withhold them if the connection later points to other servers."""
    return encrypt(
        json.dumps(
            [
                credentials.user,
                credentials.password,
                cluster.endpoint_list,
                _tls_trust_settings(cluster),
            ]
        )
    )


def recall(session: Any, cluster: Cluster) -> PersonalCredentials | None:
    """Return the credentials with which this session signed in to the cluster, or else those that
    are attached to its account. None if there are none, or the session has signed out."""
    if sign_in := cluster.sign_ins.filter(session_id=session.session_key).first():
        stored = sign_in.credentials_encrypted
    else:
        grant = cluster.grants.filter(account_id=int(session.get(SESSION_KEY, 0))).first()
        stored = grant.sign_in_encrypted if grant else ""
    if stored:
        with suppress(SecretLost):
            user, password, endpoints, trust = json.loads(decrypt(stored))
            # A password must not reach another server.
            has_no_new_endpoint = set(cluster.endpoint_list) <= set(endpoints)
            if has_no_new_endpoint and trust == _tls_trust_settings(cluster):
                return PersonalCredentials(user, password)
    return None


def _tls_trust_settings(cluster: Cluster) -> list[str]:
    """Return the TLS server name and CA of a connection, for comparison. The CA is split at
    whitespace, because a browser may change its line endings when it posts a form."""
    return [cluster.tls_server_name, *cluster.tls_ca.split()]


def forget(session: Any, cluster: Cluster) -> None:
    """Sign the session out of the cluster. Empty credentials are stored, so that `recall` doesn't
    fall back to the account's credentials."""
    _store(session, cluster, "")


def update_saved(cluster: Cluster, account: Account, credentials: PersonalCredentials) -> None:
    """Update an account's saved credentials after it has signed in with `credentials`. They are
    renewed if they are for the same etcd user, and removed otherwise."""
    for grant in cluster.grants.filter(account=account).exclude(sign_in_encrypted=""):
        is_same_user = saved_user(grant.sign_in_encrypted) == credentials.user
        # Match the old value, so that credentials that were just removed aren't saved again.
        unchanged = cluster.grants.filter(pk=grant.pk, sign_in_encrypted=grant.sign_in_encrypted)
        unchanged.update(sign_in_encrypted=sealed(cluster, credentials) if is_same_user else "")


def detach(cluster: Cluster, user: str) -> None:
    """Remove the password of an etcd user from the account that it was generated for."""
    for grant in grants_with_password(cluster, user):
        cluster.grants.filter(pk=grant.pk).update(sign_in_encrypted="")


def grants_with_password(cluster: Cluster, user: str) -> list[ClusterGrant]:
    """Search all grants, because a renamed account no longer has the etcd user's name."""
    saved = cluster.grants.exclude(sign_in_encrypted="")
    return [grant for grant in saved if saved_user(grant.sign_in_encrypted) == user]


def saved_user(encrypted: str) -> str | None:
    """The user name in `sealed` credentials, or None if they can't be decrypted."""
    with suppress(SecretLost):
        return str(json.loads(decrypt(encrypted))[0])
    return None


def with_stored_user(cluster: Cluster) -> Cluster:
    """Return the connection for a background task. The result uses the etcd user that is stored in
    the connection, even if people must sign in with personal credentials."""
    if not cluster.asks_sign_in:
        return cluster
    unattended = copy(cluster)
    unattended.credentials = None
    if cluster.etcd_user:
        password = ""
        with suppress(SecretLost):  # the sign-in then fails, and that failure is reported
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

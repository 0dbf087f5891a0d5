"""The etcd credentials of a session."""

from __future__ import annotations

import pytest
from django.contrib.sessions.backends.db import SessionStore

from console.cluster_api.personal_credentials import forget, recall, remember
from console.models import Cluster, EtcdSignIn, PersonalCredentials

CREDENTIALS = PersonalCredentials("vera", "a password")


@pytest.fixture
def key(cluster: Cluster) -> str:
    """The key of a session that has signed in to the cluster."""
    session = SessionStore(None)
    session.create()
    remember(session, cluster, CREDENTIALS)
    return str(session.session_key)


def test_slow_request_does_not_undo_a_sign_out_of_etcd(key: str, cluster: Cluster) -> None:
    slow = SessionStore(key)
    slow["cluster"] = "two"
    assert recall(slow, cluster) == CREDENTIALS
    forget(SessionStore(key), cluster)
    slow.save()
    assert recall(SessionStore(key), cluster) is None


def test_credentials_are_deleted_with_their_session(key: str) -> None:
    assert EtcdSignIn.objects.exists()
    SessionStore(key).flush()
    assert not EtcdSignIn.objects.exists()


def test_sign_in_after_a_form_without_a_page_returns_to_the_referring_page(client, db) -> None:
    job = "/c/local/maintenance/jobs/1"
    response = client.post(f"{job}/abort", headers={"Referer": f"http://host{job}"})
    assert response.url == f"/login?next={job}"

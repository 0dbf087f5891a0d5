"""Requests of one session that run at the same time."""

from __future__ import annotations

import pytest
from django.contrib.sessions.backends.base import UpdateError

from console.web.live import session_of

pytestmark = pytest.mark.django_db


@pytest.fixture
def key() -> str:
    session = session_of("")
    session.update({"etcd:1": "password", "cluster": "one", "message": "a", "state": "b"})
    session.save()
    return str(session.session_key)


def test_slow_request_does_not_undo_the_changes_of_another(key: str) -> None:
    slow, fast = session_of(key), session_of(key)
    slow["cluster"] = "two"
    del slow["state"]
    fast.update({"etcd:1": "", "etcd:2": "another password"})
    del fast["message"]
    fast.save()
    slow.save()
    assert session_of(key).load() == {"etcd:1": "", "etcd:2": "another password", "cluster": "two"}


def test_slow_request_does_not_revive_a_deleted_session(key: str) -> None:
    slow = session_of(key)
    slow["cluster"] = "two"
    session_of(key).flush()
    with pytest.raises(UpdateError):
        slow.save()
    assert not slow.exists(key)

"""An open Watch page stops when its etcd user loses permission, although etcd keeps sending."""

from __future__ import annotations

from contextlib import closing

import pytest
from asgiref.sync import sync_to_async

from console.domain.roles import Role
from console.encryption import encrypt
from console.models import Cluster
from console.pages.watch import consumer
from tests.console.support.accounts import make_account
from tests.console.support.pages import texts
from tests.console.support.sockets import WatchClient, session_of
from tests.console.support.users import as_user

pytestmark = [pytest.mark.integration, pytest.mark.django_db(transaction=True)]


@pytest.fixture
def session(auth_admin, cluster: Cluster) -> str:
    """A session on a connection whose etcd user may read /a/ and /b/, through two roles."""
    auth_admin.role("a", (0, b"/a/", b"/a0"))
    auth_admin.role("b", (0, b"/b/", b"/b0"))
    auth_admin.user("bea", "a", "b")
    auth_admin.enable()
    Cluster.objects.update(etcd_user="bea", etcd_password_encrypted=encrypt("pw"))
    return session_of(make_account("vera", cluster, Role.VIEWER))


def chips(watch: WatchClient) -> list[str]:
    """The newest connection states."""
    newest = watch.text.partition('id="watch-chips"')[2].partition('id="watch-chips"')[0]
    return texts(newest, ".live-chip .live-text")


async def test_watch_stops_each_range_that_its_user_may_no_longer_read(
    session: str, member, monkeypatch
) -> None:
    monkeypatch.setattr(consumer, "PERMISSION_CHECK_SECONDS", 0.05)
    with closing(as_user(member, "root", "root's")) as root:
        put = sync_to_async(lambda key: root.put(key, b"v").header.revision)
        watch = await WatchClient(session, b"/a/", b"/b/").open(await put(b"/start") + 1)
        await watch.until(lambda w: chips(w) == ["live"])

        await sync_to_async(root.revoke_role)("bea", "a")
        await watch.until(lambda w: chips(w) == ["1 of 2 live", "/a/… stopped: permission denied"])
        await put(b"/a/denied")
        permitted = await put(b"/b/permitted")
        await watch.until(lambda w: permitted in w.revisions)
        assert watch.revisions == [permitted]

        await sync_to_async(root.delete_user)("bea")
        await watch.until(lambda w: all("stopped" in chip for chip in chips(w)))
        await watch.close()

"""The console's four main uses, with real processes: three members and `keydeck serve`."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from kvserver.client import Client
from tests.console.support.admin_session import AdminSession
from tests.console.support.pages import select, text_of
from tests.console.support.serving import SECONDS_MAX, console_for
from tests.support.members.clusters import running_cluster
from tests.support.members.servers import KEYDECK, ServerProcess, wait_until

pytestmark = pytest.mark.real_starts


@pytest.fixture(scope="module")
def three(tmp_path_factory) -> Iterator[list[ServerProcess]]:
    with running_cluster(KEYDECK, tmp_path_factory.mktemp("members"), size=3) as members:
        yield members


@pytest.fixture(scope="module")
def admin(three, tmp_path_factory) -> Iterator[AdminSession]:
    directory = tmp_path_factory.mktemp("console")
    with console_for(three, directory) as console, AdminSession(console) as session:
        yield session


@pytest.fixture(scope="module")
def direct(three) -> Iterator[Client]:
    with three[0].client() as client:
        yield client


def test_admin_browses_keys(admin, direct) -> None:
    direct.put("/app/greeting", "good morning")
    assert "greeting" in text_of(admin.page("/keys?prefix=/app/"), "#listing")
    assert "app" in admin.page("/keys/tree", headers={"HX-Request": "true"})
    assert "good morning" in admin.page("/key?key=/app/greeting")


def test_admin_gives_a_new_user_a_new_role(admin, direct) -> None:
    admin.submit("/roles/new", name="readers")
    admin.submit("/users/new", name="reader", signs_in="nothing")
    admin.submit("/user/role?do=grant&user=reader&role=readers")
    admin.submit("/role/grant?name=readers&kind=read&shape=prefix&key=/app/")
    assert list(direct.get_user("reader").roles) == ["readers"]
    assert [permission.key for permission in direct.get_role("readers").perm] == [b"/app/"]
    assert "reader" in text_of(admin.page("/users"), "main")
    assert "readers" in text_of(admin.page("/roles"), "main")


def test_open_overview_shows_that_a_member_has_failed(admin, three) -> None:
    with admin.socket(admin.page("")) as socket:
        wait_until(lambda: "3 of 3 healthy" in socket.recv(SECONDS_MAX), SECONDS_MAX, "health")
        three[2].kill()
        wait_until(lambda: "2 of 3 healthy" in socket.recv(SECONDS_MAX), SECONDS_MAX, "a failure")
        three[2].start()
        wait_until(lambda: "3 of 3 healthy" in socket.recv(SECONDS_MAX), SECONDS_MAX, "its end")


def test_defragmentation_shrinks_the_database_of_a_member(admin, direct) -> None:
    for _ in range(4):
        direct.put("/large", "v" * 1_000_000)
    wait_until(lambda: direct.status().dbSize > 4_000_000, SECONDS_MAX, "the flush")
    direct.compact(direct.delete("/large").header.revision, physical=True)
    before = direct.status()

    assert "Defragment" in text_of(admin.page("/maintenance"), "main")
    job = admin.submit(f"/maintenance/free-space?member={before.header.member_id:x}")
    is_running = "#job[data-state=running]"
    wait_until(lambda: not select(admin.page(job), is_running), SECONDS_MAX, "the job ends", 0.2)
    assert select(admin.page(job), "#job[data-state=done]"), text_of(admin.page(job), "#job")
    assert direct.status().dbSize < before.dbSize / 2

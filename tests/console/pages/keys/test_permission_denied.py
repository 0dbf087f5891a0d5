"""Pages of a connection whose etcd user may read only some keys."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from django.urls import reverse

from console import encryption as secrets
from console.cluster_api import Reader
from console.cluster_api.client_pool import clients
from console.domain.roles import Role
from console.models import Cluster
from kvserver.client.key_ranges import prefix_range
from tests.console.support.accounts import browser_of, make_account
from tests.console.support.pages import states, text_of, texts
from tests.console.support.store import Store
from tests.support.access.clusters import enable_auth
from tests.support.members.clusters import running_cluster
from tests.support.members.servers import ServerProcess, kinds

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module", params=kinds())
def auth_server(request, tmp_path_factory) -> Iterator[ServerProcess]:
    with running_cluster(request.param, tmp_path_factory.mktemp("denied")) as [server]:
        client = server.client()
        Store(client).put(b"/pub/a", b"v")
        enable_auth(client)
        client.close()
        yield server
        clients.close()


@pytest.fixture
def browser(db, auth_server: ServerProcess, tmp_path, settings):
    settings.ENCRYPTION_KEY_FILE = tmp_path / "key"
    secrets._fernet.cache_clear()
    cluster = Cluster.objects.create(
        slug="g",
        name="g",
        endpoints=auth_server.client_url,
        etcd_user="rita",
        etcd_password_encrypted=secrets.encrypt("pw"),
    )
    yield browser_of(make_account("eddie", cluster, Role.EDITOR))
    secrets._fernet.cache_clear()


def test_key_list_explains_a_denied_prefix_and_shows_a_permitted_one(browser) -> None:
    response = browser.get(reverse("keys", args=["g"]), {"prefix": "/other/"})
    assert response.status_code == 403
    assert "denied" in states(response)
    assert "permission denied" in response.text
    assert "rita" in response.text
    assert "/pub/a" in browser.get(reverse("keys", args=["g"]), {"prefix": "/pub/"}).text


def test_edit_form_keeps_its_input_when_the_put_is_denied(browser) -> None:
    response = browser.post(reverse("new_key", args=["g"]), {"key": "/pub/b", "value": "typed"})
    assert response.status_code == 403
    assert "permission denied" in text_of(response, "#failure")
    assert "typed" in response.text


def test_overview_works_with_limited_permissions(browser) -> None:
    response = browser.get(reverse("overview", args=["g"]))
    assert response.status_code == 200
    assert "m0" in response.text


def test_page_explains_when_stored_credentials_cannot_be_decrypted(
    browser, settings, tmp_path
) -> None:
    clients.close()
    settings.ENCRYPTION_KEY_FILE = tmp_path / "another"
    secrets._fernet.cache_clear()
    response = browser.get(reverse("keys", args=["g"]))
    assert response.status_code == 500
    with pytest.raises(secrets.SecretLost) as lost:
        secrets.decrypt(Cluster.objects.get().etcd_password_encrypted)
    assert str(lost.value) in text_of(response, "#error-page")


def test_watch_page_explains_that_permission_is_denied(browser) -> None:
    response = browser.get(reverse("watch", args=["g"]), {"prefix": "/secret/"})
    assert response.status_code == 403
    assert "denied" in states(response)
    response = browser.get(reverse("watch", args=["g"]), {"prefix": "/pub/"})
    assert response.status_code == 200
    assert "/pub/a" in response.text


def test_watch_of_a_denied_range_stops_with_a_reason(browser) -> None:
    feed = Reader(Cluster.objects.get()).feed(
        [(prefix_range(b"/secret/"), 1)], puts=True, deletes=True, kept_max=10
    )
    feed.start()
    [part] = feed.parts
    part.thread.join(20)
    assert (part.connection.state, part.connection.why) == ("stopped", "permission denied")


def test_watch_of_several_ranges_skips_only_the_denied_range(browser) -> None:
    path = reverse("watch", args=["g"]) + "?prefix=/secret/&prefix=/pub/"
    response = browser.get(path)
    assert response.status_code == 200
    assert "/pub/a" in response.text
    assert texts(response, ".range.refused .mono") == ["/secret/…"]


def test_range_history_needs_read_permission_only_on_that_range(browser) -> None:
    """The replay ends even though the sentinel watch on the whole keyspace is denied."""
    response = browser.get(reverse("history", args=["g"]), {"prefix": "/pub/"})
    assert response.status_code == 200
    assert "/pub/a" in response.text
    assert browser.get(reverse("history", args=["g"]), {"prefix": "/other/"}).status_code == 403

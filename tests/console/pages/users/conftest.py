"""A member with users and roles, and a connection to it."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from django.test import Client as Browser

from console import encryption as secrets
from console.cluster_api.client_pool import clients
from console.domain.roles import Role
from console.models import Cluster
from tests.console.support.accounts import browser_of, make_account
from tests.console.support.users import try_to_disable_auth
from tests.support.access.clusters import AuthAdmin
from tests.support.members.clusters import running_cluster
from tests.support.members.servers import KEYDECK, ServerProcess, kinds, wait_until


@pytest.fixture(scope="module", params=kinds())
def kind(request) -> str:
    return request.param


@pytest.fixture(scope="module")
def member(kind: str, tmp_path_factory) -> Iterator[ServerProcess]:
    """A member for the user and role tests of one module."""
    directory = tmp_path_factory.mktemp("users")
    with running_cluster(kind, directory, flags=["--bcrypt-cost=4"]) as [server]:
        yield server
        clients.close()


@pytest.fixture
def key_file(tmp_path, settings) -> Iterator[None]:
    settings.ENCRYPTION_KEY_FILE = tmp_path / "key"
    secrets._fernet.cache_clear()
    yield
    secrets._fernet.cache_clear()


@pytest.fixture
def auth_admin(kind: str, member: ServerProcess) -> Iterator[AuthAdmin]:
    client = member.client()
    admin = AuthAdmin(client)
    admin.clear()
    yield admin
    if kind == KEYDECK:
        assert try_to_disable_auth(member)
    else:  # under load, etcd sometimes rejects a correct password
        wait_until(lambda: try_to_disable_auth(member), 60.0, "authentication is disabled")
    client.close()


@pytest.fixture
def cluster(db: None, member: ServerProcess, auth_admin: AuthAdmin, key_file: None) -> Cluster:
    clients.close()  # connection IDs are reused after a test's rollback
    return Cluster.objects.create(
        slug="one",
        name="one",
        endpoints=member.client_url,
        etcd_user="root",
        etcd_password_encrypted=secrets.encrypt("root's"),
    )


@pytest.fixture
def admin(cluster: Cluster) -> Browser:
    return browser_of(make_account("ada", cluster, Role.ADMIN))

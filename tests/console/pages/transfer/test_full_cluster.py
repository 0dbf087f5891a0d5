"""Deleting keys on a cluster that is over its quota, where etcd 3.4 rejects all transactions."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from console.cluster_api import Writer
from console.cluster_api.client_pool import clients
from console.models import Cluster
from kvserver.admin import batches
from tests.console.support.previews import apply, ask, effect, follow, values
from tests.console.support.store import Store
from tests.support.clusters import running_cluster
from tests.support.servers import ServerProcess, kinds


@pytest.fixture(params=kinds("3.4"))
def member(request, tmp_path) -> Iterator[ServerProcess]:
    with running_cluster(request.param, tmp_path / "cluster") as [member]:
        yield member
        clients.close()


@pytest.fixture
def store(member: ServerProcess) -> Iterator[Store]:
    client = member.client()
    yield Store(client)
    client.close()


@pytest.fixture
def cluster(db: None, member: ServerProcess) -> Cluster:
    return Cluster.objects.create(slug="one", name="one", endpoints=member.client_url)


def test_unchanged_keys_are_deleted_while_the_database_is_full(
    as_editor, cluster, member, put, prefix, monkeypatch
) -> None:
    monkeypatch.setattr(batches, "OPS_MAX", 2)
    revision = put("one few/a few/b many/a many/b many/c")
    stale = [ask(as_editor, "delete_keys", prefix=prefix + name) for name in (b"few/", b"many/")]
    put("few/b many/b", b"theirs")
    clients.close()
    member.terminate()
    member.flags = (*member.flags, "--quota-backend-bytes=1")
    member.start()

    assert not Writer(cluster).delete(prefix + b"one", base_mod_revision=1).is_done
    assert Writer(cluster).delete(prefix + b"one", base_mod_revision=revision).is_done
    results = [apply(as_editor, page) for page in stale]
    assert [effect(result) for result in results] == ["Nothing was changed", "Deleted 2 keys"]
    assert effect(follow(as_editor, results[1], "Undo")) == "Create 2 keys"
    assert (
        effect(apply(as_editor, ask(as_editor, "delete_keys", prefix=prefix))) == "Deleted 3 keys"
    )
    assert values(prefix) == {}

"""Changing keys on a cluster that is over its quota, where etcd 3.4 rejects all transactions."""

from __future__ import annotations

from collections.abc import Iterator

import pytest
from django.urls import reverse

from console.cluster_api import Writer
from console.cluster_api.client_pool import clients
from console.models import Cluster
from console.monitoring.sampler import sampler
from kvserver.admin import batches
from tests.console.support.pages import select, states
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


def exceed_quota(member: ServerProcess) -> None:
    clients.close()
    member.terminate()
    member.flags = (*member.flags, "--quota-backend-bytes=1")
    member.start()


def test_unchanged_keys_are_deleted_while_the_database_is_full(
    as_editor, cluster, member, put, prefix, monkeypatch
) -> None:
    monkeypatch.setattr(batches, "OPS_MAX", 2)
    revision = put("one few/a few/b many/a many/b many/c")
    stale = [ask(as_editor, "delete_keys", prefix=prefix + name) for name in (b"few/", b"many/")]
    put("few/b many/b", b"theirs")
    exceed_quota(member)

    assert not Writer(cluster).delete(prefix + b"one", base_mod_revision=1).is_done
    assert Writer(cluster).delete(prefix + b"one", base_mod_revision=revision).is_done
    results = [apply(as_editor, page) for page in stale]
    assert [effect(result) for result in results] == ["Nothing was changed", "Deleted 2 keys"]
    assert effect(follow(as_editor, results[1], "Undo")) == "Create 2 keys"
    assert (
        effect(apply(as_editor, ask(as_editor, "delete_keys", prefix=prefix))) == "Deleted 3 keys"
    )
    assert values(prefix) == {}


def test_preview_and_result_of_a_write_to_a_full_database_lead_to_maintenance(
    as_editor, cluster, member, put, prefix
) -> None:
    put("a/key")
    page = ask(as_editor, "copy_keys", prefix=prefix + b"a/", target=prefix + b"b/")
    assert "full" not in states(page)
    exceed_quota(member)
    link = f"a[href='{reverse('maintenance', args=['one'])}']"

    result = apply(as_editor, page)
    assert effect(result) == "The database was full"
    assert select(result, f"#job {link}")
    sampler.forget(cluster)
    assert select(follow(as_editor, result, "Resume"), f"[data-state=full] {link}")
    assert "full" not in states(ask(as_editor, "delete_keys", prefix=prefix))

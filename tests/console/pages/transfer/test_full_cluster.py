"""Changing keys on a cluster that rejects transactions: it is over its quota (etcd 3.4), or has a
low --max-txn-ops."""

from __future__ import annotations

import json
from collections.abc import Iterator

import pytest
from django.core.files.uploadedfile import SimpleUploadedFile
from django.urls import reverse

from console.cluster_api import Writer
from console.cluster_api.client_pool import clients
from console.domain.byte_text import show
from console.models import Cluster
from console.monitoring.sampler import sampler
from kvserver.admin import batches
from tests.console.support.pages import select, states
from tests.console.support.previews import apply, ask, effect, follow, upload, values
from tests.console.support.store import Store
from tests.support.members.clusters import running_cluster
from tests.support.members.servers import ServerProcess, kinds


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


def restart_with(member: ServerProcess, flag: str) -> None:
    clients.close()
    member.terminate()
    member.flags = (*member.flags, flag)
    member.start()


@pytest.mark.integration
def test_unchanged_keys_are_deleted_while_the_database_is_full(
    as_editor, cluster, member, put, prefix, monkeypatch
) -> None:
    monkeypatch.setattr(batches, "OPS_MAX", 2)
    revision = put("one few/a few/b many/a many/b many/c")
    stale = [ask(as_editor, "delete_keys", prefix=prefix + name) for name in (b"few/", b"many/")]
    put("few/b many/b", b"theirs")
    restart_with(member, "--quota-backend-bytes=1")

    assert not Writer(cluster).delete(prefix + b"one", base_mod_revision=1).is_done
    assert Writer(cluster).delete(prefix + b"one", base_mod_revision=revision).is_done
    results = [apply(as_editor, page) for page in stale]
    assert [effect(result) for result in results] == ["Nothing was changed", "Deleted 2 keys"]
    assert effect(follow(as_editor, results[1], "Undo")) == "Create 2 keys"
    assert (
        effect(apply(as_editor, ask(as_editor, "delete_keys", prefix=prefix))) == "Deleted 3 keys"
    )
    assert values(prefix) == {}


@pytest.mark.integration
def test_preview_and_result_of_a_write_to_a_full_database_lead_to_maintenance(
    as_editor, cluster, member, put, prefix
) -> None:
    put("a/key")
    page = ask(as_editor, "copy_keys", prefix=prefix + b"a/", target=prefix + b"b/")
    assert "full" not in states(page)
    restart_with(member, "--quota-backend-bytes=1")
    link = f"a[href='{reverse('maintenance', args=['one'])}']"

    result = apply(as_editor, page)
    assert effect(result) == "The database was full"
    assert select(result, f"#job {link}")
    sampler.forget(cluster)
    assert select(follow(as_editor, result, "Resume"), f"[data-state=full] {link}")
    assert "full" not in states(ask(as_editor, "delete_keys", prefix=prefix))


@pytest.mark.integration
def test_restore_into_a_full_database_is_resumed_after_its_source_is_compacted(
    as_editor, member, store, put, prefix
) -> None:
    revision = put("a b c", b"only copy")
    before = values(prefix)
    store.client.delete(prefix, prefix=True)
    page = ask(as_editor, "restore_keys", prefix=prefix, revision=revision)
    restart_with(member, "--quota-backend-bytes=1")
    result = apply(as_editor, page)
    assert effect(result) == "The database was full"

    restart_with(member, "--quota-backend-bytes=0")
    with member.client() as client:
        client.compact(client.revision())
        for alarm in client.list_alarms().alarms:
            client.disarm_alarm(alarm.memberID, alarm.alarm)
    apply(as_editor, follow(as_editor, result, "Resume"))
    assert values(prefix) == before


@pytest.mark.integration
def test_change_over_a_lowered_txn_limit_is_resumed_in_batches(as_editor, member, put, prefix):
    put("a/1 a/2 a/3 a/4 a/5")
    restart_with(member, "--max-txn-ops=3")
    page = ask(as_editor, "move_keys", prefix=prefix + b"a/", target=prefix + b"b/")
    result = apply(as_editor, page)
    assert "atomic" in states(page)
    assert effect(result) == "Nothing was changed"
    page = follow(as_editor, result, "Resume")
    assert "in-batches" in states(page)
    assert effect(apply(as_editor, page)) == "Moved 5 keys"


@pytest.mark.integration
def test_import_keeps_folders_whole_in_smaller_transactions(
    as_editor, cluster, member, store, prefix
) -> None:
    restart_with(member, "--max-txn-ops=100")
    router = dict.fromkeys("abcdefg", 1)
    data = json.dumps({f"{show(prefix)}r{number}": router for number in range(40)}).encode()
    assert effect(apply(as_editor, upload(as_editor, data, "json"))) == "Created 280 keys"
    keys = store.client.iterate(prefix)
    assert len({(kv.key.rpartition(b"/")[0], kv.mod_revision) for kv in keys}) == 40


@pytest.mark.integration
def test_import_in_smaller_transactions_deletes_only_after_it_has_written(
    as_editor, cluster, member, put, store, prefix, monkeypatch
) -> None:
    """The member refuses the first batch. The job then splits the second without sending it."""
    monkeypatch.setattr(batches, "OPS_MAX", 8)
    restart_with(member, "--max-txn-ops=4")
    for names in ("a/1 a/2 b/1 b/2", "kept/1 kept/2 kept/3", "kept/4 kept/5"):
        put(names)
    folders = {f"new{number}": {"1": "v", "2": "v"} for number in range(6)}
    data = json.dumps({"kept": dict.fromkeys("12345", "v"), **folders}).encode()
    file = SimpleUploadedFile("keys.json", data)
    apply(as_editor, ask(as_editor, "import_keys", file=file, prefix=prefix, deletes="on"))

    written = [kv.mod_revision for kv in store.client.iterate(prefix + b"new")]
    assert len(written) == 12 and written == sorted(written)
    assert len(values(prefix)) == 17
    assert len(list(store.client.iterate(prefix, revision=written[-1]))) == 21

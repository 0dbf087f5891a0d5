"""How kvctl's history commands compare values."""

from __future__ import annotations

import base64
import gzip
import json
import os
import re
import shlex
from pathlib import Path

import pytest

from kvserver.admin.kubernetes_objects.objects import encode
from kvserver.client import Put
from kvserver.proto import rpc_pb2
from kvserver.storage.backend.record_size import PAGE_BYTES
from tests.console.support import shapes
from tests.support.members.servers import keydeck_server, running, wait_until
from tests.tools.cli.calling import call

pytestmark = pytest.mark.integration

KEYS = 400_000 // PAGE_BYTES


def put(done, key: str, value: bytes) -> int:
    return json.loads(done("put", key, "-w", "json", stdin=value))["header"]["revision"]


@pytest.mark.parametrize(
    ("before", "after", "line"),
    [
        (shapes.deployment(3), shapes.deployment(5), "spec.replicas: 3 → 5"),
        (shapes.patroni_member(7), shapes.patroni_member(9), "xlog_location: 7 → 9"),
        (b'{"a":1}', b'{"a": 1}', "\\ Only the formatting changed"),
    ],
    ids=["kubernetes", "json", "formatting"],
)
def test_diff_names_the_changed_field(done, before, after, line) -> None:
    revision = put(done, "field", before)
    put(done, "field", after)
    assert done("diff", f"--from-rev={revision}", "field").splitlines()[2:] == [line]


def test_diff_hides_the_values_of_a_kubernetes_secret(done) -> None:
    for text in ("b2xk", "bmV3"):
        secret = {"apiVersion": "v1", "kind": "Secret", "data": {"a": text, "b": "b2xk"}}
        revision = put(done, "secret", encode(secret))
    [line] = done("diff", f"--from-rev={revision - 1}", "secret").splitlines()[2:]
    assert line.startswith("data.a: ") and "bmV3" not in line


def test_history_names_the_changed_field_of_a_long_value(done) -> None:
    for location in (7, 9):
        put(done, "long", shapes.patroni_member(location))
    assert done("history", "long").splitlines()[0].endswith("xlog_location: 7 → 9")


@pytest.mark.parametrize(("key", "shape"), [("db", b'{"pwd":"%b"}'), ("db/password", b"%b")])
def test_diff_history_and_undelete_mask_the_same_secrets(done, key, shape) -> None:
    revision = put(done, key, shape % b"hunter1")
    put(done, key, shape % b"hunter2")
    for output in (done("diff", f"--from-rev={revision}", key), done("history", key)):
        assert "hidden text changed" in output
        assert "hunter" not in output
    done("del", key)
    assert "hunter" not in done("undelete", key)


@pytest.mark.parametrize(("key", "shape"), [("all", b'{"pwd":"%b"}'), ("all/password", b"%b")])
def test_show_secrets_turns_off_the_masks_of_every_command(done, key, shape) -> None:
    revision = put(done, key, shape % b"hunter1")
    put(done, key, shape % b"hunter2")
    diff = ("diff", f"--from-rev={revision}", key)
    for command in (diff, (*diff, "--raw"), ("history", key)):
        output = done(*command, "--show-secrets")
        assert "hunter1" in output and "hunter2" in output
    entry = json.dumps({"key": key, "value": (shape % b"hunter3").decode()}).encode()
    preview = ("import", "--format=ndjson", "--dry-run", "--diff")
    assert "hunter" not in done(*preview, stdin=entry)
    assert "hunter3" in done(*preview, "--show-secrets", stdin=entry)
    done("del", key)
    assert "hunter2" in done("undelete", key, "--show-secrets")


def test_value_with_too_much_compressed_data_is_not_searched_or_shown(done) -> None:
    texts = (os.urandom(1000).hex().encode() + b" a" * 25_000 for _ in range(100))
    parts = [base64.b64encode(gzip.compress(text)) for text in texts]
    revision = put(done, "packed", b"small")
    put(done, "packed", b"password: hunter2\nparts: " + b" ".join(parts))
    newest, oldest = done("history", "packed").splitlines()
    assert newest.endswith("kB: too much compressed data to summarize")
    assert oldest.endswith('"small"')
    difference = done("diff", f"--from-rev={revision}", "packed").splitlines()[2:]
    assert difference == ["\\ Too much compressed data to compare"]


def test_diff_compares_compressed_values_that_are_too_large_for_history(done) -> None:
    for replicas in (3, 5):
        document = json.dumps({"notes": "." * 400_000, "replicas": replicas})
        revision = put(done, "large", gzip.compress(document.encode()))
    assert "too much compressed data" in done("history", "large")
    assert done("diff", f"--from-rev={revision - 1}", "large").endswith("replicas: 3 → 5\n")


def test_history_names_the_changed_field_of_a_compressed_value(done) -> None:
    for replicas in (3, 5):
        document = json.dumps({"notes": "." * 100_000, "replicas": replicas})
        put(done, "gzip", gzip.compress(document.encode()))
    assert done("history", "gzip").splitlines()[0].endswith("replicas: 3 → 5")


def test_undelete_that_does_not_fit_names_the_export(tmp_path: Path, monkeypatch) -> None:
    monkeypatch.chdir(tmp_path)
    server = keydeck_server(tmp_path / "data", flags=["--quota-backend-bytes=4000000"])
    with running(server), server.client() as client:
        endpoint = f"--endpoints={server.endpoint}"
        for batch in range(6):  # each value needs a whole page
            client.txn([], [Put(f"/a/{batch}/{n}", bytes(PAGE_BYTES // 2)) for n in range(KEYS)])
        deleted_at = client.delete("/a/", prefix=True).header.revision
        wait_until(lambda: client.status().dbSizeInUse > 2_300_000, 60, "a flush")
        refusal = call(endpoint, "undelete", "/a/", "--prefix", "--yes").err
        assert "nothing was restored" in refusal and client.revision() == deleted_at
        export = shlex.split(refusal.split("`")[1])[1:]
        call(endpoint, *export)
        assert Path("deleted.ndjson").read_text().count("/a/") >= 6 * KEYS

        alarm = rpc_pb2.AlarmRequest(action="ACTIVATE", alarm="NOSPACE", memberID=1)
        client.write(lambda stubs: stubs.maintenance.Alarm, alarm, 60)
        failure = call(endpoint, "undelete", "/a/0/", "--prefix", "--yes").err
        assert f"0 of {KEYS} keys were written" in failure and "kvctl export --rev" in failure
        assert "Compact" not in failure


def test_undelete_advice_keeps_existing_keys_and_restores_leased_ones(
    tmp_path: Path, monkeypatch
) -> None:
    monkeypatch.chdir(tmp_path)
    with running(keydeck_server(tmp_path / "data")) as server, server.client() as client:
        endpoint = f"--endpoints={server.endpoint}"
        client.txn([], [Put(key, "old") for key in ("/a/changed", "/a/recreated")])
        client.put("/a/deleted", "old", lease=client.grant_lease(3600).ID)
        client.delete("/a/deleted", "/a/z")
        client.txn([], [Put("/a/changed", "new"), Put("/a/recreated", "new")])
        alarm = rpc_pb2.AlarmRequest(action="ACTIVATE", alarm="NOSPACE", memberID=1)
        client.write(lambda stubs: stubs.maintenance.Alarm, alarm, 60)
        failure = call(endpoint, "undelete", "/a/", "--prefix", "--yes", "--leased=attach").err
        client.disarm_alarm(1, rpc_pb2.NOSPACE)
        for command in re.findall("`kvctl (.*?)`", failure):
            assert call(endpoint, *shlex.split(command), stdin=b"\n").code == 0
        assert [kv.value for kv in client.iterate("/a/")] == [b"new", b"old", b"new"]

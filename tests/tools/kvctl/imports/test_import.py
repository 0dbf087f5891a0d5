"""`kvctl import` makes a prefix equal to a file, and deletes nothing by mistake."""

from __future__ import annotations

import io
import json
from collections.abc import Iterator
from pathlib import Path

import pytest

from kvserver.admin.batches import OPS_MAX
from kvserver.admin.imports.key_files import (
    KeyFileError,
    encode_error,
    encode_partial,
    read_entries,
)
from kvserver.client import Client
from kvserver.proto import kv_pb2
from kvserver.tools.kvctl import files

pytestmark = pytest.mark.integration

BEFORE = {"/app/a": "1", "/app/old": "2", "/app-eu/a": "3", "/app": "4"}
ENTRY = b'{"key": "/app/a", "value": "new"}\n'


@pytest.fixture
def client(server) -> Iterator[Client]:
    with server.client() as client:
        for kv in list(client.iterate(b"/")):
            client.delete(kv.key)
        for key, value in BEFORE.items():
            client.put(key, value)
        yield client


def contents(client: Client) -> dict[str, str]:
    return {kv.key.decode(): kv.value.decode() for kv in client.iterate(b"/")}


def test_prune_deletes_in_the_same_transaction_and_keeps_leases_and_neighbors(client, done) -> None:
    lease = done("lease", "grant", "600").split()[1]
    done("put", "/app/lock", "held", f"--lease={lease}")
    revision = client.revision()
    words = ("import", "--prefix=/app", "--prune=/app")
    output = done(*words, "--yes", stdin=b'{"a": 5, "/b": {"c": true}}')
    assert output == (
        "~ /app/a\n+ /app/b/c\n- /app/old\n1 new, 1 changed, 1 deleted\n2 keys stored, 1 deleted\n"
    )
    kept = {"/app-eu/a": "3", "/app": "4", "/app/lock": "held"}
    assert contents(client) == kept | {"/app/a": "5", "/app/b/c": "true"}
    assert client.revision() == revision + 1
    done(*words, "--dry-run", "--exit-code", stdin=b'{"a": 5, "b/c": true}')


@pytest.mark.parametrize(
    ("options", "data", "message"),
    [
        ("--prune=/app/", b"", "has no keys"),
        ("--dry-run --exit-code", b"", "has no keys"),
        (
            "--prefix=/app/ --prune=/app/",
            b'{"message": "404"}',
            "2 of 2 keys under /app/, which is more than half",
        ),
        ("--prefix=/ --prune=/", b'{"a": 1, "old": 2}', "2 in /app/, 1 in /, 1 in /app-eu/"),
        ("--prefix=/app/ --prune=/app/ --expect-deletions=3", b'{"b": 1}', "but you expect 3"),
        ("--prune=/app/ --expect-deletions=0", ENTRY, "but you expect 0"),
        ("--prefix=/app//", ENTRY, "empty folder name"),
        ("--prefix --dry-run", ENTRY, "got the option --dry-run"),
        ("--prune=/app/a/ --prefix=/app/", ENTRY, "no key under /app/a/"),
        ("--prune=/app", b'{"/app-eu/a": "x"}', "no key under /app/"),
        ("--prune=", ENTRY, "--prune can't be empty"),
        ("--prefix=", ENTRY, "--prefix can't be empty"),
        ("--prune=/ --prefix=/app/", ENTRY, "must be inside --prefix /app/"),
        ("--prune=/app/ --only-new", ENTRY, "can't be combined"),
        ("--prune=/app/", ENTRY + encode_error("gone", "ndjson"), "not complete"),
        ("--prune=/app/", encode_partial("limited", "ndjson") + ENTRY, "partial: limited"),
        ("--prefix=/app/", b'{"a": "x", "/a": "y"}', "duplicate key '/app/a'"),
        ("--exit-code", ENTRY, "needs --dry-run"),
        ("--prefix=/app/", b'{"a": 2, "z": "%b"}' % (b"v" * 1_600_000), "/app/z (1,600,000 bytes)"),
        ("--prefix=/app", b'{"/app/a": 5}', "already a full name"),
        ("--format=yaml", ENTRY * 2, "--format ndjson"),
        ("--prune=/app/ --dry-run --exit-code", b'{"/app/a": 1}', "the cluster differs"),
    ],
    ids=range(22),
)
def test_refused_import_changes_nothing(client, kvctl, options, data, message) -> None:
    result = kvctl("import", "--yes", *options.split(), stdin=data)
    assert result.code and message in result.err
    assert contents(client) == BEFORE


@pytest.mark.parametrize("answer", [b"", b"\n", b"y\n"])
def test_prune_needs_an_explicit_yes(client, kvctl, tmp_path: Path, answer: bytes) -> None:
    (tmp_path / "keys").write_bytes(ENTRY)
    result = kvctl("import", str(tmp_path / "keys"), "--prune=/app/", stdin=answer)
    assert ("add --yes" in result.err) == (answer == b"")
    assert (contents(client) == BEFORE) == (answer != b"y\n")


def test_key_that_has_gained_a_lease_is_drift(client, kvctl, done) -> None:
    done("put", "/app/a", "new", f"--lease={done('lease', 'grant', '600').split()[1]}")
    result = kvctl("import", "--dry-run", "--exit-code", stdin=ENTRY)
    assert result.code == 1 and "is deleted when the lease ends" in result.out
    exported = done("export", "/app/").encode()
    done("import", "--dry-run", "--exit-code", stdin=exported)


def test_prune_replaces_all_keys_if_their_number_is_stated(client, done) -> None:
    words = ("import", "--prefix=/new", "--prune=/new", "--yes")
    done(*words, stdin=b'{"a": 1}')
    for _ in range(2):
        done(*words, "--expect-deletions=1", stdin=b'{"b": 2}')
    assert contents(client) == BEFORE | {"/new/b": "2"}


@pytest.mark.parametrize("separator", ["/", ":"])
def test_export_of_one_folder_does_not_prune_a_small_neighbor(client, kvctl, done, separator):
    top, prod, stage = (name.replace("|", separator) for name in ("/w|", "/w|prod|", "/w|stage|"))
    for key in (prod + "a", prod + "b", prod + "c", stage + "a"):
        client.put(key, "1")
    data = done("export", prod).encode()
    client.put(prod + "new/rule", "1")
    before = contents(client)
    refused = kvctl("import", f"--prune={top}", "--yes", stdin=data)
    assert refused.code and f"the file describes only {prod}." in refused.err
    assert contents(client) == before
    assert "1 deleted" in done("import", f"--prune={prod}", "--yes", stdin=data)


@pytest.mark.parametrize("neighbor", ["/w/db/a", "/w/zoo/a"])
def test_obsolete_key_does_not_hide_the_deletion_of_a_neighbor(client, kvctl, done, neighbor):
    for key in ("/w/web/a", "/w/web/b", "/w/web/c"):
        client.put(key, "1")
    data = done("export", "/w/web/").encode()
    for key in (neighbor, "/w/web/obsolete"):
        client.put(key, "1")
    refused = kvctl("import", "--prune=/w/", "--yes", stdin=data)
    assert refused.code and "the file describes only /w/web/." in refused.err
    assert neighbor in contents(client)


def test_export_without_keys_does_not_replace_a_file(client, kvctl, done, tmp_path) -> None:
    path = tmp_path / "keys.yaml"
    done("export", "/app/", f"--output={path}")
    data = path.read_bytes()
    refused = kvctl("export", "/apq/", f"--output={path}")
    assert refused.code and "was not replaced" in refused.err and path.read_bytes() == data


def test_yaml_in_latin_1_is_refused_with_its_line(client, kvctl) -> None:
    data = "".join(f"/key{n}: 1\n" for n in range(5000)) + "/city: Köln\n/last: 1\n"
    error = kvctl("import", "--format=yaml", "--yes", stdin=data.encode("latin-1")).err
    assert "line 5001: " in error and "UTF-8" in error


@pytest.mark.parametrize("kind", ["ndjson", "yaml"])
def test_export_that_ends_early_is_refused(client, kvctl, done, kind: str) -> None:
    data = done("export", "/app/", f"--format={kind}").encode()
    cut = data[: data.rindex(b"\n", 0, data.index(b"/app/old")) + 1]
    words = ("import", f"--format={kind}", "--yes")
    assert "ends early" in kvctl(*words, "--prune=/app/", stdin=cut).err
    other = done("export", "/app-eu/", f"--format={kind}").encode()
    assert "ends early" in kvctl(*words, "--prune=/app/", stdin=cut + other).err
    assert kvctl(*words, "--prune=/app/", stdin=cut[:-3] + other).code
    done(*words, "--prune=/app/", stdin=data + other)
    assert "ends early" in kvctl(*words, stdin=cut).err
    done(*words, "--prune=/app/", stdin=data)
    assert contents(client) == BEFORE


def test_prune_keeps_the_keys_of_hidden_files_that_exist(client, done, tmp_path: Path) -> None:
    for name in ("a", "web/.htpasswd", ".ssh/config"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text("1")
    kept = ["/app/.ssh/config", "/app/a", "/app/web/.htpasswd"]
    for key in (*kept, "/app/.gone", "/app/.ssh2"):
        client.put(key, "1")
    done("import", str(tmp_path), "--prefix=/app", "--prune=/app", "--yes")
    assert [key for key in contents(client) if key.startswith("/app/")] == kept


def test_large_import_deletes_last(client, done) -> None:
    data = json.dumps({"/app/a": "1"} | {f"/app/z{n}": "" for n in range(OPS_MAX)}).encode()
    revision = client.revision()
    done("import", "--prune=/app/", "--yes", stdin=data)
    assert client.get("/app/old", revision=revision + 1) and not client.get("/app/old")


def test_change_just_below_the_request_limit_is_atomic(client, done) -> None:
    revision = client.revision()
    done("import", "--yes", stdin=json.dumps(dict.fromkeys(("/x", "/y"), "v" * 786_000)).encode())
    assert client.revision() == revision + 1


def test_diff_masks_secrets_and_the_preview_warns_about_broken_json(client, done) -> None:
    client.put("/app/password", "old-secret")
    client.put("/app/token", "deleted-secret")
    client.put("/app/limits", '{"timeout": 800}')
    data = {"a": "7", "password": "new-secret", "limits": '{"timeout": 800,,}'}
    options = ("--prefix=/app/", "--prune=/app/", "--diff", "--dry-run")
    output = done("import", *options, stdin=json.dumps(data).encode())
    assert "~ /app/a\n    1 → 7\n" in output and "- /app/old\n    -2\n" in output
    assert "! /app/limits: invalid JSON in line 1" in output
    assert "-secret" not in output


def test_directory_has_one_key_for_each_visible_file(client, done, tmp_path: Path) -> None:
    for name in ("a", "db/host", ".git/config", "db/.swp"):
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text("x\n")
    (tmp_path / "link").symlink_to("a")
    done("import", str(tmp_path), "--prefix=/new", "--yes")
    assert contents(client) == BEFORE | dict.fromkeys(("/new/a", "/new/db/host", "/new/link"), "x")


@pytest.mark.parametrize("target", ["../outside", ".", "missing"])
def test_directory_with_another_kind_of_link_is_refused(client, kvctl, tmp_path, target) -> None:
    (tmp_path / "outside").write_text("private")
    (tmp_path / "keys").mkdir()
    (tmp_path / "keys/link").symlink_to(target)
    result = kvctl("import", str(tmp_path / "keys"), "--prefix=/app", "--yes")
    assert "link is a link" in result.err and contents(client) == BEFORE


def test_del_of_two_keys_needs_the_range_option(client, kvctl, done) -> None:
    for words, stdin in (("del /app/a /app/z", b""), ("txn", b"\ndel /app/a /app/z\n\n\n")):
        refused = kvctl(*words.split(), stdin=stdin)
        assert refused.code and "add --range" in refused.err and contents(client) == BEFORE
    assert done("del", "/app/a", "/app/z", "--range") == "2\n"


def test_interrupted_export_to_a_pipe_cannot_be_imported(kvctl, monkeypatch) -> None:
    def interrupted(*arguments: object) -> Iterator[kv_pb2.KeyValue]:
        yield kv_pb2.KeyValue(key=b"a")
        raise files.CommandFailed("failed")

    monkeypatch.setattr(files, "all_keys", interrupted)
    with pytest.raises(KeyFileError, match="line 2: this export is not complete"):
        list(read_entries(io.BytesIO(kvctl("export", "a").out.encode()), "ndjson"))

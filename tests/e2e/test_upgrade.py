"""The current server and console start on the data directories of all releases."""

from __future__ import annotations

import json
from collections.abc import Iterator
from contextlib import ExitStack, closing
from pathlib import Path
from typing import Any

import grpc
import pytest

from kvserver.backup import open_target, read_catalog, read_keys, verify
from kvserver.client import Client
from kvserver.client.key_ranges import prefix_range
from kvserver.proto import changes_pb2, clients_pb2
from kvserver.proto import rpc_pb2 as rpc
from kvserver.tools.kvutl.main import run as kvutl
from tests.console.support.pages import select
from tests.console.support.serving import ServeProcess
from tests.fixtures.releases import (
    PASSWORD,
    SECONDS_MAX,
    Visitor,
    backup_directories,
    describe,
    releases,
    serialized,
    token_of,
    unpack,
    unpack_data,
)
from tests.support import grpc_stubs as services
from tests.support.members.servers import KEYDECK_COMMAND, keydeck_server, running, wait_until

WITHOUT_AUTHORS = {"e3f63ad7"}

each_release = pytest.mark.parametrize("release", releases("data"))


@pytest.fixture
def expected(release: str, tmp_path: Path) -> dict[str, Any]:
    return unpack_data(release, tmp_path)


@pytest.fixture
def snapshot(expected: dict[str, Any], tmp_path: Path) -> str:
    """The name of the release's snapshot. The console may add another, if its schedule is due."""
    stored = tmp_path.glob("data/snapshots/**/*.db")
    [path] = (path for path in stored if "continuous" not in path.relative_to(tmp_path).parts)
    return path.name


@pytest.fixture
def console(snapshot: str, tmp_path: Path) -> Iterator[ServeProcess]:
    process = ServeProcess(tmp_path / "data", member=KEYDECK_COMMAND)
    with process.database() as database:
        database.execute("UPDATE console_cluster SET endpoints = ?", [process.client_url])
    try:
        process.start()
        yield process
    finally:
        process.stop()
    assert "Traceback" not in process.output()


@each_release
def test_member_keeps_its_keys_history_leases_users_and_authors(
    release: str, expected: dict[str, Any], tmp_path: Path
) -> None:
    directory = tmp_path / "data" / "member"
    before = expected["member"]
    with running(keydeck_server(directory, name="keydeck")) as member, member.channel() as channel:
        assert describe(channel) == before
        kv = services.KVStub(channel)
        with pytest.raises(grpc.RpcError, match="required revision has been compacted"):
            kv.Range(rpc.RangeRequest(key=b"key/01", revision=before["compact_revision"] - 1))
        if release not in WITHOUT_AUTHORS:
            assert author_of(channel, before["compact_revision"]).address.startswith("127.0.0.1")

        [[lease_id, _, _]] = before["leases"]
        services.LeaseStub(channel).LeaseRevoke(rpc.LeaseRevokeRequest(ID=lease_id))
        left = kv.Range(rpc.RangeRequest(key=b"leased"))
        assert (left.count, left.header.revision) == (0, before["revision"] + 1)

        auth = services.AuthStub(channel)
        auth.UserAdd(rpc.AuthUserAddRequest(name="root", password="root"))
        auth.UserGrantRole(rpc.AuthUserGrantRoleRequest(user="root", role="root"))
        auth.AuthEnable(rpc.AuthEnableRequest())
        assert auth.Authenticate(rpc.AuthenticateRequest(name="reader", password=PASSWORD)).token
    assert kvutl(["check", str(directory)]) == 0


@pytest.mark.parametrize("release", releases("forced"))
def test_member_after_a_forced_start_keeps_its_data_and_its_revision(
    release: str, tmp_path: Path
) -> None:
    unpack("forced", release, tmp_path)
    before = json.loads((tmp_path / "expected.json").read_text())["member"]
    assert before["revision"] > 2**32, "the forced start has raised the revision"
    server = keydeck_server(tmp_path / "data" / "member", name="keydeck")
    with running(server) as member, member.channel() as channel:
        assert describe(channel) == before


@pytest.mark.parametrize("release", releases("restored"))
def test_restored_member_raises_its_revision_at_its_first_start(
    release: str, tmp_path: Path
) -> None:
    unpack("restored", release, tmp_path)
    before = json.loads((tmp_path / "expected.json").read_text())["unstarted"]
    server = keydeck_server(tmp_path / "data" / "unstarted", name="keydeck")
    with running(server) as member, member.channel() as channel:
        found = services.KVStub(channel).Range(rpc.RangeRequest(key=b"\0", range_end=b"\0"))
    assert serialized(found.kvs) == before["keys"]
    assert found.header.revision > 2**32


@pytest.mark.parametrize("release", releases("restored"))
def test_restored_member_keeps_its_raised_revision_and_the_last_use_of_users(
    release: str, tmp_path: Path
) -> None:
    unpack("restored", release, tmp_path)
    before = json.loads((tmp_path / "expected.json").read_text())
    assert before["member"]["revision"] > 2**32 and all(before["last_use"].values())
    member = keydeck_server(tmp_path / "data" / "member", name="keydeck")
    with ExitStack() as stack:
        member.spawn()  # `start` waits for a read, which authentication refuses
        stack.callback(member.terminate)
        wait_until(lambda: "ready to serve" in member.log(), SECONDS_MAX, "the member")
        channel = stack.enter_context(member.channel())
        root = token_of(channel, "root")
        used = services.ClientsStub(channel).LastUse(clients_pb2.LastUseRequest(), metadata=root)
        assert {"since": used.since, "reader": used.times["reader"]} == before["last_use"]
        services.AuthStub(channel).AuthDisable(rpc.AuthDisableRequest(), metadata=root)
        assert describe(channel) == before["member"]


def author_of(channel: grpc.Channel, revision: int) -> changes_pb2.Author:
    service = changes_pb2.DESCRIPTOR.services_by_name["Changes"]
    request = changes_pb2.AuthorsRequest(revisions=[revision])
    answer = channel.unary_unary(f"/{service.full_name}/Authors")(request.SerializeToString())
    [author] = changes_pb2.AuthorsResponse.FromString(answer).authors
    return author


@each_release
def test_console_shows_its_data_and_continues_its_jobs(
    console: ServeProcess, expected: dict[str, Any], snapshot: str
) -> None:
    assert console.password is None, "an account exists"
    with closing(Visitor(console.base)) as admin:
        assert "key/01" in admin.open("/c/local/keys?prefix=key/")
        assert "greeting" in admin.open("/audit")
        assert "viewer" in admin.open("/accounts")
        assert "Other é" in admin.open("/clusters")
        admin.open("/alerts/recipients")
        admin.open("/c/local/maintenance")
        check_snapshot(console, admin, snapshot)
        with Client([console.client_url]) as client:
            if "backup" in expected:
                check_backup(console, client, expected["backup"])
            if "jobs" in expected:
                check_jobs(console, admin, client, expected["jobs"])
            if "import" in expected:
                check_import(console, admin, client, expected["import"])


def check_snapshot(console: ServeProcess, admin: Visitor, name: str) -> None:
    listing = admin.open("/c/local/maintenance/snapshots")
    anchors = select(listing, f'tr:has(th[title*="{name}"]) a[href*="/browse?"]')
    [link] = {anchor["href"] for anchor in anchors}
    admin.post(link, file=link.partition("file=")[2])
    console.wait_until(lambda: "key/01" in admin.open(link))


def check_backup(console: ServeProcess, client: Client, backed_up: dict[str, Any]) -> None:
    """Check that the continuous backup resumes, and still has the old release's last state."""
    [directory] = backup_directories(console.data_dir)
    target = open_target(str(directory))
    revision = client.put("after the upgrade", "1").header.revision
    console.wait_until(lambda: read_catalog(target).newest().last_revision == revision)
    catalog = read_catalog(target)
    assert len(catalog.periods) == 1
    verify(catalog.find())
    old = read_keys(catalog.find(revision=backed_up["revision"]), prefix_range(b""))
    assert serialized(old) == backed_up["keys"]


def check_import(console: ServeProcess, admin: Visitor, client: Client, preview: str) -> None:
    """Check that an import still waits for its deletions to be accepted, and that it writes nothing
    after another client has added an item to its list."""
    assert "until you accept the changes" in admin.open(preview)
    client.put("/imported/list/2", "c")
    [accept] = select(admin.page, "button[name=include]")
    [form] = select(admin.page, ".differences")
    admin.submit(str(form["action"]), include=str(accept["value"]))
    admin.apply()
    with console.database() as database:
        finished = "SELECT steps FROM console_job WHERE kind = 'import' AND state = 'done'"
        console.wait_until(lambda: bool(database.execute(finished).fetchall()))
        [(steps,)] = database.execute(finished)
    # The deletions are skipped with the list, because their folder is numbered from 0.
    skipped = ["/imported/list/0", "/imported/list/1", "/imported/0000"]
    assert json.loads(steps)[0]["skipped"][:3] == skipped
    assert len(list(client.iterate("/imported/"))) == 31


def check_jobs(console: ServeProcess, admin: Visitor, client: Client, jobs: dict[str, Any]) -> None:
    def folder(prefix: str) -> dict[str, str]:
        return {kv.key.decode()[len(prefix) :]: kv.value.decode() for kv in client.iterate(prefix)}

    def numbered(count: int) -> dict[str, str]:
        return {f"{number:04}": str(number) for number in range(count)}

    def apply(page: str) -> str:
        """Apply the preview to which a page leads, and return the page of the finished job."""
        admin.open(page)
        # On a slow machine, a job computes the preview. Its page then redirects there.
        console.wait_until(lambda: admin.open(admin.path) and "/preview/" in admin.path)
        admin.apply()
        with console.database() as database:
            newest = "SELECT state FROM console_job ORDER BY id DESC"
            console.wait_until(lambda: database.execute(newest).fetchall()[0] == ("done",))
        return admin.path

    finished = f"/c/local/keys/jobs/{jobs['finished']}"
    page = admin.open(finished)
    assert "Delete /deleted/" in page and f"{finished}/undo" in page
    apply(f"{finished}/undo")
    assert folder("/deleted/") == numbered(3)

    if "undone" in jobs:
        undone = f"/c/local/keys/jobs/{jobs['undone']}"
        page = admin.open(undone)
        assert "Delete /undone/" in page and "Undo started" in page
        assert "There is nothing to restore" in admin.open(f"{undone}/undo")

    apply(jobs["preview"])
    assert (folder("/draft/"), folder("/final/")) == ({}, numbered(3))

    interrupted = f"/c/local/keys/jobs/{jobs['interrupted']}"
    assert folder("/old/") and folder("/new/")
    console.wait_until(lambda: f"{interrupted}/resume" in admin.open(interrupted))
    resumed = apply(f"{interrupted}/resume")
    assert (folder("/old/"), folder("/new/")) == ({}, numbered(1000))
    apply(f"{resumed}/undo")
    assert (folder("/old/"), folder("/new/")) == (numbered(1000), {})

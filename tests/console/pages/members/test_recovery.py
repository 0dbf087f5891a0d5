"""Which data and which steps the console recommends after the quorum is lost."""

from __future__ import annotations

import hashlib
import os
import shlex
import subprocess
import time
from dataclasses import replace

import pytest
from django.urls import reverse

from console.domain.backups.archive import Archive
from console.domain.roles import Role
from console.jobs.backups.snapshot_job import source
from console.models import Cluster, Snapshot
from console.monitoring.sampler import Poll, sampler
from console.pages.members.views import _start_commands
from kvserver.admin.health.diagnosis import diagnose
from kvserver.admin.health.facts import Cause, Observation, Server
from kvserver.admin.health.membership_plan import start_flags
from kvserver.errors import DISK_STALLED
from kvserver.storage.bbolt.backup_file import open_backup
from kvserver.storage.bbolt.bump import ClockBump
from kvserver.storage.bbolt.status import image_status
from tests.console.support.pages import links, select, states, text_of, texts
from tests.storage.bbolt.images import revision as revision_key
from tests.storage.bbolt.images import store_image
from tests.support.members.observations import health_of, responding, silent
from tests.support.members.servers import PROGRAMS
from tests.support.programs.etcd_binaries import etcd_release
from tests.support.storage.snapshots import key_value

OLD, NEW = responding(1, leader_id=0), responding(2, leader_id=0, raft_index=101)
LOST = [silent(number) for number in (3, 4, 5)]


@pytest.fixture(autouse=True)
def snapshots_have_files(monkeypatch) -> None:
    monkeypatch.setattr(Archive, "has", lambda archive, file: True)


@pytest.fixture
def page_for(as_viewer, monkeypatch):
    def get(health, query=""):
        monkeypatch.setattr(sampler, "poll", lambda cluster: Poll(health, {}, {}))
        return as_viewer.get(reverse("recovery", args=["one"]) + query)

    return get


@pytest.mark.parametrize(
    ("survivors", "named"),
    [
        ([OLD, NEW], "m2"),
        ([silent(2, Cause.NO_LEADER)], "m2"),
        ([OLD, silent(2, Cause.NO_LEADER)], None),
        ([silent(1, Cause.NO_LEADER), silent(2, Cause.NO_LEADER)], None),
    ],
)
def test_survivor_is_named_only_if_none_can_be_newer(page_for, survivors, named) -> None:
    page = page_for(health_of(survivors + LOST))
    assert text_of(page, "#survivor").endswith(named or "one member")
    assert ("newest-unknown" in states(page)) == (named is None)


@pytest.mark.integration
def test_survivor_is_not_named_without_the_member_list(page_for) -> None:
    page = page_for(health_of([silent(0, Cause.NO_LEADER, name="", peer_urls=())]))
    assert "newest-unknown" in states(page)


@pytest.mark.integration
@pytest.mark.parametrize("role", [Role.VIEWER, Role.OPERATOR])
def test_only_an_operator_gets_links_to_backups_and_to_adding_members(
    page_for, cluster: Cluster, role: Role
) -> None:
    cluster.grants.update(role=role)
    Snapshot.objects.create(cluster=cluster, file="a.db", state="verified", revision=900)
    shown = links(select(page_for(health_of([*LOST, NEW])), "main")[0])
    for route in ("snapshots", "add_member"):
        assert (reverse(route, args=["one"]) in shown) == (role is Role.OPERATOR)


def test_restore_command_is_for_a_running_member_and_names_it(page_for) -> None:
    page = page_for(health_of([*LOST, NEW]))
    assert f"--initial-cluster=m2={NEW.peer_urls[0]}" in text_of(page, "#backup-1")
    assert text_of(page, "#restored-member") == "m2"


@pytest.mark.parametrize(
    ("running", "programs"),
    [
        (Server.ETCD, ["etcd", "etcdutl"]),
        (Server.KEYDECK, ["kvserver", "kvutl"]),
        (None, ["kvserver", "etcd", "kvutl", "etcdutl"]),
    ],
)
def test_commands_are_for_the_server_that_the_survivor_runs(page_for, running, programs) -> None:
    page = page_for(health_of([responding(1, leader_id=0, server=running), *LOST]))
    assert [command.split()[0] for command in texts(page, "main pre")] == programs


@pytest.mark.integration
@pytest.mark.parametrize("running", Server)
def test_restore_command_derives_the_revision_from_the_clock(page_for, running, tmp_path) -> None:
    page = page_for(health_of([responding(1, leader_id=0, server=running), *LOST]))
    command = select(page, "main pre")[-1].get_text()
    image = store_image({"key": [(revision_key(10**11), key_value(b"a", b"1", 10**11))]})
    (tmp_path / "BACKUP-FILE").write_bytes(image + hashlib.sha256(image).digest())
    path = f"{etcd_release().etcd.parent}:{PROGRAMS}:{os.defpath}"
    lowest = ClockBump(int(time.time())).revision_after(0)
    subprocess.run(command, shell=True, check=True, cwd=tmp_path, env={"PATH": path})
    [database] = tmp_path.glob("m1.*/member/snap/db")
    with open_backup(str(database), needs_digest=False) as contents:
        restored = image_status(contents).revision
    assert lowest <= restored <= ClockBump(time.time()).revision_after(0)


def test_snapshot_without_a_quorum_is_taken_from_the_newest_member() -> None:
    assert source(health_of([OLD, NEW, *LOST])) == NEW


@pytest.mark.parametrize(
    ("survivor", "snapshots", "higher"),
    [
        (19, [2, 19], []),
        (2, [10, 19], [19]),
        (2, [19, 2], [19]),
        (None, [19, 2], [19]),
        (2, [900, 10, 19, 2], [19, 900]),
    ],
)
def test_backups_ahead_of_the_recommended_data_are_named(
    page_for, cluster, survivor, snapshots, higher
) -> None:
    for revision in snapshots:
        cluster.snapshots.create(state=Snapshot.State.VERIFIED, revision=revision)
    cluster.snapshots.create(state=Snapshot.State.REMOVED, revision=999)
    member = responding(1, leader_id=0, revision=survivor) if survivor else silent(1)
    page = page_for(health_of([member, *LOST]), "" if survivor else "?restore=all")
    assert texts(page, "[data-fact=higher-revision]") == [str(revision) for revision in higher]


def test_restore_confirms_the_new_cluster_before_it_adds_members(page_for) -> None:
    steps = text_of(page_for(health_of([OLD, *LOST])), "[aria-labelledby=backup] ol")
    assert steps.index("The cluster was restored or replaced") < steps.index("Add the others")


def test_old_members_are_not_brought_back_while_another_cluster_responds(page_for) -> None:
    seen = Observation(tuple(LOST), False, 60.0, {}, foreign_endpoints=("http://m3:2379",))
    page = page_for(diagnose(seen))
    assert not select(page, "#bring-back")
    assert "was restored or replaced" in text_of(page, "[aria-labelledby=other-cluster]")


@pytest.mark.parametrize("section", ["survivor", "backup"])
def test_steps_cover_a_separate_wal_directory(page_for, section) -> None:
    assert "--wal-dir" in text_of(page_for(health_of([OLD, *LOST])), f"[aria-labelledby={section}]")


def test_restore_is_linked_if_no_member_responds(page_for) -> None:
    assert select(page_for(health_of(LOST)), "main a[href^='?restore']")


@pytest.mark.integration
def test_continuing_from_a_member_is_shown_on_request_if_none_responds(page_for) -> None:
    health = health_of([silent(1), *LOST])
    assert not select(page_for(health), "#survivor")
    page = page_for(health, "?restore=all")
    assert "--force-new-cluster" in text_of(page, "[aria-labelledby=survivor]")
    assert "--initial-cluster-state=existing" in text_of(page, "[aria-labelledby=survivor]")
    assert not select(page, "#read")


@pytest.mark.integration
def test_commands_quote_names_and_peer_urls(page_for) -> None:
    member = replace(NEW, name="a $(id)", peer_urls=("http://a'b:2380",))
    health = health_of([member, *LOST])
    page = page_for(health)
    flags = start_flags(member.name, member.peer_urls, [member], member, "")
    [(_, start), _] = _start_commands(Cluster(), flags)
    for command in (start, text_of(page, "#survivor-1"), text_of(page, "#backup-1")):
        assert "--name=a $(id)" in map(str.strip, shlex.split(command))


def test_new_member_requires_client_certificates_if_the_console_uses_one(monkeypatch) -> None:
    monkeypatch.setattr(sampler, "poll", lambda cluster: Poll(health_of([OLD, NEW]), {}, {}))
    for url, is_required in (("https://m2:2379", True), ("http://m2:2379", False)):
        flags = start_flags("m2", NEW.peer_urls, [OLD, NEW], NEW, url)
        (_, start), *_ = _start_commands(Cluster(tls_certificate="PEM"), flags)
        assert ("--client-cert-auth=true" in start) == is_required


def test_continuing_from_a_member_includes_restarting_the_clients(page_for) -> None:
    page = page_for(health_of([NEW, *LOST]))
    assert "restart the clients" in text_of(page, "[aria-labelledby=survivor]")


STALLED = responding(1, leader_id=3, applied_index=70, errors=(DISK_STALLED,))
"""It keeps reporting its last leader, and a commit index that isn't on its disk."""


def test_snapshot_without_a_quorum_is_not_taken_from_a_stalled_disk() -> None:
    intact = responding(2, leader_id=0)
    assert source(health_of([STALLED, intact, silent(3)])) == intact


@pytest.mark.parametrize(
    "others", [[silent(2), responding(3, leader_id=3)], [responding(2, leader_id=0), silent(3)]]
)
def test_stalled_disk_that_the_quorum_needs_comes_before_any_recovery(page_for, others) -> None:
    health = health_of([STALLED, *others])
    page = page_for(health)
    assert health.findings[0].id == "quorum-stalled"
    assert health.quorum_finding.advice in text_of(page, ".sentence")
    assert not select(page, "#survivor") and "?restore=all" not in page.content.decode()

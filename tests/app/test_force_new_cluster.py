"""How --force-new-cluster rewrites a member's log (spec/cluster.md §2.4)."""

from __future__ import annotations

import errno
import shutil
from pathlib import Path

import pytest

from kvserver.app.recovery.force_new_cluster import PLACEHOLDER_PEER_URL, rewrite_for_new_cluster
from kvserver.membership import Member
from kvserver.membership.codec import decode_conf_context, encode_conf_context
from kvserver.proto import rpc_pb2 as rpc
from kvserver.raft.codec import decode_conf_change, encode_conf_change
from kvserver.raft.types import ConfChange, ConfChangeType, ConfState, Entry, EntryType, HardState
from kvserver.storage.filesystem import RealFileSystem
from kvserver.tools.kvutl.main import run as kvutl
from tests.support.members.in_process import running

pytestmark = pytest.mark.integration

OWN, SECOND, THIRD = 1, 2, 3
ADD, ADD_LEARNER = ConfChangeType.ADD_NODE, ConfChangeType.ADD_LEARNER_NODE
REMOVE = ConfChangeType.REMOVE_NODE


def change(index: int, kind: ConfChangeType, number: int) -> Entry:
    body = encode_conf_change(
        ConfChange(0, kind, number, encode_conf_context(Member(number, (f"http://m{number}:1",))))
    )
    return Entry(index, 1, EntryType.CONF_CHANGE, body)


def normal(index: int) -> Entry:
    return Entry(index, 2, EntryType.NORMAL, b"x")


def conf_changes(new: list[Entry]) -> list[tuple[ConfChangeType, int]]:
    found = []
    for entry in new:
        decoded = decode_conf_change(entry)
        assert isinstance(decoded, ConfChange)
        found.append((decoded.type, decoded.node_id))
    return found


def test_force_new_cluster_drops_uncommitted_entries_and_removes_other_members() -> None:
    log = [normal(index) for index in range(5, 11)]
    hard_state, entries, new = rewrite_for_new_cluster(
        OWN, HardState(4, SECOND, 8), log, ConfState((OWN, SECOND, THIRD)), 6
    )
    assert [entry.index for entry in entries] == [5, 6, 7, 8, 9, 10]
    assert conf_changes(new) == [(REMOVE, SECOND), (REMOVE, THIRD)]
    assert entries[4:] == new
    assert [entry.term for entry in new] == [4, 4]
    assert hard_state == HardState(4, SECOND, 10)


def test_force_new_cluster_considers_committed_but_unapplied_member_changes() -> None:
    log = [
        change(1, ADD, OWN),
        change(2, ADD, SECOND),
        change(3, ADD_LEARNER, THIRD),
        change(4, REMOVE, SECOND),
        change(5, ADD, 4),  # not committed
    ]
    _, entries, new = rewrite_for_new_cluster(OWN, HardState(1, 0, 4), log, ConfState(), 0)
    assert conf_changes(new) == [(REMOVE, THIRD), (REMOVE, 4)]  # an only voter keeps its whole log
    assert entries[:4] == log[:4]


def test_force_new_cluster_promotes_a_learner_before_removing_the_other_members() -> None:
    _, _, new = rewrite_for_new_cluster(
        OWN, HardState(2, 0, 5), [], ConfState((SECOND, THIRD), (OWN,)), 5
    )
    assert conf_changes(new) == [(ADD, OWN), (REMOVE, SECOND), (REMOVE, THIRD)]
    promotion = decode_conf_change(new[0])
    assert isinstance(promotion, ConfChange)
    assert decode_conf_context(promotion.context) == (Member(OWN, ()), True)


def test_force_new_cluster_adds_a_member_that_is_missing_from_its_own_log() -> None:
    _, _, new = rewrite_for_new_cluster(OWN, HardState(2, 0, 5), [], ConfState((SECOND,)), 5)
    assert conf_changes(new) == [(ADD, OWN), (REMOVE, SECOND)]
    addition = decode_conf_change(new[0])
    assert isinstance(addition, ConfChange)
    assert decode_conf_context(addition.context) == (Member(OWN, (PLACEHOLDER_PEER_URL,)), False)


def test_force_new_cluster_leaves_a_single_member_cluster_unchanged() -> None:
    hard_state, entries, new = rewrite_for_new_cluster(
        OWN, HardState(2, OWN, 5), [], ConfState((OWN,)), 5
    )
    assert (hard_state, entries, new) == (HardState(2, OWN, 5), [], [])


async def test_member_with_existing_data_ignores_the_initial_cluster_flag(tmp_path: Path) -> None:
    """Flags that contradict each other are ignored too (spec/cluster.md §2)."""
    async with running(tmp_path) as member:
        before = member.server._core.state.membership.members()
    async with running(
        tmp_path, name="other", initial_cluster="y=http://127.0.0.1:1,z=http://127.0.0.1:1"
    ) as member:
        after = member.server._core.state.membership.members()
    assert [(m.id, m.peer_urls) for m in after] == [(m.id, m.peer_urls) for m in before]
    assert [m.name for m in after] == ["other"]


@pytest.mark.parametrize("is_unsafe", [False, True])
async def test_unsafe_no_fsync_disables_syncs(tmp_path: Path, is_unsafe: bool) -> None:
    async with running(tmp_path, unsafe_no_fsync=is_unsafe) as member:
        assert member.server._fs._syncs is not is_unsafe


@pytest.mark.parametrize(
    "failing",
    [
        "kvserver.app.replay.Replay.apply",
        "kvserver.app.recovery.history_snapshot._append_digest",
        "kvserver.app.replay.encode_legacy_image",
    ],
)
async def test_interrupted_forced_start_raises_the_revision_at_the_next_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, failing: str
) -> None:
    async with running(tmp_path) as member:
        await member.kv.Put(rpc.PutRequest(key=b"k", value=b"v"))
        added = rpc.MemberAddRequest(peerURLs=["http://127.0.0.1:1"], isLearner=True)
        await member.cluster.MemberAdd(added)

    def crash(*arguments: object) -> None:
        raise SystemExit

    with monkeypatch.context() as patch, pytest.raises(SystemExit):
        patch.setattr(failing, crash)
        async with running(tmp_path, force_new_cluster=True):
            pass
    shutil.copytree(tmp_path / "member", tmp_path / "copy" / "member")  # the original is still open
    async with running(tmp_path / "copy") as member:
        found = await member.kv.Range(rpc.RangeRequest(key=b"k"))
        assert found.header.revision > 10**12
        assert [kv.value for kv in found.kvs] == [b"v"]
        assert len((await member.cluster.MemberList(rpc.MemberListRequest())).members) == 1
    assert snapshots_in(tmp_path / "copy") == ["before-force-2.db"]


def snapshots_in(data_dir: Path) -> list[str]:
    return [path.name for path in data_dir.glob("member/before-force-*")]


async def leave_deleted_key_and_lost_peer(data_dir: Path) -> None:
    async with running(data_dir) as member:
        await member.kv.Put(rpc.PutRequest(key=b"deleted", value=b"v"))
        await member.kv.DeleteRange(rpc.DeleteRangeRequest(key=b"deleted"))
        added = rpc.MemberAddRequest(peerURLs=["http://127.0.0.1:1"], isLearner=True)
        await member.cluster.MemberAdd(added)


async def test_forced_start_saves_the_history_that_it_compacts(tmp_path: Path) -> None:
    await leave_deleted_key_and_lost_peer(tmp_path / "m1")
    async with running(tmp_path / "m1", force_new_cluster=True) as member:
        [path] = [line["path"] for line in member.log.lines if "saved the history" in line["msg"]]
    assert RealFileSystem().mode(path) & 0o077 == 0
    restore = ["snapshot", "restore", path, "--keep-revisions", f"--data-dir={tmp_path}/copy"]
    assert kvutl(restore) == 0
    async with running(tmp_path / "copy") as copy:
        found = await copy.kv.Range(rpc.RangeRequest(key=b"deleted", revision=2))
        assert ([kv.value for kv in found.kvs], found.header.revision) == ([b"v"], 3)


async def test_forced_start_that_keeps_the_history_saves_no_snapshot(tmp_path: Path) -> None:
    await leave_deleted_key_and_lost_peer(tmp_path)
    async with running(tmp_path, force_new_cluster=True, keep_revisions=True):
        assert snapshots_in(tmp_path) == []


@pytest.mark.parametrize("is_noticed_early", [True, False])
async def test_full_disk_does_not_prevent_a_forced_start(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_noticed_early: bool
) -> None:
    def fill_disk(*arguments: object) -> None:
        raise OSError(errno.ENOSPC, "No space left on device")

    await leave_deleted_key_and_lost_peer(tmp_path)
    if is_noticed_early:
        monkeypatch.setattr(RealFileSystem, "free_bytes", lambda self, path: 30_000_000)
    else:
        monkeypatch.setattr("kvserver.app.recovery.history_snapshot._append_digest", fill_disk)
    async with running(tmp_path, force_new_cluster=True) as member:
        assert (await member.kv.Put(rpc.PutRequest(key=b"k"))).header.revision > 10**12
        assert member.log.find("cannot save the history in a snapshot; continuing without it")
    assert snapshots_in(tmp_path) == []

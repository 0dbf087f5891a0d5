"""The snapshots, backups, exports and machine files of all releases can be read.
tests/e2e/test_upgrade.py starts servers and consoles on their data directories."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any, BinaryIO

import pytest

from kvserver import __version__
from kvserver.admin.access.document import read_access_file
from kvserver.admin.access.model import Directory as AccessDirectory
from kvserver.admin.access.model import Permission
from kvserver.admin.imports.key_files import read_entries
from kvserver.admin.snapshot_files import backup_records
from kvserver.backup import (
    ChangeLog,
    Target,
    TargetError,
    init_backup,
    open_target,
    read_catalog,
    read_keys,
    verify,
)
from kvserver.backup.format import list_losses
from kvserver.backup.target import Directory
from kvserver.client.key_ranges import prefix_range
from kvserver.machine.state import decrypt, parse_invitation, parse_state
from kvserver.proto import kv_pb2
from kvserver.storage.directory_file import read_directories
from kvserver.storage.filesystem import RealFileSystem
from kvserver.storage.member_record import WHOLE_DIRECTORY, read_record
from kvserver.tools.kvutl.main import run as kvutl
from tests.fixtures.releases import (
    backup_directories,
    releases,
    releases_since,
    serialized,
    unpack,
    unpack_data,
)
from tests.support.programs.etcd_binaries import REPOSITORY

pytestmark = pytest.mark.integration

WITHOUT_BACKUP = {"e3f63ad7", "48ab9e6"}


def values_of(keys: list[str]) -> dict[bytes, bytes]:
    return {kv.key: kv.value for kv in map(kv_pb2.KeyValue.FromString, map(bytes.fromhex, keys))}


@pytest.mark.parametrize("kind", ["data", "forced", "restored", "refilled", "machine", "postgres"])
def test_newest_released_version_has_a_fixture(kind: str) -> None:
    changelog = (REPOSITORY / "CHANGELOG.md").read_text()
    newest = re.findall(r"^## \[(.+)\] - \d{4}-\d\d-\d\d", changelog, re.MULTILINE)[0]
    has_fixture = {newest, __version__} & set(releases(kind))
    assert has_fixture, f"see RELEASING.md, and write {kind}-{newest}.tar.xz"


@pytest.mark.parametrize("release", releases("data"))
def test_snapshots_and_exports_have_all_keys(release: str, tmp_path: Path) -> None:
    values = values_of(unpack_data(release, tmp_path)["snapshot_keys"])
    snapshots = list(tmp_path.glob("data/snapshots/**/*.db"))
    assert snapshots
    for path in snapshots:
        newest = {one.kv.key: one for piece in backup_records(str(path)) for one in piece}
        assert {key: one.kv.value for key, one in newest.items() if not one.is_tombstone} == values
    del values[b"leased"]  # not in the exported folder
    for kind in ("ndjson", "yaml"):
        with (tmp_path / f"export.{kind}").open("rb") as file:
            assert {entry.key: entry.value for entry in read_entries(file, kind)} == values


@pytest.mark.parametrize("release", releases_since("0.3.0", "forced"))
def test_snapshot_from_before_a_forced_start_has_the_history(release: str, tmp_path: Path) -> None:
    unpack("forced", release, tmp_path)
    before = json.loads((tmp_path / "expected.json").read_text())["before_force"]
    [path] = tmp_path.glob("data/member/member/before-force-*.db")
    assert kvutl(["snapshot", "verify", str(path)]) == 0
    versions = serialized(one.kv for piece in backup_records(str(path)) for one in piece)
    assert {*before["keys"], *before["oldest_keys"]} <= set(versions)


@pytest.mark.parametrize("release", releases_since("0.3.0", "data"))
def test_export_of_users_and_roles_has_the_permissions(release: str, tmp_path: Path) -> None:
    unpack("data", release, tmp_path)
    with (tmp_path / "access.yaml").open("rb") as file:
        assert read_access_file(file).directory == AccessDirectory(
            roles={"read-keys": (Permission(b"key/", b"key0", "read"),)},
            users={"reader": frozenset({"read-keys"})},
        )


@pytest.mark.parametrize("release", releases_since("0.3.0", "data"))
def test_index_of_a_continuous_backup_has_the_author(release: str, tmp_path: Path) -> None:
    revision = unpack_data(release, tmp_path)["backup"]["revision"]
    [directory] = backup_directories(tmp_path / "data")
    changes = ChangeLog(read_catalog(open_target(str(directory))).periods)
    [entry] = [entry for span in changes.spans(prefix_range(b"after")) for entry in span.entries]
    assert (entry.key, entry.revision) == (b"after the backup's snapshot", revision)
    assert entry.author.user == "(for viewer)", "an index that was built again has no authors"


@pytest.mark.parametrize("release", sorted(set(releases("data")) - WITHOUT_BACKUP))
def test_continuous_backup_restores_its_revisions(release: str, tmp_path: Path) -> None:
    expected = unpack_data(release, tmp_path)
    [directory] = backup_directories(tmp_path / "data")
    target = open_target(str(directory))
    assert init_backup(target) == (release == "b4e59db1")
    assert_restorable(target, expected)
    if "damaged_object" in expected:
        [loss] = list_losses(open_target(str(tmp_path / "damaged-backup")))
        assert loss.object_name == expected["damaged_object"] and loss.found_at


def assert_restorable(target: Target, expected: dict[str, Any]) -> None:
    catalog = read_catalog(target)
    assert (len(catalog.periods), catalog.problems) == (1, [])
    last = expected["backup"]
    for moment, keys in (
        (catalog.find(), last["keys"]),
        (catalog.find(time=catalog.newest().end), last["keys"]),
        (catalog.find(revision=last["revision"] - 1), expected["snapshot_keys"]),
        (catalog.find(revision=last["compact_revision"]), last["oldest_keys"]),
    ):
        verify(moment)
        assert serialized(read_keys(moment, prefix_range(b""))) == keys


@pytest.mark.parametrize("failing_folder", ["changes", "snapshots", "heads", "init"])
def test_interrupted_conversion_of_a_backup_keeps_its_objects_and_can_be_repeated(
    failing_folder: str, tmp_path: Path
) -> None:
    class Failing(Directory):
        def write(self, name: str, file: BinaryIO) -> None:
            if name.startswith(failing_folder):
                raise TargetError("no space left")
            super().write(name, file)

    expected = unpack_data("b4e59db1", tmp_path)
    [directory] = backup_directories(tmp_path / "data")
    early = {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}
    with pytest.raises(TargetError):
        init_backup(Failing(directory))
    assert {path: path.read_bytes() for path in early} == early
    assert init_backup(Directory(directory))
    assert_restorable(Directory(directory), expected)
    assert not any(path.exists() for path in early)


@pytest.mark.parametrize("release", releases("refilled"))
def test_refilled_directory_has_its_generation_its_repair_and_its_keys(
    release: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """The member can't be started, because its cluster needs the other voter."""
    unpack("refilled", release, tmp_path)
    before = json.loads((tmp_path / "expected.json").read_text())["member"]
    directory = str(tmp_path / "data/member/member")
    known = read_directories(RealFileSystem(), directory)
    assert len(known.ids) == 2 and known.digest == 0
    assert known.generation == known.generations[before["member_id"]] > 0
    has_refills = release in releases_since("0.4.0", "refilled")
    assert list(known.refills) == ([before["member_id"]] if has_refills else [])
    record = read_record(RealFileSystem(), directory)
    assert [repair.part for repair in record.repairs] == [WHOLE_DIRECTORY]
    assert kvutl(["check", str(tmp_path / "data/member")]) == 0
    assert kvutl(["hashkv", f"{directory}/snap/db"]) == 0
    assert str(before["hash"]) in capsys.readouterr().out


@pytest.mark.parametrize("release", releases("machine"))
def test_machine_file_invitation_and_shared_settings_agree(release: str, tmp_path: Path) -> None:
    unpack("machine", release, tmp_path)
    path = tmp_path / "etc/keydeck/machine.json"
    state = parse_state(path.read_text(), str(path))
    invitation = parse_invitation((tmp_path / "invitation.json").read_text())
    shared = decrypt((tmp_path / "settings-key").read_bytes(), state.authorities)
    assert (state.name, state.address, state.is_finished) == ("m1", "127.0.0.1", True)
    assert state.has_later_variables == (release in releases_since("0.3.0", "machine"))
    assert invitation.authorities == state.authorities
    for settings in (state.settings, invitation.settings, shared):
        assert (settings.cluster_id, settings.aliases) == (0x1234, ["etcd.example.com"])
        assert settings.server_variables == {"ETCD_AUTO_COMPACTION_RETENTION": "24h"}
        assert settings.backup == {
            "BACKUP_URL": "s3://bucket/keydeck",
            "AWS_ACCESS_KEY_ID": "example",
            "AWS_SECRET_ACCESS_KEY": "example",
            "AWS_REGION": "us-east-1",
        }

"""Finding moments, damage and retention, on backups that are written without a cluster."""

from __future__ import annotations

import io
import os
import shutil
import stat
import tracemalloc
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest

from kvserver.backup import (
    Damaged,
    NotRestorable,
    Retention,
    Target,
    TargetError,
    apply_retention,
    coverage_of,
    delete_timeline,
    find_problems,
    format,
    iterate_keys,
    open_target,
    read_catalog,
    read_keys,
    snapshot_file,
    verify,
)
from kvserver.backup.restore import hash_kv
from kvserver.backup.retention import ABANDONED_SECONDS
from kvserver.backup.users import AuthVersion, Users
from kvserver.client.key_ranges import prefix_range
from kvserver.proto import lease_pb2
from kvserver.storage.bbolt.digest import open_snapshot_file
from tests.backup.helpers import files_in, write_series

T = 1_800_000_000
"""2027-01-15 08:00:00 UTC."""


@pytest.fixture
def target(tmp_path: Path) -> Target:
    """Two periods: revisions 2 to 10 from T to T + 85, and 20 to 24 from T + 200 to T + 245."""
    target = open_target(str(tmp_path))
    write_series(target, T, range(2, 11), snapshots=[2, 5, 8])
    write_series(target, T + 200, range(20, 25), snapshots=[20])
    return target


def value(target: Target, **moment: float) -> str:
    [kv] = read_keys(read_catalog(target).find(**moment), prefix_range(b""))
    return kv.value.decode()


def changes_file(root: Path, first: int) -> Path:
    [path] = root.glob(f"changes/*/*-{first:019}-*")
    return path


@pytest.mark.integration
def test_every_time_and_revision_of_a_period_is_found(target: Target) -> None:
    for second in (*range(0, 86, 5), 9.999, 29.999):
        assert value(target, time=T + second) == f"v{2 + int(second // 10)}"
    for revision in (*range(2, 11), *range(20, 25)):
        assert value(target, revision=revision) == f"v{revision}"
    assert value(target) == "v24"
    assert read_catalog(target).lag_seconds(T + 250) == 5
    assert list(find_problems(read_catalog(target))) == []


@pytest.mark.parametrize(
    ("moment", "ending"),
    [
        ({"time": T - 1}, "begins at 2027-01-15 08:00:00 UTC"),
        ({"time": T + 86}, "gap from 2027-01-15 08:01:25 UTC to 2027-01-15 08:03:20 UTC"),
        ({"time": T + 246}, "ends at 2027-01-15 08:04:05 UTC"),
        ({"revision": 1}, "begins at revision 2"),
        ({"revision": -1}, "begins at revision 2"),
        ({"revision": 11}, "gap between revisions 10 and 20"),
        ({"revision": 25}, "ends at revision 24"),
    ],
)
def test_moment_outside_the_periods_is_refused(target: Target, moment: dict, ending: str) -> None:
    with pytest.raises(NotRestorable, match=f"is not in the backup, which .*{ending}$"):
        read_catalog(target).find(**moment)


@pytest.mark.integration
def test_moment_that_several_timelines_have_is_refused(target: Target) -> None:
    write_series(target, T + 300, range(5, 8), snapshots=[5], value="restored", timeline=3)
    write_series(target, T + 310, range(50, 53), snapshots=[50], timeline=4)
    for moment in ({}, {"revision": 6}, {"time": T + 315}):
        with pytest.raises(NotRestorable, match=r"several timelines .*timeline 3 ends with"):
            value(target, **moment)
    assert value(target, revision=51) == "v51"
    assert value(target, time=T + 305) == "restored5"
    assert value(target, time=T + 40) == "v6"


def test_timeline_of_a_replaced_runner_does_not_hide_later_series(target: Target) -> None:
    write_series(target, T + 250, range(24, 25), snapshots=[24], timeline=3)
    write_series(target, T + 300, range(24, 27), snapshots=[24])
    assert read_catalog(target).newest().timeline == 1
    assert value(target, time=T + 322) == "v26"


@pytest.mark.integration
def test_every_damaged_byte_of_changes_is_noticed(target: Target, tmp_path: Path) -> None:
    path = changes_file(tmp_path, 23)
    data, moment = path.read_bytes(), read_catalog(target).find()
    for position in range(len(data)):
        for damaged in (data[:position], data[:position] + b"\xa7" + data[position + 1 :]):
            if damaged != data:
                path.write_bytes(damaged)
                with pytest.raises(Damaged, match="its checksum is wrong"):
                    format.read_changes(target, moment.changes[-1])
    assert value(target, revision=22) == "v22"
    assert len(list(find_problems(read_catalog(target)))) == 1


def test_hash_without_a_compaction_reads_each_object_once(target: Target, monkeypatch) -> None:
    moment, read, names = read_catalog(target).find(), target.read, []
    monkeypatch.setattr(target, "read", lambda name, file: (names.append(name), read(name, file)))
    hash_kv(moment, -1)
    assert sorted(names) == [file.name for file in (*moment.changes, moment.snapshot)]


def test_backup_of_format_1_is_read() -> None:
    """The directory is a real backup of etcd. It must never be written again."""
    catalog = read_catalog(open_target(str(Path(__file__).with_name("format-1"))))
    moment = catalog.find(time=catalog.periods[0].end)
    found = [(kv.key, kv.value, kv.version) for kv in read_keys(moment, prefix_range(b""))]
    assert found == [(b"a", b"2", 2), (b"leased", b"x", 1)]
    assert (verify(moment).notes, list(find_problems(catalog))) == ([], [])


def write_change_of_users(target: Target, series: str, index: int, point=format.BEGINNING):
    file = format.UsersFile(
        index, format.UsersState(series, 0, AuthVersion(index, False)), point, point
    )
    format.write_users(target, file, Users({}))
    return file


def test_newer_format_is_named(target: Target, tmp_path: Path) -> None:
    path = changes_file(tmp_path, 23)
    path.write_bytes(path.read_bytes().replace(b"backup 1", b"backup 2"))
    with pytest.raises(Damaged, match=r"has format 2, which needs a newer Keydeck$"):
        value(target)


@pytest.mark.integration
def test_object_from_another_place_is_refused(target: Target, tmp_path: Path) -> None:
    shutil.copy(changes_file(tmp_path, 21), changes_file(tmp_path, 23))
    first, second, *_ = read_catalog(target).snapshots
    shutil.copy(tmp_path / first.name, tmp_path / second.name)
    with pytest.raises(Damaged, match=r"its checksum is wrong|are missing"):
        value(target)
    with pytest.raises(Damaged, match="it was replaced by another snapshot"):
        verify(read_catalog(target).find(revision=5))


@pytest.mark.parametrize("first", [21, 23])
def test_missing_changes_are_not_taken_for_an_idle_time(target, tmp_path: Path, first: int):
    changes_file(tmp_path, first).unlink()
    for moment in ({}, {"time": T + 235}):
        with pytest.raises(Damaged, match=f"the changes of revision {first} are missing"):
            value(target, **moment)


def overwrite_four_bytes(path: Path) -> None:
    path.write_bytes(path.read_bytes()[:-4] + b"XXXX")


@pytest.mark.parametrize("damage", [Path.unlink, overwrite_four_bytes])
@pytest.mark.parametrize("first", [21, 23])
def test_error_for_lost_changes_advises_the_last_intact_revision(target, tmp_path, damage, first):
    damage(changes_file(tmp_path, first))
    for moment in ({}, {"time": T + 242}, {"revision": first}):
        with pytest.raises(Damaged, match=f"before the damage, use --rev {first - 1}$"):
            value(target, **moment)
    assert value(target, revision=first - 1) == f"v{first - 1}"


def test_advised_revision_is_the_snapshots_if_the_damaged_file_begins_before_it(target, tmp_path):
    path = changes_file(tmp_path, 21)
    # The checksum covers the name, so the renamed file is damaged.
    path.rename(path.with_name(path.name.replace(f"-{21:019}-", f"-{19:019}-")))
    with pytest.raises(Damaged, match=r"its checksum is wrong; .* use --rev 20$"):
        value(target)
    assert value(target, revision=20) == "v20"


def test_backup_without_its_only_snapshot_is_not_called_empty(tmp_path: Path) -> None:
    target = open_target(str(tmp_path))
    with pytest.raises(NotRestorable, match="there is no backup in"):
        value(target)
    write_series(target, T, range(2, 5), snapshots=[2])
    [path] = tmp_path.glob("snapshots/*")
    content = path.read_bytes()
    path.unlink()
    with pytest.raises(NotRestorable, match=r"^the backup in .* has no usable snapshot"):
        value(target)
    path.write_bytes(content)
    assert value(target) == "v4"


def test_noted_loss_splits_its_period_and_expires_with_its_snapshot(tmp_path: Path) -> None:
    target = open_target(str(tmp_path))
    series = write_series(target, T, range(2, 11), snapshots=[2, 8])
    changes_file(tmp_path, 5).unlink()
    format.write_loss(target, format.Loss(series, format.Point.at(4, T + 20)))
    parts = coverage_of(read_catalog(target)).restorable
    assert [(part.first_revision, part.last_revision) for part in parts] == [(2, 4), (8, 10)]
    apply_retention(target, Retention(seconds=60), T + 86400)
    assert not format.list_losses(target)


def test_time_between_the_head_and_a_later_snapshot_is_refused(target: Target) -> None:
    origin = format.list_origins(target)[0]
    format.write_head(target, origin, format.Head(6, T + 45, 6))
    assert (value(target, time=T + 45), value(target, time=T + 60)) == ("v6", "v8")
    with pytest.raises(Damaged, match="the changes of revision 7 are missing"):
        value(target, time=T + 55)


def test_lease_is_restored_without_its_checkpoint(tmp_path: Path) -> None:
    target, lease = open_target(str(tmp_path)), lease_pb2.Lease(ID=7, TTL=325, RemainingTTL=25)
    write_series(target, T, range(2, 3), snapshots=[2], lease=lease)
    with snapshot_file(read_catalog(target).find()) as (path, _), open_snapshot_file(path) as file:
        [[(_, row)]] = dict(file.image.tables())[b"lease"]
        assert lease_pb2.Lease.FromString(row) == lease_pb2.Lease(ID=7, TTL=325)


def test_retention_deletes_the_compactions_before_the_first_snapshot(target: Target) -> None:
    [series, _] = read_catalog(target).series
    for revision in (4, 9):
        format.write_compaction(
            target, format.Compaction(series, format.Point(revision, 0), revision)
        )
    apply_retention(target, Retention(snapshots=2), T + 250)
    assert [found.revision for found in format.list_compactions(target, series)] == [9]
    apply_retention(target, Retention(snapshots=1), T + 250)
    assert not any(format.list_compactions(target, series))


@pytest.mark.integration
def test_damaged_snapshots_fall_back_to_older_ones_with_a_warning(target, tmp_path, caplog):
    moment = read_catalog(target).find(revision=10)
    first, second, third = moment.period.snapshots
    for snapshot in (third, second):
        (tmp_path / snapshot.name).write_bytes(bytes(snapshot.size_bytes))
        assert value(target, revision=10) == "v10"
        assert snapshot.name in caplog.text
        with snapshot_file(moment) as (_, restored):
            assert snapshot.name in restored.notes[-1]
    (tmp_path / first.name).write_bytes(bytes(first.size_bytes))
    with pytest.raises(Damaged, match="no older snapshot leads to this state"):
        value(target, revision=10)
    changes_file(tmp_path, 7).unlink()
    with pytest.raises(Damaged, match="is wrong, and the changes of revision 7 are missing"):
        value(target, revision=10)


@pytest.mark.integration
def test_damaged_snapshot_fails_verification_until_it_is_deleted(target: Target, tmp_path: Path):
    path = tmp_path / read_catalog(target).snapshots[1].name
    path.write_bytes(path.read_bytes().replace(b"v5", b"v6"))
    with pytest.raises(Damaged, match=f"{path.name} in .* is damaged: its checksum is wrong"):
        verify(read_catalog(target).find(time=T + 45))
    assert len(list(find_problems(read_catalog(target)))) == 1
    path.unlink()
    assert verify(read_catalog(target).find(time=T + 45)).keys == 1
    assert value(target, time=T + 45) == "v6"


@pytest.mark.integration
@pytest.mark.parametrize("damage", [Path.unlink, lambda path: path.write_bytes(b"x")])
def test_changes_are_restorable_without_the_head(target, tmp_path: Path, damage):
    damage(max(tmp_path.glob("heads/*")))
    assert (value(target), value(target, time=T + 225)) == ("v24", "v22")
    assert "heads/" in read_catalog(target).find().notes[0]
    assert len(list(find_problems(read_catalog(target)))) == 1


@pytest.mark.parametrize(("number", "last"), [(3, 24), (3, 26), (4, 26)])
def test_missing_head_of_a_continued_series_is_a_problem(target, tmp_path, number: int, last: int):
    for start, revisions in (T + 250, range(24, last + 1)), (T + 300, range(last, 29)):
        series = write_series(target, start, revisions, snapshots=[], continues=True)
        write_change_of_users(target, series, 0)
    next(tmp_path.glob(f"heads/{number:08}-*")).unlink()
    catalog = read_catalog(target)
    assert any("or the head that it needs" in problem for problem in find_problems(catalog))
    assert "up to revision 28" in catalog.find().notes[-1]


@pytest.mark.parametrize("continues", [True, False])
def test_missing_head_after_a_change_of_users_is_a_problem(target, tmp_path, continues: bool):
    snapshots = [] if continues else [24]
    series = write_series(target, T + 250, range(24, 25), snapshots, continues=continues)
    for index in range(2):
        write_change_of_users(target, series, index)
    max(tmp_path.glob("heads/*")).unlink()
    catalog = read_catalog(target)
    assert any(f"heads/{series} is missing" in problem for problem in find_problems(catalog))
    assert "head" in catalog.find().notes[-1]


@pytest.mark.integration
def test_series_whose_snapshot_is_missing_is_a_problem(target: Target, tmp_path: Path) -> None:
    for series in (catalog := read_catalog(target)).series.values():
        format.write_head(target, series.origin, replace(series.head, has_snapshot=True))
    for period in catalog.periods:
        moved = {tmp_path / s.name: tmp_path / str(s.index) for s in period.snapshots}
        for path, away in moved.items():
            path.rename(away)
        [problem] = find_problems(read_catalog(target))
        assert "without the snapshot" in problem
        for path, away in moved.items():
            away.rename(path)


@pytest.mark.integration
def test_users_belong_to_the_time_of_a_revision_and_are_verified_from_the_start(target, tmp_path):
    [_, series] = read_catalog(target).series.values()
    points = [format.BEGINNING, format.Point.at(22, T + 225)]
    files = [write_change_of_users(target, series.name, *one) for one in enumerate(points)]
    format.write_head(target, series.origin, replace(series.head, users_files=2))
    catalog = read_catalog(target)
    for revision, file in (20, files[0]), (22, files[0]), (23, files[1]), (24, files[1]):
        moment = catalog.find(revision=revision)
        assert moment.users_files()[0] == catalog.find(time=moment.time).users_files()[0] == [file]
    target.delete(files[0].name)
    assert list(find_problems(catalog)) == [f"a file is missing in {tmp_path}/users/{series.name}"]


def test_retention_takes_no_time_for_earlier_than_those_before_it(target: Target) -> None:
    write_series(target, T - 10**7, range(24, 27), snapshots=[24, 25, 26], continues=True)
    write_series(target, T + 300, range(26, 27), snapshots=[26], continues=True)
    assert apply_retention(target, Retention(seconds=1000), T + 400) == []


@pytest.mark.integration
def test_continued_series_is_one_period_that_names_what_was_unobserved(target: Target) -> None:
    write_series(target, T + 260, range(25, 28), snapshots=[], continues=True)
    write_series(target, T + 900, range(27, 29), snapshots=[], continues=True)
    write_series(target, T + 2000, range(29, 31), snapshots=[], continues=True)
    catalog = read_catalog(target)
    assert [period.gaps for period in catalog.periods] == [[], [(T + 915, T + 2000)]]
    for second, revision, notes in (245, 24, 0), (250, 24, 1), (260, 25, 0), (500, 27, 0):
        moment = catalog.find(time=T + second)
        assert (moment.revision, len(moment.notes)) == (revision, notes)
    assert catalog.find(time=T + 250).time == T + 245
    with pytest.raises(NotRestorable, match="has a gap from"):
        catalog.find(time=T + 1000)
    apply_retention(target, Retention(seconds=1), T + 3000)
    assert [value(target, revision=n) for n in range(20, 31)] == [f"v{n}" for n in range(20, 31)]
    assert list(find_problems(read_catalog(target))) == []


@pytest.mark.integration
@pytest.mark.parametrize("continues", [False, True])
@pytest.mark.parametrize("error_seconds", [3600, -T + 10])
def test_wrong_clock_does_not_change_the_order(target: Target, continues: bool, error_seconds: int):
    wrong = T + 246 + error_seconds
    write_series(target, wrong, range(24, 25), snapshots=[24], continues=continues)
    write_series(target, T + 250, range(24, 27), [] if continues else [24], continues=continues)
    assert (value(target), value(target, time=T + 272)) == ("v26", "v26")
    assert value(target, time=T + 215) == "v21"
    for time in (T + 100, T + 3000, T + 3848):
        with pytest.raises(NotRestorable):
            value(target, time=time)
    apply_retention(target, Retention(snapshots=1), T + 300)
    assert value(target) == "v26"


def test_time_in_a_gap_is_not_answered_from_a_clock_that_was_ahead(target: Target) -> None:
    write_series(target, T + 3600, range(24, 25), snapshots=[], continues=True)
    write_series(target, T + 250, range(24, 27), snapshots=[], continues=True)
    write_series(target, T + 5000, range(30, 31), snapshots=[30])
    with pytest.raises(NotRestorable, match="has a gap from"):
        value(target, time=T + 1000)
    assert "clock was set back" in read_catalog(target).find(time=T + 3602).notes[0]


@pytest.mark.integration
@pytest.mark.parametrize("seconds", [20, 4000])
def test_time_while_the_clock_was_ahead_has_a_note(target: Target, seconds: int) -> None:
    """The cluster was idle when the clock leapt by an hour, and changed before its correction."""
    revisions = range(24, 24 + seconds // 10)
    write_series(target, T + 3846, revisions, snapshots=[], continues=True)
    write_series(target, T + 246 + seconds, revisions[-1:], [revisions[-1]], timeline=3)
    write_series(target, T + 9000, revisions[-1:], [], timeline=3, continues=True)
    moment = read_catalog(target).find(time=T + 260)
    assert "clock was set back" in moment.notes[0] and moment.time == T + 245
    assert not read_catalog(target).find(time=T + 9001).notes


@pytest.mark.integration
@pytest.mark.parametrize(("down", "ahead"), [(0, 30), (20, 65), (5000, 10)])
def test_time_before_a_step_back_has_a_note(target: Target, down: int, ahead: int) -> None:
    """The runner was `down` for some seconds, and came back with a clock that was `ahead`."""
    start = T + 246 + down + ahead
    write_series(target, start, range(24, 44), snapshots=[], continues=True)
    write_series(target, start + 196 - ahead, range(43, 60), snapshots=[], continues=True)
    for time in (start - 1, start + 50):
        assert "clock was set back" in read_catalog(target).find(time=time).notes[-1]
    assert not read_catalog(target).find(time=start + 250).notes


def test_time_that_was_recorded_twice_is_the_later_one_with_a_note(target: Target) -> None:
    write_series(target, T + 210, range(24, 27), snapshots=[], continues=True)
    moment = read_catalog(target).find(time=T + 225)
    assert moment.revision == 25 and "recorded twice" in moment.notes[0]


def test_revision_comes_from_its_recording_and_not_from_a_later_snapshot(target, tmp_path) -> None:
    write_series(target, T + 300, range(30, 31), snapshots=[30])
    later = read_catalog(target).snapshots[-1]
    os.rename(tmp_path / later.name, tmp_path / replace(later, compact_revision=0).name)
    assert read_catalog(target).find(revision=22).snapshot.revision == 20
    assert "later snapshot" in read_catalog(target).find(revision=25).notes[0]


@pytest.mark.integration
def test_last_state_of_an_ended_timeline_is_deleted_only_by_name(target: Target, caplog) -> None:
    write_series(target, T + 300, range(2, 4), snapshots=[2], value="new", timeline=3)
    with caplog.at_level("INFO"):
        apply_retention(target, Retention(seconds=1, snapshots=1), T + 10**8)
    assert caplog.text.count("deleted the snapshot") == 3
    assert (value(target, time=T + 245), value(target, revision=3)) == ("v24", "new3")
    write_series(target, T + 400, range(2, 3), snapshots=[2], value="unwanted", timeline=4)
    with pytest.raises(NotRestorable, match="timeline 4 is still being recorded"):
        delete_timeline(target, 4, T + 410)
    for timeline in (4, 1):
        delete_timeline(target, timeline, T + 500)
    with pytest.raises(NotRestorable, match="timeline 3: it is the only timeline"):
        delete_timeline(target, 3, T + 500)
    assert len(files_in(Path(target.url))) == 3 and value(target) == "new3"


@pytest.mark.integration
def test_changes_that_differ_from_the_next_snapshot_are_found(target: Target, tmp_path: Path):
    other = open_target(str(tmp_path / "other"))
    write_series(other, T, range(2, 6), snapshots=[5], value="other")
    [foreign], ours = read_catalog(other).snapshots, read_catalog(target).snapshots[1]
    (tmp_path / ours.name).unlink()
    moved = replace(foreign, series=ours.series, index=ours.index)
    os.rename(tmp_path / "other" / foreign.name, tmp_path / moved.name)
    [problem] = find_problems(read_catalog(target))
    assert "don't lead to the keys of" in problem


@pytest.mark.integration
@pytest.mark.parametrize("seconds", range(5, 260, 15))
def test_retention_keeps_every_moment_of_its_time(target: Target, seconds: int) -> None:
    now = T + 250
    times = [t for t in (*range(T, T + 86, 5), *range(T + 200, T + 246, 15)) if t >= now - seconds]
    before = [value(target, time=time) for time in times]
    apply_retention(target, Retention(seconds), now)
    assert [value(target, time=time) for time in times] == before
    assert list(find_problems(read_catalog(target))) == []


@pytest.mark.parametrize(
    ("retention", "revisions", "files"),
    [
        (Retention(), [2, 5, 8, 20], 12),
        (Retention(seconds=215), [5, 8, 20], 10),
        (Retention(snapshots=2), [8, 20], 7),
        (Retention(seconds=1), [20], 4),
        (Retention(seconds=1000, snapshots=1), [20], 4),
    ],
)
def test_retention_deletes_the_rest(target, tmp_path: Path, retention, revisions, files) -> None:
    apply_retention(target, retention, T + 250)
    assert [snapshot.revision for snapshot in read_catalog(target).snapshots] == revisions
    assert len(files_in(tmp_path)) == files


@pytest.mark.parametrize("has_ended", [False, True])
def test_retention_waits_while_the_last_snapshot_is_damaged(tmp_path: Path, has_ended: bool):
    write_series(target := open_target(str(tmp_path)), 1000, range(2, 9), [2, 6])
    first, last = read_catalog(target).snapshots
    if has_ended:
        write_series(target, 2000, range(2, 4), [2], timeline=2)
    intact = (path := tmp_path / last.name).read_bytes()
    path.write_bytes(b"x" + intact[1:])
    before = files_in(tmp_path)
    assert apply_retention(target, Retention(seconds=10), 5000) == []
    assert files_in(tmp_path) == before
    path.write_bytes(intact)
    assert apply_retention(target, Retention(seconds=10), 9000) == [first]


def test_retention_waits_until_a_damaged_next_snapshot_expires(tmp_path: Path) -> None:
    write_series(target := open_target(str(tmp_path)), 1000, range(2, 12), [2, 5, 8])
    first, second, last = read_catalog(target).snapshots
    (tmp_path / second.name).write_bytes(bytes(second.size_bytes))
    assert apply_retention(target, Retention(seconds=100), second.time + 101) == []
    assert apply_retention(target, Retention(seconds=100), last.time + 101) == [first, second]


def test_retention_needs_no_temporary_space(tmp_path: Path, monkeypatch) -> None:
    write_series(target := open_target(str(tmp_path)), 1000, range(2, 9), [2, 6])
    monkeypatch.setattr("kvserver.backup.target.temporary_directory", lambda: "/dev/full")
    assert apply_retention(target, Retention(seconds=10), 9000)


def test_retention_leaves_foreign_files(target: Target, tmp_path: Path) -> None:
    [series, _] = read_catalog(target).series
    folders = (".", "snapshots", "heads", "changes", f"changes/{series}")
    foreign = [tmp_path / folder / "backup.db" for folder in folders]
    for path in foreign:
        path.write_text("mine")
    apply_retention(target, Retention(seconds=1), T + 10**7)
    assert [path.read_text() for path in foreign] == ["mine"] * len(folders)
    assert value(target) == "v24"


def test_retention_deletes_what_a_crash_left_only_after_a_day(target: Target, tmp_path: Path):
    complete = files_in(tmp_path)
    write_series(target, T + 300, range(30, 33), snapshots=[])
    assert "up to revision 32, are stored without" in read_catalog(target).find().notes[0]
    (tmp_path / f"snapshots/.keydeck-partial-{T + 300}-abc").touch()
    apply_retention(target, Retention(), T + 1000)
    assert len(files_in(tmp_path)) == len(complete) + 3
    apply_retention(target, Retention(), T + 1000 + ABANDONED_SECONDS)
    assert files_in(tmp_path) == complete


def test_only_the_owner_can_read_a_directory(tmp_path: Path) -> None:
    write_series(open_target(f"file://{tmp_path}/a%20b"), T, range(2, 4), snapshots=[2])
    modes = {(path.is_dir(), stat.S_IMODE(path.stat().st_mode)) for path in tmp_path.rglob("*")}
    assert modes == {(True, 0o700), (False, 0o600)} and (tmp_path / "a b").exists()


def test_file_instead_of_a_directory_is_explained(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    target = open_target(str(tmp_path / "file"))
    with pytest.raises(TargetError, match=r"^can't read .*/file: not a directory$"):
        read_catalog(target)
    with pytest.raises(TargetError, match=r"^can't write to .*/file: not a directory$"):
        target.write("heads/x", io.BytesIO())


@pytest.mark.parametrize(
    "url",
    [
        "",
        "s3://",
        "s3://bucket?endpoint=host:9000",
        "s3:/bucket",
        "s3://[SECRET",
        "ftp://host/SECRET",
        "file://host/SECRET",
        "s3://key:SECRET@bucket/prefix",
        "s3://key:SECRET/more@bucket",
        "gs://bucket",
        "s3://bucket/prefix?sig=SECRET",
        "s3://bucket?endpoint=https://user:SECRET@host",
    ],
)
def test_invalid_url_is_refused_without_showing_it(url: str) -> None:
    with pytest.raises(TargetError, match=r"^a backup URL") as raised:
        open_target(url)
    assert "SECRET" not in str(raised.value)


def test_malformed_credentials_are_explained() -> None:
    options = {"access_key_id": "a\n", "secret_access_key": "SECRET"}
    with pytest.raises(TargetError, match=r"^can't \w+ s3://b: .*invalid characters") as raised:
        read_catalog(open_target("s3://b?endpoint=http://127.0.0.1:1", options))
    assert "SECRET" not in str(raised.value)


@pytest.mark.integration
@pytest.mark.parametrize("seconds", [0, 1000])
@pytest.mark.parametrize("last_snapshots", [[], [7]])
def test_retention_loses_nothing_while_any_object_is_away(tmp_path, seconds, last_snapshots):
    target, start = open_target(str(tmp_path)), T - 2 * 86400
    now = T if seconds == 0 else T + 500
    write_series(target, start, range(2, 4), snapshots=[2])
    write_series(target, start + 20, range(3, 5), snapshots=[], continues=True)
    write_series(target, T if seconds else start + 40, range(4, 9), last_snapshots, continues=True)
    write_series(target, T + 100, range(20, 22), snapshots=[20], timeline=4)
    for series in read_catalog(target).series.values():
        format.write_head(target, series.origin, replace(series.head, has_snapshot=True))
    complete = files_in(tmp_path)
    for name, data in complete.items():
        target.delete(name)
        apply_retention(target, Retention(seconds), now)
        target.write(name, io.BytesIO(data))
        assert files_in(tmp_path).items() >= complete.items(), name


def test_damage_holds_retention_until_it_is_old_unless_it_is_the_last_state(target, tmp_path):
    for start in (T + 250, T + 300):
        write_series(target, start, range(24, 25), snapshots=[], continues=True)
    min(tmp_path.glob("heads/00000003-*")).unlink()
    assert apply_retention(target, Retention(seconds=1), T + 10**7) == []
    write_series(target, T + 400, range(30, 31), snapshots=[30])
    assert apply_retention(target, Retention(seconds=200), T + 410) == []
    apply_retention(target, Retention(seconds=200), T + 10**7)
    assert len(files_in(tmp_path)) == 2


@pytest.mark.parametrize("leaves_mount_point", [True, False])
def test_directory_that_is_away_is_not_created_again(tmp_path: Path, leaves_mount_point: bool):
    target = open_target(str(root := tmp_path / "mounted"))
    write_series(target, T, range(2, 4), snapshots=[2])
    root.rename(tmp_path / "away")
    if leaves_mount_point:
        root.mkdir()
    with pytest.raises(TargetError, match="unmounted"):
        target.write("heads/x", io.BytesIO())
    with pytest.raises(TargetError, match="unmounted"):
        read_catalog(target)
    assert not any(root.glob("*"))
    shutil.copytree(tmp_path / "away", root, dirs_exist_ok=True)
    assert value(target) == "v3"


def test_other_user_writes_for_the_owner_or_not_at_all(target, tmp_path: Path, monkeypatch):
    def refuse(*_: object, **__: object) -> None:
        raise PermissionError(1, "Operation not permitted")

    owners, before = [], files_in(tmp_path)
    system = SimpleNamespace(**vars(os))
    system.fstat, system.fchown = lambda _: SimpleNamespace(st_uid=os.geteuid() + 1), refuse
    monkeypatch.setattr("kvserver.backup.target.os", system)
    with pytest.raises(TargetError, match=f"run this as the user {os.geteuid()}"):
        target.write("snapshots/x", io.BytesIO())
    assert files_in(tmp_path) == before
    system.fchown = lambda _, user, group: owners.append(user)
    target.write("users/new/x", io.BytesIO())
    assert owners == [os.geteuid()] * 3


@pytest.mark.integration
def test_iterating_keys_unpacks_one_file_of_changes_at_a_time(tmp_path) -> None:
    target = open_target(str(tmp_path))
    write_series(target, 1000, range(2, 66), [2], "v" * 500_000)
    moment = read_catalog(target).find()
    tracemalloc.start()
    try:
        assert len(list(iterate_keys(moment, prefix_range(b"")))) == 1
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert peak_bytes < 12_000_000  # the 32 files have 1 MB each

"""A running backup finds its damaged and missing objects, heals, and claims only what restores."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path

import pytest

from kvserver.backup import (
    Catalog,
    ChangeLog,
    Checker,
    Extent,
    ForeignBackup,
    Retention,
    SeveralTimelines,
    TargetError,
    coverage_of,
    describe_timeline,
    format,
    init_backup,
    open_target,
    read_catalog,
    read_keys,
)
from kvserver.backup.checks import DAY_SECONDS, RETRY_SECONDS_MAX, WEEK_SECONDS
from kvserver.backup.lineage import find_place
from kvserver.backup.series_writer import HEALINGS_MAX
from kvserver.backup.threads import in_thread
from tests.backup.fakes import Data, FakeClock, FakeTarget
from tests.backup.helpers import restored_users, write_series
from tests.backup.world import ALL, POLICY, SETTLE_SECONDS, World

pytestmark = pytest.mark.integration

T = 1_800_000_000
CHECK_SECONDS = 20


@pytest.fixture
def world(monkeypatch) -> Iterator[World]:
    """A backup that reads all its objects every CHECK_SECONDS."""
    for name in ("DAY_SECONDS", "WEEK_SECONDS"):
        monkeypatch.setattr(f"kvserver.backup.checks.{name}", CHECK_SECONDS)
    world = World()
    world.cluster.put(b"first")
    world.start()
    world.settle()
    yield world
    world.close()


def restart(world: World, **policy: object) -> None:
    world.stop()
    world.policy = replace(POLICY, **policy)
    world.start()
    world.settle()


def damage(objects: dict[str, bytes], name: str, how: str = "overwrite") -> None:
    data = objects.pop(name)
    if how == "overwrite":
        objects[name] = data[:-8] + b"damaged!"
    elif how == "truncate":
        objects[name] = data[:20]


def names_in(objects: dict[str, bytes], folder: str) -> list[str]:
    return sorted(name for name in objects if name.startswith(folder))


def assert_restores(world: World, catalog: Catalog, extent: Extent) -> None:
    """Restore each revision of an extent, its first and last time, and some times in between."""
    kvs_at = {data.revision: data.kvs for _, data in world.cluster.past}
    for revision in range(extent.first_revision, extent.last_revision + 1):
        assert read_keys(catalog.find(revision=revision), ALL) == kvs_at[revision]
    between = [world.loop.rng.uniform(extent.start, extent.end) for _ in range(8)]
    for time in (extent.start, extent.end, *between):
        if not any(since < time < until for since, until in extent.gaps):
            moment = catalog.find(time=time)
            assert read_keys(moment, ALL) == kvs_at[moment.revision]


@pytest.mark.parametrize("seed", [*range(7), 15])
def test_after_random_damage_all_that_is_called_restorable_restores(world: World, seed: int):
    rng = world.loop.rng
    rng.seed(seed)
    keep_seconds = rng.choice((150, 1000))
    policy = {"snapshot_seconds": rng.choice((50, 500)), "retention": Retention(keep_seconds)}
    restart(world, **policy)
    intact: dict[str, bytes] = {}
    claimed: list[Extent] = []
    for _ in range(2):
        for _ in range(14):
            action = rng.choice(["put"] * 8 + ["password", "restart"])
            if action == "restart":
                restart(world, **policy)
            elif action == "password":
                world.cluster.set_password()
            else:
                world.cluster.put(b"k%d" % rng.randrange(4))
            world.wait(rng.choice((0.1, 1, 3, 12)))
        is_stopped = rng.random() < 0.5
        if is_stopped:
            world.stop()
        claimed += coverage_of(world.catalog()).restorable
        folders = ("changes", "changes", "snapshots", "snapshots", "users", "heads", "index")
        for folder in rng.sample(folders, 3):
            if names := names_in(world.objects, folder):
                name = rng.choice([names[-1], rng.choice(names)])
                if folder != "heads" or is_stopped or name != names[-1]:  # else it is rewritten
                    intact.setdefault(name, world.objects[name])
                damage(world.objects, name, rng.choice(("overwrite", "truncate", "remove")))
        if is_stopped:
            world.start()
        world.wait(CHECK_SECONDS + SETTLE_SECONDS)
        world.settle()  # this restores the present
        catalog = world.catalog()
        coverage = coverage_of(catalog)
        assert not coverage.damage and catalog.find().period.timeline == 1
        for extent in coverage.restorable:
            assert_restores(world, catalog, extent)

    world.stop()
    world.objects |= intact
    catalog = world.catalog()
    kvs_at = {data.revision: data.kvs for _, data in world.cluster.past}
    for extent in claimed:
        start = max(extent.start, world.loop.clock.wall() - keep_seconds)
        for time in range(math.ceil(start), int(extent.end), 3):
            moment = catalog.find(time=time)
            assert read_keys(moment, ALL) == kvs_at[moment.revision]


def write_keys(world: World, count: int = 4) -> None:
    for number in range(count):
        world.cluster.put(b"k%d" % number)
        world.wait(3)


@pytest.mark.parametrize("is_stopped", [False, True])
@pytest.mark.parametrize("snapshots", [1, 2])
def test_missing_first_snapshot_is_reported_until_it_is_put_back(
    world: World, snapshots: int, is_stopped: bool, caplog
) -> None:
    world.stop()
    world.objects.clear()
    init_backup(FakeTarget(world.objects))
    world.policy = replace(POLICY, snapshot_seconds=200, retention=Retention(WEEK_SECONDS))
    world.start()
    world.wait(5)
    write_keys(world)
    time, kvs = world.loop.clock.wall(), world.cluster.data.kvs
    world.wait(200 * snapshots - 190)
    if is_stopped:
        world.stop()
    name = names_in(world.objects, "snapshots")[0]
    snapshot = world.objects.pop(name)
    if is_stopped:
        world.start()
    world.settle()
    [lost] = [extent for extent in coverage_of(world.catalog()).extents if extent.is_lost]
    assert lost.start < time < lost.end and format.time_text(lost.start) in caplog.text
    assert world.running[-1][0].progress.timelines == 1

    world.objects[name] = snapshot
    assert not coverage_of(world.catalog()).losses
    world.settle()
    assert read_keys(world.catalog().find(time=time), ALL) == kvs
    assert not names_in(world.objects, "losses")


def damage_last(world: World, folders: str, how: str = "overwrite") -> None:
    for folder in folders.split():
        damage(world.objects, names_in(world.objects, folder)[-1], how)


@pytest.mark.parametrize("is_compacted", [False, True])
@pytest.mark.parametrize("cluster", ["same", "restored", "rolled back", "emptied"])
@pytest.mark.parametrize("folders", ["changes", "snapshots", "heads snapshots", "heads changes"])
def test_damage_at_a_start_begins_a_timeline_only_for_other_data(
    world: World, folders: str, cluster: str, is_compacted: bool
) -> None:
    write_keys(world, 2)
    early = world.cluster.data
    write_keys(world)
    world.stop()
    damage_last(world, folders)
    if cluster != "same":
        world.cluster.restore(Data() if cluster == "emptied" else early)
    if cluster != "restored":
        world.cluster.append_entries(5)  # the Raft log shows nothing
    for number in range(9):
        world.cluster.put(b"new%d" % number)
    if is_compacted:
        world.cluster.change(compacted=world.cluster.data.revision)
    world.start()
    world.settle()
    catalog = world.catalog()
    assert len(catalog.candidates) == (1 if cluster == "same" else 2)
    assert "can't be restored" in coverage_of(catalog).lost_text


@pytest.mark.parametrize("how", ["overwrite", "truncate", "remove"])
@pytest.mark.parametrize("later_writes", [0, 3, None])
def test_rollback_of_the_changes_that_were_lost_with_the_head_begins_a_timeline(
    world: World, later_writes: int | None, how: str
) -> None:
    """Only the index has the last revision. The cluster writes the same key again, or with None,
    isn't rolled back."""
    write_keys(world)
    early = world.cluster.data
    write_keys(world, 1)
    world.stop()
    damage_last(world, "heads changes", how)
    if later_writes is not None:
        world.cluster.restore(early)
        world.cluster.append_entries(5)
        write_keys(world, later_writes)
    world.start()
    world.settle()
    assert len(world.catalog().candidates) == (1 if later_writes is None else 2)


@pytest.mark.parametrize(
    ("folders", "is_compacted", "timelines"),
    [
        ("heads", False, 1),
        ("heads", True, 1),
        ("heads snapshots", False, 1),
        ("changes", False, 1),
        ("heads changes", False, 2),
        ("changes", True, 2),
        ("snapshots", True, 2),
    ],
)
def test_without_authors_only_the_data_can_show_that_the_cluster_continues(
    world: World, folders: str, is_compacted: bool, timelines: int
) -> None:
    world.cluster.records_authors = False
    write_keys(world)
    world.stop()
    damage_last(world, folders)
    write_keys(world, 2)
    if is_compacted:
        world.cluster.change(compacted=world.cluster.data.revision)
    world.start()
    world.settle()
    assert len(world.catalog().candidates) == timelines


def test_losing_every_record_of_the_last_write_begins_a_timeline(world: World) -> None:
    write_keys(world)
    world.stop()
    damage_last(world, "heads changes index")
    world.start()
    world.settle()
    assert len(world.catalog().candidates) == 2


@pytest.mark.parametrize("folders", ["", "changes"])
def test_head_of_an_early_release_begins_no_timeline(world: World, folders: str) -> None:
    write_keys(world)
    world.stop()
    [series] = world.catalog().series.values()
    early_head = format.Head(series.head.revision, series.head.time, series.head.revision)
    format.write_head(FakeTarget(world.objects), series.origin, early_head)
    damage_last(world, folders)
    write_keys(world, 2)
    world.cluster.change(compacted=world.cluster.data.revision)
    world.start()
    world.settle()
    assert len(world.catalog().candidates) == 1


def test_timeline_without_a_snapshot_counts_wherever_a_restore_needs_a_choice(world: World) -> None:
    write_keys(world)
    world.stop()
    damage_last(world, "snapshots", "remove")
    world.cluster.restore(Data())
    world.start()
    world.settle()
    with pytest.raises(SeveralTimelines):
        world.catalog().find()
    assert world.running[-1][0].progress.timelines == 2
    assert "damaged data at revision 6" in str(describe_timeline(world.catalog(), 1))


def test_snapshot_that_is_missing_at_a_start_is_reported_at_once(world: World) -> None:
    write_keys(world)
    world.stop()
    damage_last(world, "snapshots", "remove")
    world.policy = replace(POLICY, check_seconds=10 * SETTLE_SECONDS)
    world.start()
    world.settle()
    assert "can't be restored" in coverage_of(world.catalog()).lost_text


def test_backup_without_any_snapshot_still_refuses_another_cluster(world: World) -> None:
    world.stop()
    damage_last(world, "snapshots", "remove")
    cluster = world.cluster
    cluster.id = 2
    with pytest.raises(ForeignBackup, match="--restored-from 1"):
        find_place(cluster, world.catalog(), cluster.sample(), 0)
    cluster.append_entries(-1 - cluster.sample().surplus_max)
    world.policy = replace(POLICY, restored_from=1)
    world.start()
    world.settle()
    assert world.catalog().find().period.cluster_id == 2


def test_first_check_does_not_wait_for_the_interval(world: World) -> None:
    write_keys(world)
    world.wait(POLICY.snapshot_seconds)
    name = names_in(world.objects, "changes")[0]
    world.stop()
    damage(world.objects, name)
    world.policy = replace(POLICY, check_seconds=10 * SETTLE_SECONDS)
    world.start()
    world.settle()
    assert [loss.object_name for loss in format.list_losses(world.target)] == [name]


def test_damaged_backup_without_its_head_begins_a_timeline(world: World) -> None:
    """Only the index shows how far the series went."""
    write_keys(world, 2)
    early = world.cluster.data
    before = set(names_in(world.objects, "changes"))
    write_keys(world)
    world.stop()
    for name in {*names_in(world.objects, "heads"), *names_in(world.objects, "changes")} - before:
        damage(world.objects, name, "remove")
    damage(world.objects, names_in(world.objects, "snapshots")[-1])
    world.cluster.restore(early)
    world.cluster.append_entries(5)
    write_keys(world, 9)
    world.start()
    world.wait(SETTLE_SECONDS)
    assert world.catalog().newest().timeline == 2


@pytest.mark.parametrize("how", ["overwrite", "remove"])
@pytest.mark.parametrize("has_users", [False, True])
def test_lost_users_are_reported_and_lock_only_a_cluster_with_users(
    world: World, has_users: bool, how: str, caplog
) -> None:
    world.stop()
    world.objects.clear()
    init_backup(FakeTarget(world.objects))
    world.cluster.change(auth_revision=2 if has_users else 1)
    world.start()
    write_keys(world)
    time = world.loop.clock.wall() - 5
    for name in names_in(world.objects, "users"):
        damage(world.objects, name, how)
    world.wait(CHECK_SECONDS + SETTLE_SECONDS)
    is_enabled, _, _ = restored_users(world.catalog().find(time=time))
    assert is_enabled == has_users and "passwords and roles" in caplog.text


@pytest.mark.parametrize("how", ["overwrite", "truncate", "remove"])
@pytest.mark.parametrize("folder", ["changes", "snapshots"])
def test_lost_present_gets_one_snapshot_and_a_report(world: World, folder, how, caplog) -> None:
    restart(world, snapshot_seconds=10_000)
    world.cluster.put(b"k")
    world.settle()
    damage(world.objects, names_in(world.objects, folder)[-1], how)
    snapshots = set(names_in(world.objects, "snapshots"))
    world.wait(CHECK_SECONDS)
    world.settle()
    world.wait(5 * CHECK_SECONDS)
    assert len(set(names_in(world.objects, "snapshots")) - snapshots) == 1
    assert "can't be restored" in coverage_of(world.catalog()).lost_text
    assert "can't be restored" in caplog.text and world.running[-1][0].progress.gaps == 1


def test_damaged_copy_of_the_users_is_replaced(world: World) -> None:
    restart(world, snapshot_seconds=10_000)
    for name in names_in(world.objects, "users"):
        damage(world.objects, name)
    world.wait(CHECK_SECONDS)
    world.settle()  # this checks the password
    assert coverage_of(world.catalog()).lost_text == ""


def test_intact_backup_gets_no_loss_and_no_snapshot_while_it_expires(world: World) -> None:
    restart(world, snapshot_seconds=30, retention=Retention(seconds=60))
    for _ in range(60):
        world.cluster.put(b"k")
        world.wait(4)
        assert not names_in(world.objects, "losses")
        assert not world.running[-1][0].progress.healings


@pytest.mark.parametrize("how", ["overwrite", "truncate", "remove"])
def test_storage_that_damages_every_snapshot_causes_no_loop(world: World, how: str) -> None:
    restart(world, snapshot_seconds=400)
    seen: set[str] = set()
    for _ in range(1000):
        for name in set(names_in(world.objects, "snapshots")) - seen:
            seen.add(name)
            damage(world.objects, name, how)
        world.wait(1)
    assert len(seen) == 1 + HEALINGS_MAX + 2
    progress = world.running[-1][0].progress
    assert "keeps losing or damaging files" in progress.error and progress.lag_seconds > 60


def test_retention_keeps_the_last_state_that_can_be_restored(world: World) -> None:
    restart(world, snapshot_seconds=30, retention=Retention(seconds=40))
    seen = set(names_in(world.objects, "snapshots"))
    for _ in range(600):
        for name in set(names_in(world.objects, "snapshots")) - seen:
            seen.add(name)
            damage(world.objects, name)
        world.wait(0.5)
    assert read_keys(world.catalog().find(), ALL) == world.cluster.data.kvs


def test_check_that_hangs_does_not_delay_the_changes(world: World, monkeypatch) -> None:
    async def hanging(function, *arguments):
        if getattr(function, "__name__", "") == "check":
            await world.loop.create_future()
        return await in_thread(function, *arguments)

    monkeypatch.setattr("kvserver.backup.runner.in_thread", hanging)
    world.wait(CHECK_SECONDS)
    world.cluster.put(b"k")
    world.settle()


class CountingTarget(FakeTarget):
    """Counts the reads of snapshots and changes, and fails for the object `unreadable`."""

    unreadable = ""

    def __init__(self) -> None:
        super().__init__()
        self.reads: Counter[str] = Counter()
        write_series(self, T, range(2, 11), snapshots=[2, 6])

    def chunks(self, name: str) -> Iterator[bytes]:
        if not name.startswith("heads"):
            self.reads[name] += 1
        if name == self.unreadable:
            raise TargetError("input/output error")
        return super().chunks(name)


def test_present_is_read_daily_and_the_rest_weekly() -> None:
    target = CountingTarget()
    clock = FakeClock()
    checker = Checker(target, clock)
    for hour in range(int(WEEK_SECONDS / 3600) + 1):
        clock.seconds = hour * 3600
        assert not checker.check()
    old_snapshot, new_snapshot = names_in(target.objects, "snapshots")
    changes = [target.reads[name] for name in names_in(target.objects, "changes")]
    assert (target.reads[old_snapshot], target.reads[new_snapshot]) == (2, 8)
    assert changes == [2, 2, 8, 8]


def test_unreadable_object_is_no_loss_and_does_not_stop_the_other_checks() -> None:
    target = CountingTarget()
    clock = FakeClock()
    checker = Checker(target, clock)
    oldest, *_, target.unreadable = names_in(target.objects, "changes")
    damage(target.objects, oldest)
    assert checker.check()
    for minute in range(120):
        clock.seconds = minute * 60
        with pytest.raises(TargetError, match="can't be checked: input/output error"):
            checker.check()
    assert target.reads[target.unreadable] < 12
    assert [loss.object_name for loss in format.list_losses(target)] == [oldest]
    target.unreadable = ""
    clock.seconds += RETRY_SECONDS_MAX
    assert not checker.check()


@pytest.mark.parametrize("folder", ["changes", "snapshots"])
def test_loss_ends_when_the_object_is_put_back(folder: str) -> None:
    target = CountingTarget()
    clock = FakeClock()
    checker = Checker(target, clock)
    intact = dict(target.objects)
    damage(target.objects, names_in(target.objects, folder)[-1])
    assert checker.check()
    target.objects |= intact
    clock.seconds += DAY_SECONDS
    assert not checker.check() and target.objects == intact


def test_snapshot_in_a_directory_is_read_when_its_file_changes(tmp_path: Path) -> None:
    target = open_target(str(tmp_path))
    write_series(target, T, range(2, 11), snapshots=[2, 6])
    checker = Checker(target)
    assert not checker.check()
    oldest = read_catalog(target).snapshots[0]
    (tmp_path / oldest.name).write_bytes(bytes(oldest.size_bytes))
    assert checker.check()
    lost, kept = coverage_of(read_catalog(target)).extents
    assert (lost.is_lost, lost.start, lost.end) == (True, T, T + 40)
    assert (kept.is_lost, kept.first_revision, kept.last_revision) == (False, 6, 10)


def test_history_lists_only_near_the_wanted_revision(monkeypatch) -> None:
    monkeypatch.setattr("kvserver.backup.change_log.FIRST_LISTED_REVISIONS", 4)
    target = FakeTarget()
    write_series(target, T, range(2, 200), snapshots=[2])
    log = ChangeLog(read_catalog(target).periods)
    starts = []
    listing = target.list
    target.list = lambda folder, after="": starts.append(int(after[-19:])) or listing(folder, after)
    spans = log.spans(ALL, last=150)
    first = next(spans)
    assert min(starts) == 147
    revisions = [entry.revision for span in (first, *spans) for entry in span.entries]
    assert revisions == list(range(150, 2, -1))

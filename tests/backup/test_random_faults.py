"""The promises of a continuous backup, under random and under chosen faults, on simulated time."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Iterator
from dataclasses import replace
from itertools import pairwise

import pytest

from kvserver.backup import (
    Catalog,
    ChangeLog,
    ForeignBackup,
    NotRestorable,
    Policy,
    Retention,
    SeveralTimelines,
    TargetError,
    delete_timeline,
    describe_timeline,
    find_problems,
    read_keys,
)
from kvserver.backup.format import MARKER, cluster_of, new_series
from kvserver.backup.lineage import find_place
from kvserver.backup.progress import HANG_SECONDS, Progress
from kvserver.backup.restore import UNKNOWN_TTL_SECONDS
from kvserver.backup.threads import in_thread
from kvserver.errors import BackupError
from tests.backup.fakes import Data, FakeCluster, FakeTarget
from tests.backup.helpers import restored_ttls
from tests.backup.world import ALL, POLICY, SETTLE_SECONDS, World, password_at

pytestmark = pytest.mark.integration

LATE_SECONDS_MAX = POLICY.unobserved_seconds_max + 2
"""How much later than its change a recorded time can be."""


@pytest.fixture
def world() -> Iterator[World]:
    world = World()
    world.cluster.put(b"first")
    world.start()
    world.settle()
    yield world
    world.close()


WRITES = ["put"] * 8 + ["leased put", "delete", "password"] * 2
FAULTS = [
    "is_down",
    "is_full",
    "loses_answers",
    "all",
    "snapshots",
    "leases",
    "stop",
    "kill",
    "second runner",
    "failover",
    "removal",
    "heal",
    "heal",
    "heal",
    "heal",
]
BREAKS = ["compact", "restore", "loss"]
"""The events after which a new timeline may begin."""


def act(world: World, action: str) -> None:
    cluster = world.cluster
    rng = world.loop.rng
    key = b"k%d" % rng.randrange(5)
    match action:
        case "put":
            cluster.put(key)
        case "leased put":
            cluster.put(key, lease=rng.randrange(100, 10_000))
        case "delete":
            cluster.delete(key)
        case "password":
            cluster.set_password()
        case "is_down" | "is_full" | "loses_answers":
            setattr(world.target, action, True)
        case "all" | "snapshots" | "leases":
            cluster.failing.add(action)
        case "heal":
            world.heal()
        case "stop" | "kill":
            getattr(world, action)()
            cluster.put(key)
            world.start()
        case "second runner":
            world.start()
            world.wait(rng.uniform(0, 15))
            world.stop()
        case "failover":
            cluster.starts += 1
        case "removal":
            cluster.members = {number + 1 for number in cluster.members}
        case "compact":
            cluster.change(compacted=cluster.data.revision)
        case "restore":
            cluster.restore(rng.choice(cluster.past)[1])
        case "loss":
            cluster.restore(Data())


def check_time(world: World, catalog: Catalog, time: float) -> bool:
    """Check that a time is refused, or gives a state of that time. Return whether it gave one."""
    try:
        moment = catalog.find(time=time)
    except NotRestorable:
        return False
    spans = list(pairwise([*world.cluster.past, (math.inf, None)]))
    since = moment.time - LATE_SECONDS_MAX
    states = [data for (start, data), (end, _) in spans if start <= time and end >= since]
    assert read_keys(moment, ALL) in [data.kvs for data in states]
    assert password_at(moment) in [b"", *(data.password for data in states)]
    ttls, _ = restored_ttls(moment)
    assert all(ttl in (lease, UNKNOWN_TTL_SECONDS) for lease, ttl in ttls.items())
    return True


def check_authors(catalog: Catalog) -> int:
    """Check that no change has the author of another one. Return how many have an author."""
    log = ChangeLog(catalog.periods)
    entries = [entry for span in log.spans(ALL) for entry in span.entries if entry.author.user]
    values = {position: kv for part in log.values(entries) for position, kv in part.items()}
    for entry in entries:
        assert entry.author.user == values[entry.key, entry.revision].value.decode()
    return len(entries)


@pytest.mark.parametrize("seed", range(12))
def test_random_faults_lose_no_stored_state_and_give_no_wrong_one(world: World, seed: int) -> None:
    rng = world.loop.rng
    rng.seed(seed)
    has_breaks = seed % 3 > 0
    retention = Retention(seconds=60) if seed % 3 == 2 else Retention()
    world.stop()
    world.policy = replace(POLICY, retention=retention, pending_bytes_max=rng.choice((1000, 10**6)))
    world.start()
    last_states = []
    for action in rng.choices(WRITES + FAULTS + (BREAKS if has_breaks else []), k=50):
        if action == "loss":
            world.cluster.put(b"only in this timeline")
            world.settle()
            last_states.append(world.cluster.data.kvs)
        act(world, action)
        if action == "loss":
            world.settle()
        world.wait(rng.choice((0.01, 0.3, 2, 12)))
    world.settle()
    world.cluster.put(b"just before the stop")
    world.stop()

    catalog = world.catalog()
    timelines = {period.timeline for period in catalog.periods}
    kept = [read_keys(catalog.of_timeline(number).find(), ALL) for number in timelines]
    assert all(state in kept for state in [*last_states, world.cluster.data.kvs])
    times = [time + rng.uniform(-1, 3) for time, _ in rng.sample(world.cluster.past, 10)]
    assert sum(check_time(world, catalog, time) for time in [*times, catalog.newest().end]) > 0
    assert sum(check_authors(catalog.of_timeline(number)) for number in timelines) > 0
    if not has_breaks:
        assert len(timelines) == 1 and list(find_problems(catalog)) == []
        for _, data in world.cluster.past:
            assert read_keys(catalog.find(revision=data.revision), ALL) == data.kvs


def test_members_that_hang_on_authors_do_not_delay_the_changes(world: World, monkeypatch) -> None:
    async def hanging(function, *arguments):
        if function == world.cluster.authors:
            await asyncio.sleep(1000)
        return await in_thread(function, *arguments)

    monkeypatch.setattr("kvserver.backup.indexer.in_thread", hanging)
    for _ in range(3):
        world.cluster.put(b"k")
        world.settle()
    world.stop()
    assert world.newest().revision == world.cluster.data.revision


def test_authors_of_a_restored_cluster_are_not_stored_for_the_old_changes(world: World) -> None:
    """The restore happens while the members are asked, so no sample has shown it yet."""
    cluster = world.cluster
    before = cluster.data
    read_authors = cluster.authors

    def restore_and_read(revisions: range):
        cluster.authors = read_authors
        cluster.restore(before)
        cluster.put(b"k")
        return read_authors(revisions)

    cluster.authors = restore_and_read
    cluster.put(b"k")
    world.settle()
    assert cluster.starts == 1
    check_authors(world.catalog().of_timeline(1))


def test_unavailable_target_loses_no_time_and_no_password(world: World) -> None:
    world.stop()
    world.policy = replace(POLICY, pending_bytes_max=1)
    world.start()
    world.settle()
    world.target.is_down = True
    expected = {}
    for _ in range(3):
        world.cluster.put(b"k")
        world.cluster.set_password()
        world.wait(20)
        expected[world.loop.clock.wall() - 5] = world.cluster.data
    world.heal()
    world.stop()
    for time, data in expected.items():
        moment = world.catalog().find(time=time)
        assert (moment.revision, password_at(moment)) == (data.revision, data.password)


def test_ttls_that_were_left_unread_are_read_by_a_later_runner(world: World) -> None:
    world.cluster.failing.add("leases")
    for lease in (600, 700):
        world.cluster.put(b"k%d" % lease, lease)
        world.wait(5)
        world.stop()
        world.start()
    assert set(restored_ttls(world.newest())[0].values()) == {UNKNOWN_TTL_SECONDS}
    world.settle()
    assert len(world.catalog().snapshots) == 1


def start_without_snapshots(world: World) -> None:
    """Start a runner, and let snapshots fail as soon as its series has a head."""
    count = len(world.catalog().series)
    world.cluster.failing.clear()
    world.start()
    while len(world.catalog().series) == count:
        world.wait(0.01)
    world.cluster.failing.add("snapshots")


def test_failover_needs_no_snapshot(world: World) -> None:
    world.cluster.failing.add("snapshots")
    act(world, "failover")
    world.wait(10)
    assert password_at(world.newest()) == b"first"
    assert world.running[-1][0].progress.error == ""


def test_unchanged_password_survives_a_crash_loop(world: World) -> None:
    for seconds in (5, 0, 0, 5):
        world.kill()
        world.cluster.put(b"k")
        start_without_snapshots(world)
        world.wait(seconds)
        assert password_at(world.newest()) == b"first"


def test_password_that_changed_during_an_outage_is_not_inherited(world: World) -> None:
    world.stop()
    world.cluster.set_password()
    for _ in range(2):
        start_without_snapshots(world)
        world.wait(5)
        world.kill()
        assert password_at(world.newest()) == b""


def test_snapshot_corrects_an_inherited_password(world: World) -> None:
    world.stop()
    world.cluster.change(password=b"of an unnoticed restore, with the same version")
    world.start()
    world.settle()


def start_after_compaction(world: World) -> None:
    for _ in range(10):
        world.cluster.put(b"first")
    act(world, "compact")
    world.start()
    world.settle()


@pytest.mark.parametrize("event", ["compaction", "clock"])
def test_harmless_gap_blocks_no_restore_and_expires(world: World, event: str) -> None:
    for key in (b"leased", b"also leased"):
        world.cluster.put(key, lease=60)
    world.stop()
    old_objects = set(world.objects) - {MARKER}
    world.policy = replace(POLICY, retention=Retention(seconds=60))
    for key in (b"leased", b"also leased"):
        world.cluster.delete(key)
    if event == "compaction":
        start_after_compaction(world)
    else:
        world.loop.clock.offset -= 5
        world.start()
        world.settle()
    assert read_keys(world.catalog().find(), ALL) == world.cluster.data.kvs
    world.wait(60)
    assert not old_objects & set(world.objects)


def test_restore_in_a_gap_needs_a_choice_although_most_keys_remain(world: World) -> None:
    world.cluster.put(b"kept")
    early = world.cluster.data
    world.cluster.put(b"lost")
    world.cluster.append_entries(5)
    world.stop()
    world.cluster.restore(early)
    start_after_compaction(world)
    with pytest.raises(SeveralTimelines):
        world.catalog().find()


def test_cluster_emptied_in_a_gap_is_reported_until_a_person_chooses(world: World) -> None:
    """Its Raft log has caught up, and its only key was created at the same revision."""
    world.cluster.put(b"lost")
    world.stop()
    act(world, "loss")
    world.cluster.append_entries(5)
    start_after_compaction(world)
    with pytest.raises(SeveralTimelines):
        world.catalog().find()
    old, new = (describe_timeline(world.catalog(), number) for number in (1, 2))
    assert (old.keys, new.keys) == (2, 1)
    assert "half of the keys were deleted" in new.reason

    act(world, "stop")
    world.settle()
    progress = world.running[-1][0].progress
    assert progress.timelines == 2
    delete_timeline(world.target, 1, world.loop.clock.wall())
    world.settle()
    assert progress.timelines == 1
    assert world.catalog().find().revision == world.cluster.data.revision


def test_password_of_a_restored_cluster_is_unknown_without_a_snapshot(world: World) -> None:
    world.stop()
    world.cluster.restore(replace(world.cluster.data, password=b"other"))
    start_without_snapshots(world)
    world.wait(10)
    assert password_at(world.newest()) == b""
    world.settle()


def test_emptied_target_gets_a_new_snapshot(world: World) -> None:
    world.objects.clear()
    world.cluster.put(b"k")
    world.settle()


def test_snapshot_is_stored_only_after_the_changes_before_it(world: World) -> None:
    while len(world.catalog().snapshots) == 1:
        world.cluster.put(b"k")
        world.wait(0.4)
    [series] = world.catalog().series.values()
    assert series.head.revision >= series.snapshots[-1].revision


def test_second_runner_waits_until_the_first_has_stalled(world: World) -> None:
    first = world.target
    world.start()
    world.wait(SETTLE_SECONDS)
    assert len(world.catalog().series) == 1
    first.is_down = True
    world.cluster.put(b"k")
    world.settle()
    world.stop()
    world.cluster.put(b"k")
    world.settle()


def test_removal_of_a_member_with_wrong_data_begins_a_timeline(world: World, caplog) -> None:
    world.cluster.change(events=())
    world.cluster.put(b"the data of the other members")
    act(world, "removal")
    world.settle()
    assert "timeline 2 begins, because the cluster had other data" in caplog.text


def test_stop_before_the_first_snapshot_warns(world: World, caplog) -> None:
    world.cluster.failing.add("snapshots")
    act(world, "loss")
    world.wait(10)
    world.stop()
    assert "before its first snapshot is stored" in caplog.text


def test_times_of_a_clock_that_is_behind_get_their_own_period(world: World) -> None:
    for days in (-30, 30):
        world.loop.clock.offset += days * 86400
        world.settle()
    with pytest.raises(NotRestorable):
        world.catalog().find(time=world.loop.clock.wall() - 86400)
    assert [period.timeline for period in world.catalog().periods] == [1, 1, 1]


def test_leap_of_the_clock_expires_only_what_a_full_target_needs(world: World) -> None:
    world.wait(3 * POLICY.snapshot_seconds)
    world.stop()
    oldest, *others = world.catalog().snapshots
    world.loop.clock.offset += 30 * 86400
    world.policy = replace(POLICY, retention=Retention(seconds=86400))
    world.start()
    world.settle()
    assert oldest.name in world.objects
    world.target.is_full = True
    while oldest.name in world.objects:
        world.wait(0.1)
    world.settle()
    assert all(snapshot.name in world.objects for snapshot in others)


@pytest.mark.parametrize("writes", [0, 5])
def test_cluster_that_began_empty_does_not_pass_for_a_restored_one(world: World, writes: int):
    world.stop()
    act(world, "loss")
    world.cluster.id = 2
    for _ in range(writes):
        world.cluster.put(b"first")
    for restored_from, message in (1, "may have started empty"), (0, "--restored-from 1"):
        with pytest.raises(ForeignBackup, match=message):
            find_place(world.cluster, world.catalog(), world.cluster.sample(), restored_from)


def test_restore_of_an_early_state_needs_no_choice(world: World) -> None:
    early = world.cluster.data
    for number in range(5):
        world.cluster.put(b"k%d" % number)
    world.stop()
    world.cluster.restore(early)
    world.cluster.id = 2
    world.cluster.append_entries(-1 - world.cluster.sample().surplus_max)
    world.policy = replace(POLICY, restored_from=1)
    world.start()
    world.settle()
    assert world.catalog().find().period.cluster_id == 2


@pytest.mark.parametrize(("keys", "timelines"), [([b"a"], 1), ([b"a", b"b"], 2)])
def test_keys_written_again_in_a_gap_count_as_deleted(world: World, keys, timelines: int) -> None:
    world.cluster.put(b"a")
    world.cluster.put(b"b")
    world.stop()
    for key in keys:
        world.cluster.delete(key)
        world.cluster.put(key)
    start_after_compaction(world)
    assert len(world.catalog().candidates) == timelines


def test_damage_of_the_old_timeline_does_not_choose_the_emptied_cluster(world: World) -> None:
    world.stop()
    old_snapshots = world.catalog().snapshots
    act(world, "loss")
    world.start()
    world.settle()
    for snapshot in old_snapshots:
        world.objects[snapshot.name] = b"truncated"
    with pytest.raises(SeveralTimelines, match="timeline 1 ends with revision 2"):
        world.catalog().find()


def start_restored_cluster(world: World, cluster_id: int) -> None:
    """Back up a cluster that was restored from cluster 1. The earlier clusters keep running."""
    restored = FakeCluster(world.loop.clock)
    restored.id = cluster_id
    restored.restore(world.cluster.data)
    restored.append_entries(-1 - restored.sample().surplus_max)
    world.cluster = restored
    world.policy = replace(POLICY, restored_from=1)
    world.start()


def writing_clusters(world: World) -> set[int]:
    """Return the IDs of the clusters whose series change while all clusters are written."""
    before = world.catalog().series
    for runner, _ in world.running:
        runner.source.put(b"k")
    world.wait(SETTLE_SECONDS)
    after = world.catalog().series
    return {cluster_of(name) for name in after if after[name] != before.get(name)}


@pytest.mark.parametrize("outage", ["quorum", "storage", "process"])
def test_old_cluster_that_returns_after_a_restore_stays_out_of_the_backup(
    world: World, outage: str, caplog
) -> None:
    old_cluster = world.cluster
    old_target = world.target
    match outage:
        case "quorum":
            old_cluster.failing.add("all")
        case "storage":
            old_target.is_down = True
        case "process":
            world.kill()
    world.wait(SETTLE_SECONDS)
    start_restored_cluster(world, 2)
    world.settle()
    old_cluster.failing.clear()
    old_target.is_down = False
    if outage == "process":
        world.cluster = old_cluster
        world.policy = POLICY
        world.start()
    assert writing_clusters(world) == {2}
    assert "the cluster 2 is writing its backup to fake, but this is the cluster 1" in caplog.text
    for runner, _ in world.running:
        runner.target.is_down = runner.source is not old_cluster
    assert writing_clusters(world) == set()
    assert "a restore has replaced this cluster" in caplog.text
    assert "--restored-from" not in caplog.text


@pytest.mark.parametrize("delay_seconds", [0, 0.05, 0.1, 0.2, SETTLE_SECONDS])
def test_only_one_of_two_restored_clusters_continues_the_backup(
    world: World, delay_seconds: float, caplog
) -> None:
    world.kill()
    start_restored_cluster(world, 2)
    world.wait(delay_seconds)
    start_restored_cluster(world, 3)
    world.wait(SETTLE_SECONDS)
    [writer] = writing_clusters(world)
    assert f"the cluster {writer} is writing its backup" in caplog.text
    for runner, _ in world.running:
        runner.target.is_down = runner.source.id == writer
    assert writing_clusters(world) == set()
    assert "another restore has already continued the backup of the cluster 1" in caplog.text


def test_retention_of_the_old_cluster_spares_the_backup_of_the_restored_one(world: World) -> None:
    world.stop()
    world.policy = replace(POLICY, retention=Retention(snapshots=1))
    world.start()
    world.settle()
    world.cluster.failing.add("all")
    world.wait(SETTLE_SECONDS)
    world.target.is_down = True
    start_restored_cluster(world, 2)
    world.wait(3 * POLICY.snapshot_seconds)
    world.stop()
    before = set(world.objects)
    world.target.is_down = False
    world.wait(SETTLE_SECONDS)
    assert set(world.objects) == before


def test_refusal_is_logged_although_an_outage_came_first(world: World, caplog) -> None:
    progress = Progress(world.loop.clock, POLICY.unobserved_seconds_max)
    for error in TargetError("outage"), BackupError("refusal"), BackupError("refusal"):
        progress.note_failure("start", error)
    assert caplog.messages == ["outage; retrying", "refusal; retrying"]


def test_idle_backup_lists_little_more_than_once_per_upload(world: World) -> None:
    """S3 charges for listings. The guide to continuous backups gives their number."""
    world.stop()
    world.policy = Policy()
    world.start()
    world.settle()
    world.target.listings = 0
    world.wait(600)
    assert world.target.listings / 600 < 0.85


def test_runner_follows_a_timeline_that_a_single_snapshot_has_begun(world: World) -> None:
    [snapshot] = world.catalog().snapshots
    single = replace(snapshot, series=new_series(2, timeline=2, cluster_id=1))
    world.objects[single.name] = world.objects[snapshot.name]
    world.cluster.put(b"k")
    world.settle()
    assert world.newest().period.timeline == 2


@pytest.mark.parametrize("module", ["runner", "series_writer"])
def test_target_that_hangs_is_logged(world: World, module: str, monkeypatch, caplog) -> None:
    async def hanging(function, *arguments):
        if any(isinstance(argument, FakeTarget) for argument in arguments):
            await asyncio.sleep(HANG_SECONDS + 10)
        return await in_thread(function, *arguments)

    world.wait(HANG_SECONDS)
    assert "still waiting" not in caplog.text
    with monkeypatch.context() as patch:
        patch.setattr(f"kvserver.backup.{module}.in_thread", hanging)
        if module == "runner":
            world.stop()
            world.start()
        world.wait(HANG_SECONDS + 5)
    assert "still waiting for fake" in caplog.text
    world.settle()

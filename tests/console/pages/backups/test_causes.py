"""Each backup has one state, which its card and its alert both report."""

from __future__ import annotations

import time
from collections.abc import Iterator
from functools import partial
from itertools import permutations
from pathlib import Path

import pytest
from django.conf import settings
from django.urls import reverse
from django.utils.timezone import now

from console.backups import continuous_backup, snapshot_directory
from console.cluster_api.client_pool import clients
from console.domain.alerts import CHECKS_MIN
from console.jobs import runner, scheduler
from console.jobs.backups import continuous
from console.models import (
    Cluster,
    ContinuousBackup,
    Delivery,
    NotificationTarget,
    SnapshotSchedule,
)
from console.monitoring.alerts import check_backups
from console.monitoring.background import Lease
from console.monitoring.deliveries import queue_messages
from kvserver.backup import Policy
from kvserver.backup.series_writer import HEALINGS_MAX
from tests.console.support.accounts import browser_of, make_account
from tests.console.support.health import clear_sampler_cache
from tests.console.support.pages import select, text_of
from tests.console.support.previews import effect
from tests.console.support.snapshots import damage
from tests.support.members.clusters import running_cluster
from tests.support.members.servers import KEYDECK, ServerProcess, wait_until

pytestmark = pytest.mark.integration

SECONDS_MAX = 120
PAGE, RESTORE = (reverse(name, args=["both"]) for name in ("snapshots", "restore_keys"))


class Backups:
    """A cluster with three scheduled snapshots and a continuous backup of a deleted key. Each cause
    of a failure is a method, which returns the cards that it turns red."""

    def __init__(self, member: ServerProcess) -> None:
        self.member = member
        self.cluster = Cluster.objects.create(slug="both", name="both", endpoints=member.client_url)
        self.runners = continuous.ContinuousBackups()
        snapshot_directory.prepare(self.cluster)
        SnapshotSchedule.objects.create(cluster=self.cluster, is_on=True)
        ContinuousBackup.objects.create(cluster=self.cluster, is_on=True)
        with member.client() as client:
            self.revision = client.put(b"/lost", b"1").header.revision
            for _ in range(3):
                self.take_scheduled_snapshot()
            self.wait_for(
                lambda: any(one.periods for one in continuous_backup.catalogs(self.cluster))
            )
            client.delete(b"/lost")
        self.intact = [settings.SNAPSHOT_DIR / row.file for row in self.cluster.snapshots.all()]

    def take_scheduled_snapshot(self) -> None:
        SnapshotSchedule.objects.update(next_at=now())
        scheduler.start_due_snapshots()

    def wait_for(self, condition) -> None:
        wait_until(lambda: self.runners.update() or condition(), SECONDS_MAX, "the backup's state")

    def wait_for_error(self, text: str) -> None:
        self.wait_for(lambda: text in ContinuousBackup.of(self.cluster).error)

    def member_down(self) -> set[str]:
        self.member.kill()
        self.take_scheduled_snapshot()
        self.wait_for_error("the cluster")
        return {"scheduled", "continuous"}

    def file_missing(self) -> set[str]:
        self.intact.pop(0).unlink()
        return {"scheduled"}

    def file_damaged(self) -> set[str]:
        damage(self.intact.pop(0))
        return {"scheduled"}

    def continuous_file_damaged(self) -> set[str]:
        [running] = self.runners._runners.values()
        running.progress.healings += [time.monotonic()] * HEALINGS_MAX  # or it would heal at once
        damage(max(continuous_backup.directory_of(self.cluster).glob("*/snapshots/*.db")))
        self.wait_for_error("keeps losing or damaging files")
        return {"continuous"}

    def directory_missing(self) -> set[str]:
        settings.SNAPSHOT_DIR.rename(settings.SNAPSHOT_DIR.with_name("unmounted"))
        return {"scheduled", "continuous"}


CAUSES = ("member_down", "file_missing", "file_damaged", "continuous_file_damaged")
PAIRS = [*permutations(CAUSES, 2), *((cause, "directory_missing") for cause in CAUSES)]
"""A missing directory comes last, because it leaves no files to damage."""


@pytest.fixture
def backups(db, settings, tmp_path: Path, monkeypatch) -> Iterator[Backups]:
    settings.CONSOLE_DIR, settings.SNAPSHOT_DIR = tmp_path, tmp_path / "snapshots"
    monkeypatch.setattr(runner, "launch", lambda job: runner.execute(job.pk))
    monkeypatch.setattr("console.monitoring.background.VALID_SECONDS", 3600.0)
    monkeypatch.setattr("kvserver.backup.Policy", partial(Policy, check_seconds=0.2))
    monkeypatch.setattr(continuous, "lease", Lease())
    continuous.lease.renew()
    clear_sampler_cache()
    NotificationTarget.objects.create(name="on call", level_min=1, base_url="http://testserver")
    with running_cluster(KEYDECK, tmp_path) as [member]:
        backups = Backups(member)
        yield backups
        backups.runners.stop()
        clients.close()


def new_messages() -> list[Delivery]:
    last = Delivery.objects.first()
    for _ in range(CHECKS_MIN):
        check_backups()
    queue_messages()
    return list(Delivery.objects.filter(pk__gt=last.pk if last else 0))


@pytest.mark.parametrize("causes", PAIRS, ids="+".join)
def test_each_cause_sends_a_message_and_a_green_backup_can_be_restored(backups, causes) -> None:
    browser = browser_of(make_account("root"))
    backups.wait_for(lambda: len(select(browser.get(PAGE), "#states > .ok")) == 2)
    assert not new_messages()
    red: set[str] = set()
    for cause in causes:
        red |= getattr(backups, cause)()
        [message] = [each for each in new_messages() if each.payload["kind"] == "backup-failed"]
        page = browser.get(PAGE)
        assert {card["id"] for card in select(page, "#states > .danger")} == red
        for banner in select(page, "#states .banner"):
            assert text_of(banner, "p").split(".")[0][:30] in message.payload["description"]
        for card in select(page, "#states > .ok"):
            form = {"source": "continuous", "revision": backups.revision}
            if card["id"] == "scheduled":
                form = {"source": f"snapshot:{backups.cluster.snapshots.first().name}"}
            assert effect(browser.post(RESTORE, form, follow=True)) == "Create 1 key"

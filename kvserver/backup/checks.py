"""Reads a backup's objects back regularly, and notes the damaged and missing ones as losses.

The terms are defined in `__init__.py`."""

from __future__ import annotations

import hashlib
import logging
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from kvserver.backup import format
from kvserver.backup.catalog import Catalog, Moment, Period, read_catalog
from kvserver.backup.coverage import coverage_of, intact_snapshots
from kvserver.backup.errors import Damaged, TargetError
from kvserver.backup.format import Loss, Point, StoredSnapshot
from kvserver.backup.target import Directory, Target
from kvserver.platform.clock import Clock, SystemClock

DAY_SECONDS = 86400.0
WEEK_SECONDS = 7 * DAY_SECONDS
RETRY_SECONDS_MAX = 3600.0
ROUND_SECONDS = 20.0
"""After this time, `Checker.check` begins no further stretch, so that its caller can go on."""

log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class Stretch:
    """A snapshot, and the changes, index and users from there to the revision `until`. The
    attributes that are compared decide whether an earlier check of it still counts."""

    period: Period = field(compare=False)
    until: int = field(compare=False)
    snapshot: StoredSnapshot
    is_needed: bool = False
    """Whether a restore of the newest state needs it."""
    version: tuple[int, int] = (0, 0)
    """Changes with the snapshot's file, and if the next snapshot disappears."""

    @property
    def series(self) -> list[str]:
        """The names of the series that have its objects."""
        return [
            series.name
            for series in self.period.series
            if series.name >= self.snapshot.series
            and (not series.origin or series.origin.parent_end.revision <= self.until)
        ]

    def read(self) -> list[Loss]:
        """Read all objects, and return the losses among them. Raises `TargetError`."""
        target = self.period.target
        snapshot = self.snapshot
        losses = self.period.loss_between(snapshot, self.until, reads=True)
        for series in self.series:
            copies = [file for file in format.list_users(target, series) if file.is_copy]
            ends = {file.name: format.BEGINNING for file in copies}
            for file in format.list_index(target, series, snapshot.revision):
                if file.last > self.until:
                    break
                ends[file.name] = Point(file.last - 1, 0)
            losses += [Loss(series, ends[name], name) for name in ends if is_damaged(target, name)]
        point = Point.at(snapshot.revision, snapshot.time)
        [own] = (series for series in self.period.series if series.name == snapshot.series)
        try:
            Moment(self.period, snapshot, point.revision, point.time, (), own, point).users_files()
        except Damaged:
            losses.append(Loss(own.name, point, f"{format.USERS}/{own.name}"))
        # Retention deletes a snapshot before its changes. So if the snapshot is still there now,
        # missing changes haven't just expired.
        try:
            if not is_intact(target, snapshot):
                losses.append(Loss(snapshot.series, point, snapshot.name))
        except Damaged:
            return []
        return losses

    def covers(self, loss: Loss) -> bool:
        """Whether `read` would find this loss again if it still existed."""
        if loss.object_name.startswith(format.SNAPSHOTS):
            return loss.object_name == self.snapshot.name
        if loss.is_of_first_snapshot:
            return self.period.has_regained(loss)
        if loss.is_of_users and loss.end.revision:
            return loss.end == Point.at(self.snapshot.revision, self.snapshot.time)
        is_inside = self.snapshot.revision <= loss.end.revision < self.until
        return loss.series in self.series and (is_inside or loss.is_of_users)


class Checker:
    """Checks one target: daily what a restore of the newest state needs, and weekly the rest. A new
    checker begins by reading everything. One thread at a time may use it.

    It reads one object at a time, so that it doesn't compete with the uploads."""

    def __init__(self, target: Target, clock: Clock | None = None) -> None:
        self.target = target
        self._clock = clock or SystemClock()
        self._versions: dict[StoredSnapshot, int] = {}
        self._due: dict[Stretch, float] = {}
        self._failures: dict[Stretch, tuple[float, TargetError]] = {}
        """The stretches that couldn't be read, with the time of their first failure."""

    def check(self) -> bool:
        """Read the stretches that are due, newest first, and return True at the first new loss.
        Raises `TargetError` as long as a stretch can't be read, which doesn't count as a loss."""
        started = self._clock.monotonic()
        versions = _versions(self.target)
        is_due = self._failures or any(due <= started for due in self._due.values())
        if versions == self._versions and not is_due:
            return False  # S3 charges for each listing
        noted = format.list_losses(self.target)
        stretches = list(_stretches(read_catalog(self.target), noted, versions))
        self._versions = versions
        self._due = {stretch: self._due.get(stretch, started) for stretch in stretches}
        self._failures = {one: self._failures[one] for one in self._failures.keys() & stretches}
        for stretch in stretches:
            now = self._clock.monotonic()
            if self._due[stretch] > now or now > started + ROUND_SECONDS:
                continue
            try:
                found = stretch.read()
                has_new_loss = note_losses(self.target, found, self._clock.wall())
                for loss in filter(stretch.covers, noted):
                    if loss._replace(found_at=0) not in found:  # the object was put back
                        self.target.delete(loss.name)
            except TargetError as error:
                since, _ = self._failures.get(stretch, (now, error))
                self._failures[stretch] = since, error
                self._due[stretch] = now + min(now - since, RETRY_SECONDS_MAX)
                continue
            self._failures.pop(stretch, None)
            self._due[stretch] = now + (DAY_SECONDS if stretch.is_needed else WEEK_SECONDS)
            if has_new_loss:
                self._versions = {}  # a restore may now need an older stretch
                return True
        for _, failure in self._failures.values():
            raise TargetError(f"a part of the backup can't be checked: {failure}")
        return False


def note_losses(target: Target, losses: Sequence[Loss], now: float) -> bool:
    """Store and log those of `losses` that aren't noted yet, and return whether there were any.
    Raises `TargetError`."""
    if not losses:
        return False
    noted = {loss._replace(found_at=0) for loss in format.list_losses(target)}
    new = {loss._replace(found_at=0) for loss in losses} - noted
    for loss in new:
        format.write_loss(target, loss._replace(found_at=int(now)))
    if new:
        lost_text = coverage_of(read_catalog(target)).lost_text
        log.warning("in %s, %s. %s", target.url, "; ".join(map(str, new)), lost_text)
    return bool(new)


def losses_around(catalog: Catalog, revision: int) -> Iterator[Loss]:
    """Read the stretches that have `revision`, and yield their losses. This writes nothing. Raises
    `TargetError`."""
    for period in catalog.periods:
        for snapshot, until in period.stretches:
            if snapshot.revision <= revision <= until:
                yield from Stretch(period, until, snapshot).read()


def missing_snapshots(catalog: Catalog) -> Iterator[Loss]:
    """Yield a loss for the first of each chain of series that no snapshot leads to."""
    cut_off = {series.name: series for series in catalog.cut_off}
    for name, series in cut_off.items():
        if series.origin and series.origin.parent not in cut_off:
            yield Loss(name, Point.at(0, series.start))


def is_intact(target: Target, snapshot: StoredSnapshot) -> bool:
    """Check a snapshot's digest without a temporary file, because the disk may be full. Raises
    `Damaged` if the snapshot is missing, or `TargetError`."""
    digest = hashlib.sha256()
    stored = b""  # the last bytes read; a snapshot ends with the digest of its other bytes
    for chunk in target.chunks(snapshot.name):
        data = stored + chunk
        digest.update(data[: -format.DIGEST_BYTES])
        stored = data[-format.DIGEST_BYTES :]
    return digest.digest() == stored and stored.hex().startswith(snapshot.digest)


def _versions(target: Target) -> dict[StoredSnapshot, int]:
    """List the snapshots. In a directory, each has a number that changes with its file."""
    return {
        snapshot: target.changed_at(snapshot.name) if isinstance(target, Directory) else 0
        for snapshot in format.list_snapshots(target)
    }


def _stretches(
    catalog: Catalog, noted: Sequence[Loss], versions: dict[StoredSnapshot, int]
) -> Iterator[Stretch]:
    for period in reversed(catalog.periods):
        is_needed = period is catalog.periods[-1]
        intact = intact_snapshots(period, noted)
        for snapshot, until in reversed(period.stretches):
            version = versions.get(snapshot, 0), 0 if is_needed else until
            yield Stretch(period, until, snapshot, is_needed, version)
            is_needed = is_needed and snapshot not in intact


def is_damaged(target: Target, name: str) -> bool:
    try:
        format.download(target, name)
    except Damaged:
        # A file that has disappeared since it was listed has expired.
        return any(listed == name for listed, _ in target.list(name.rpartition("/")[0]))
    return False

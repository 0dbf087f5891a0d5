"""What a series knows about the cluster's users. It does no I/O.

A watch doesn't report users. A sample shows that their version has changed, and only a snapshot has
their passwords. So the journal has two kinds of files: a *change* says between which points a new
state began, and a *copy* has the users of a state."""

from __future__ import annotations

from collections import deque

from kvserver.backup.format import (
    Point,
    UsersFile,
    UsersState,
)
from kvserver.backup.users import NO_USERS, AuthVersion, Users


class UsersJournal:
    """Owned by a `SeriesWriter`, which stores the files."""

    def __init__(self, series: str, version: AuthVersion, since: Point, until: Point) -> None:
        self.unstored: deque[tuple[UsersFile, Users]] = deque()
        self.stored_count = 0
        self.interruptions = 0
        """How often earlier copies became useless although the version may be the same."""
        self.breaks: list[Point] = []
        """Where the watch has failed since the last snapshot. That is usually a failover, but a
        quick restore could repeat a version with other users, so a snapshot has to confirm them."""
        self.state = UsersState(series, 0, version)
        self._copied_state: UsersState | None = None
        self._copied = Users.of(NO_USERS, (), ())
        self._change(self.state, since, until)

    @property
    def has_copy(self) -> bool:
        """Whether the users of the current state are known."""
        return self._copied_state == self.state

    def is_change(self, version: AuthVersion) -> bool:
        return (self.interruptions, version) != (self.state.interruptions, self.state.version)

    def note_change(self, version: AuthVersion, since: Point, until: Point) -> None:
        """Record that the users got `version` at some point between `since` and `until`."""
        if version < self.state.version:  # only a restore does that
            self.interruptions += 1
        self._change(UsersState(self.state.series, self.interruptions, version), since, until)

    def note_denial(self, since: Point) -> None:
        """Record that the backup has lost its access: authentication is on, with unknown users."""
        self.interruptions += 1
        before = Point(since.revision, since.time_ms - 1)
        self.note_change(self.state.version._replace(is_enabled=True), before, before)

    def note_snapshot(self, users: Users, interruptions: int, break_count: int, now: Point) -> None:
        """Record a snapshot's users, or that they have changed unseen since the first break. The
        two numbers are from the time at which the snapshot was requested."""
        state = UsersState(self.state.series, interruptions, users.version)
        differ = (users.users, users.roles) != (self._copied.users, self._copied.roles)
        if self.breaks and state == self._copied_state and differ:
            self.interruptions += 1
            self.note_change(self.state.version, self.breaks[0], now)
        else:
            self._copy(state, users)
        del self.breaks[:break_count]

    def mark_stored(self) -> None:
        """Remove the first of the `unstored` files."""
        self.unstored.popleft()
        self.stored_count += 1

    def _change(self, state: UsersState, since: Point, until: Point) -> None:
        self.state = state
        self.unstored.append((UsersFile(self._next_index(), state, since, until), Users({})))
        if state.version == NO_USERS:
            self._copy(state, Users.of(NO_USERS, (), ()))

    def _copy(self, state: UsersState, users: Users) -> None:
        self._copied_state = state
        self._copied = users
        self.unstored.append((UsersFile(self._next_index(), state, is_copy=True), users))

    def _next_index(self) -> int:
        return self.stored_count + len(self.unstored)

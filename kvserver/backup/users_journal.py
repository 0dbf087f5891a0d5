"""Tracks the cluster's users during one series of a backup, without I/O.

A watch doesn't report changes of users. The backup notices them by polling the users' version, and
must then download a snapshot, because only a snapshot has the password hashes. So the journal
produces two kinds of files:

- A *change* says that a new state of the users began between two points (a revision and a time).
- A *copy* has the users and roles of one state.

A *state* is identified by the version and a *generation*. The generation rises when earlier copies
can no longer be trusted, for example because a restored cluster repeats versions.
"""

from __future__ import annotations

from collections import deque

from kvserver.backup.format import (
    Point,
    UsersFile,
    UsersState,
)
from kvserver.backup.users import NO_USERS, AuthVersion, Users


class UsersJournal:
    """Records when the cluster's users and roles change during one series, and keeps copies of
    them. A `SeriesWriter` owns the journal, and stores its files."""

    def __init__(self, series: str, version: AuthVersion, since: Point, until: Point) -> None:
        self.unstored: deque[tuple[UsersFile, Users]] = deque()
        self.stored_count = 0
        self.generation = 0
        """The generation of the next change; see `UsersState`."""
        self.state = UsersState(series, 0, version)
        self._copied_state: UsersState | None = None
        self._inherited_state: UsersState | None = None
        self._change(self.state, since, until)

    @property
    def has_copy(self) -> bool:
        """Whether the users of the current state are known."""
        return self.state in (self._copied_state, self._inherited_state)

    @property
    def needs_snapshot(self) -> bool:
        """Whether no snapshot of this series has the users of the current state."""
        return self._copied_state != self.state

    def inherit(self, users: Users) -> None:
        """Use `users`, which the previous series has stored, until a new snapshot provides a
        copy."""
        self._inherited_state = self.state
        self.unstored.append((UsersFile(self._next_index(), self.state, is_copy=True), users))

    def is_change(self, version: AuthVersion) -> bool:
        return (self.generation, version) != (self.state.generation, self.state.version)

    def note_change(self, version: AuthVersion, since: Point, until: Point) -> None:
        """Record that the users got `version` at some point between `since` and `until`."""
        if version < self.state.version:  # only a restore does that
            self.generation += 1
        self._change(UsersState(self.state.series, self.generation, version), since, until)

    def note_denial(self, since: Point) -> None:
        """Record that the backup was denied access to the cluster. From `since` on, assume that
        authentication is enabled and that the users are unknown."""
        self.generation += 1
        before = Point(since.revision, since.time_ms - 1)
        self.note_change(self.state.version._replace(is_enabled=True), before, before)

    def note_snapshot(self, users: Users) -> None:
        """Record the users of a snapshot that was requested in the current generation."""
        self._copy(UsersState(self.state.series, self.generation, users.version), users)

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
        self.unstored.append((UsersFile(self._next_index(), state, is_copy=True), users))

    def _next_index(self) -> int:
        return self.stored_count + len(self.unstored)

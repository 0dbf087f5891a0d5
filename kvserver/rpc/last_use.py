"""Records when each user last made a request to this member (spec/auth.md §11).

A request only adds its user to a set (`Access.identity`), and a timer gives those users the current
time. The record isn't replicated, so clients ask all members (admin/last_use.py)."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import Final

from kvserver.limits import UNSAVED_USE_SECONDS_MAX
from kvserver.member.disk.interfaces import LogThread
from kvserver.member.runtime import Runtime
from kvserver.membership import Membership
from kvserver.rpc.access import Access
from kvserver.storage.last_use_file import UseRecord

UPDATE_SECONDS: Final = 5.0


class LastUseRecorder:
    """Keeps this member's `UseRecord` current, and saves it. Used only on the event loop."""

    def __init__(
        self,
        runtime: Runtime,
        access: Access,
        membership: Membership,
        stored: UseRecord,
        thread: LogThread,
        write: Callable[[UseRecord], None],
    ) -> None:
        """`write` stores a record. It runs in `thread`, and may raise `OSError`."""
        self._runtime = runtime
        self._access = access
        self._membership = membership
        self._thread = thread
        self._write = write
        self._record = stored
        self._saved = stored
        self._is_saving = False
        self._timer: asyncio.TimerHandle | None = None
        # Between two runs of the timer, authentication could be disabled and enabled again, or a
        # user deleted and created again.
        access.store.listeners.append(self._update_and_save)

    def start(self) -> None:
        self._timer = self._runtime.loop.call_later(UPDATE_SECONDS, self.start)
        self._update_and_save()

    def stop(self) -> None:
        """Queue the last changes for writing. Call this before the thread is stopped."""
        if self._timer is not None:
            self._timer.cancel()
        if self.current() != self._saved:
            self._save()

    def current(self) -> UseRecord:
        """Return the record, including the requests up to now."""
        now = int(self._runtime.clock.wall())
        store = self._access.store
        old = self._record
        # While the log is replayed, the count is lower than it was.
        removed_members = max(len(self._membership.removed()), old.removed_members)
        if not store.is_enabled:  # requests have no user
            since = 0
        elif not old.since or removed_members > old.removed_members:  # their records are lost
            since = now
        else:
            since = old.since
        times = {**old.times, **dict.fromkeys(self._access.take_active_users(), now)}
        existing = {name: time for name, time in times.items() if store.has_user(name)}
        self._record = UseRecord(since, removed_members, existing)
        return self._record

    def _update_and_save(self) -> None:
        record = self.current()
        if not self._is_saving and _is_outdated(self._saved, record):
            self._save()

    def _save(self) -> None:
        record = self._record

        def write() -> None:
            try:
                self._write(record)
            except OSError as error:
                self._runtime.log.warn("failed to store the users' last use", error=str(error))

        self._saved = record
        self._is_saving = True
        self._thread.submit(write, self._written)

    def _written(self, took_seconds: float) -> None:
        self._is_saving = False


def _is_outdated(saved: UseRecord, current: UseRecord) -> bool:
    """Whether `saved` differs by more than a little progress of the users' times."""
    return (
        saved.since != current.since
        or saved.times.keys() != current.times.keys()
        or any(
            abs(time - saved.times[name]) >= UNSAVED_USE_SECONDS_MAX
            for name, time in current.times.items()
        )
    )

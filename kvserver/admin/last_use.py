"""Combines the members' records of when each user last made a request (spec/auth.md §11)."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

from kvserver.limits import UNSAVED_USE_SECONDS_MAX
from kvserver.proto import clients_pb2


@dataclass(frozen=True, slots=True)
class LastUse:
    """What the members know about one user's last request. Times are Unix times in seconds."""

    time: int
    """The newest recorded request, or 0. There may be a newer one, unless `is_exact`."""
    since: int
    """The time since which all members have recorded requests, or 0 if there is no such time."""

    @property
    def is_exact(self) -> bool:
        return 0 < self.since <= self.time

    @property
    def missing_minutes(self) -> int:
        """If `time` is shortly before `since`, for how long after `time` a request may be missing;
        otherwise 0. That period extends past `since`, because a crash loses unsaved times."""
        is_close = 0 < self.time < self.since <= self.time + UNSAVED_USE_SECONDS_MAX
        return UNSAVED_USE_SECONDS_MAX // 60 if is_close else 0

    @property
    def complete_since(self) -> int:
        """`since`, or the end of `missing_minutes`."""
        return self.time + UNSAVED_USE_SECONDS_MAX if self.missing_minutes else self.since

    def describe(self, format_time: Callable[[int], str]) -> str:
        """Return a time, "not seen since TIME" or "unknown". The last two are followed by the
        newest recorded request, if there is one."""
        if self.is_exact:
            return format_time(self.time)
        if self.missing_minutes:
            return f"{format_time(self.time)} or up to {self.missing_minutes} minutes later"
        if not self.since:
            return f"unknown (seen {format_time(self.time)})" if self.time else "unknown"
        text = f"not seen since {format_time(self.since)}"
        return f"{text} (earlier use: {format_time(self.time)})" if self.time else text


@dataclass(frozen=True, slots=True)
class LastUses:
    """The combined records of a cluster's members."""

    times: Mapping[str, int]
    """Unix times by user name."""
    since: int = 0
    """The Unix time since which all requests are known, or 0."""
    problem: str = ""
    """Why `since` is 0, such as "there is no record from m2"."""

    def of(self, user: str) -> LastUse:
        return LastUse(self.times.get(user, 0), self.since)


def combine(responses: Iterable[clients_pb2.LastUseResponse]) -> LastUses:
    """Combine the responses of one or more members. The result is complete only if every member
    that one of them lists has responded."""
    by_member = {response.member_id: response for response in responses}
    times: dict[str, int] = {}
    names: dict[int, str] = {}
    for response in by_member.values():
        names.update(response.members)
        for user, time in response.times.items():
            times[user] = max(time, times.get(user, 0))
    if missing := sorted(name for member_id, name in names.items() if member_id not in by_member):
        return LastUses(times, problem=f"there is no record from {', '.join(missing)}")
    starts = [response.since for response in by_member.values()]
    if not all(starts):
        return LastUses(times, problem="authentication is disabled, so requests have no user")
    return LastUses(times, max(starts))

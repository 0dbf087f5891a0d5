"""Lets the leader poll the members' versions and update the cluster version (spec/cluster.md §6.1).
The cluster version is the lowest version of any member. It only decreases in a downgrade, by one
minor version."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Mapping

from kvserver.errors import KeydeckError
from kvserver.membership.member import Member
from kvserver.platform.json_object import JsonObject
from kvserver.rafthttp.http_client import HttpClient
from kvserver.version import SERVER_VERSION, minor_version

FIRST_VERSION = "3.0.0"
DOWNGRADE_TARGET_MIN = (3, 5)
"""The oldest version to downgrade to. 3.4 can't apply the entries that start and end a
downgrade."""
Versions = Mapping[int, str | None]
"""The server version of every member by its ID; None if it doesn't respond."""


def next_version(current: str | None, versions: Iterable[str | None]) -> str | None:
    """Return the version that the cluster should be raised to, or None if it should stay at
    `current`.

    The new version is the lowest of the members' `versions`. While any member's version is unknown,
    nothing changes, except that a cluster without a version gets `FIRST_VERSION`."""
    known = []
    for version in versions:
        minor = minor_version(version) if version else None
        if minor is None:
            return FIRST_VERSION if current is None else None
        known.append(minor)
    lowest = min(known)
    if current is not None:
        current_minor = minor_version(current) or (0, 0)
        if current_minor >= lowest:
            return None
    lowest_major, lowest_minor = lowest
    return f"{lowest_major}.{lowest_minor}.0"


def previous_minor(version: str) -> str:
    """Return the minor version before `version`, e.g. 3.6.0 for 3.7.0, or "" if it would be older
    than `DOWNGRADE_TARGET_MIN`. That earlier version is the only valid target of a downgrade."""
    major, minor = minor_version(version) or (0, 0)
    return f"{major}.{minor - 1}.0" if (major, minor) > DOWNGRADE_TARGET_MIN else ""


def is_downgraded(target: str, versions: Iterable[str | None]) -> bool:
    """Whether every member runs a release of the target version."""
    target_minor = minor_version(target)
    return all(
        version is not None and minor_version(version) == target_minor for version in versions
    )


class VersionMonitor:
    """Polls /version of every member while this member is the leader. Used only on the event
    loop."""

    def __init__(
        self,
        *,
        client: HttpClient,
        member_id: int,
        members: Callable[[], list[Member]],
        current: Callable[[], str | None],
        downgrade_target: Callable[[], str],
        poll_seconds: float,
        downgrade_check_seconds: float,
        is_leader: Callable[[], bool],
        update_version: Callable[[Versions], None],
        end_downgrade: Callable[[], None],
    ) -> None:
        """`current` returns the cluster version, and `downgrade_target` the target of a running
        downgrade, or an empty string. `update_version` gets the members' versions after each poll.
        `end_downgrade` is called when all members run the target version."""
        self._client = client
        self._member_id = member_id
        self._members = members
        self._current = current
        self._is_leader = is_leader
        self._update_version = update_version
        self._downgrade_target = downgrade_target
        self._poll_seconds = poll_seconds
        self._downgrade_check_seconds = downgrade_check_seconds
        self._end_downgrade = end_downgrade
        self._task: asyncio.Task[None] | None = None

    def start(self, loop: asyncio.AbstractEventLoop) -> None:
        """Start polling the members' versions, until this member is no longer the leader."""
        if self._task is None or self._task.done():
            self._task = loop.create_task(self._run())

    def stop(self) -> None:
        if self._task is not None:
            self._task.cancel()

    async def _run(self) -> None:
        async with asyncio.TaskGroup() as group:
            group.create_task(self._monitor_versions())
            group.create_task(self._monitor_downgrade())

    async def _monitor_versions(self) -> None:
        while self._is_leader():
            versions = await self.fetch_versions()
            if versions and self._is_leader():
                self._update_version(versions)
            await asyncio.sleep(self._poll_seconds)

    def desired_version(self, versions: Iterable[str | None]) -> str | None:
        """Return the cluster version that the members' `versions` or a running downgrade require.
        Return None if the cluster version should not change."""
        current = self._current()
        target = self._downgrade_target()
        if target and current is not None:
            return target if target == previous_minor(current) else None
        return next_version(current, versions)

    async def _monitor_downgrade(self) -> None:
        while self._is_leader():
            await asyncio.sleep(self._downgrade_check_seconds)
            target = self._downgrade_target()
            if not target:
                continue
            versions = await self.fetch_versions()
            if is_downgraded(target, versions.values()) and self._is_leader():
                self._end_downgrade()

    async def fetch_versions(self) -> Versions:
        members = self._members()
        versions = await asyncio.gather(*map(self._version_of, members))
        return {member.id: version for member, version in zip(members, versions, strict=True)}

    async def _version_of(self, member: Member) -> str | None:
        if member.id == self._member_id:
            return SERVER_VERSION
        for url in member.peer_urls:
            try:
                response = await self._client.request(
                    url, "GET", "/version", timeout_seconds=self._client.dial_seconds_max
                )
                version = JsonObject.parse(response.body).text("etcdserver")
            except (KeydeckError, ValueError):
                continue
            if version:
                return version
        return None

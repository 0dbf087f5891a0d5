"""Determines and changes the leader of a cluster, so that a test's result doesn't depend on which
member leads."""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress

from kvserver.admin.fan_out import fan_out
from kvserver.client import CallFailed, Client, ClientConfig
from kvserver.proto import rpc_pb2
from tests.support.members.servers import ServerProcess, wait_until

SECONDS_MAX = 60.0
CALL_SECONDS = 5.0


def wait_until_in_sync(servers: Sequence[ServerProcess]) -> ServerProcess:
    """Wait until all members agree on a leader, have applied the same entries and know each other's
    names and addresses. Returns the leader."""
    with LeaderProbe(servers) as probe:
        wait_until(lambda: probe.leader() is not None, SECONDS_MAX, "a leader, nobody behind")
        leader = probe.leader_before
        assert leader is not None
        return leader


def make_leader(servers: Sequence[ServerProcess], wanted: ServerProcess) -> None:
    """Make `wanted` the leader and wait until all members know it."""
    with LeaderProbe(servers) as probe:
        wait_until(lambda: probe.try_make_leader(wanted), SECONDS_MAX, f"{wanted.name} leads")


class LeaderProbe:
    """Polls a cluster's members for their leader, with one client for all of them."""

    def __init__(self, servers: Sequence[ServerProcess]) -> None:
        self._servers = list(servers)
        endpoints = tuple(server.client_endpoint for server in servers)
        self._client = Client(ClientConfig(endpoints, timeout_seconds=CALL_SECONDS))
        self._ids: dict[str, int] = {}
        self.leader_before: ServerProcess | None = None

    def __enter__(self) -> LeaderProbe:
        return self

    def __exit__(self, *failure: object) -> None:
        self._client.close()

    def leader(self) -> ServerProcess | None:
        """The leader, or None while the members disagree or one of them lags."""
        answers = fan_out(
            self._client,
            [server.client_endpoint for server in self._servers],
            lambda s: s.maintenance.Status,
            rpc_pb2.StatusRequest(),
            CALL_SECONDS,
        )
        found = [answer.response for answer in answers]
        if None in found:
            return None
        leaders, revisions, terms, applied = (
            {item.leader for item in found},
            {item.header.revision for item in found},
            {item.raftTerm for item in found},
            {item.raftAppliedIndex for item in found},
        )
        if not len(leaders) == len(revisions) == len(terms) == len(applied) == 1:
            return None
        ids = [item.header.member_id for item in found]
        self._ids = {server.name: item for server, item in zip(self._servers, ids, strict=True)}
        led = [s for s in self._servers if {self._ids[s.name]} == leaders]
        self.leader_before = led[0] if led and self._are_named() else None
        return self.leader_before

    def _are_named(self) -> bool:
        """Whether all members have published their name and client URLs, which happens after their
        start."""
        try:
            listed = self._client.list_members(serializable=True)
        except CallFailed:
            return False
        return all(member.name and member.clientURLs for member in listed.members)

    def try_make_leader(self, wanted: ServerProcess) -> bool:
        leader = self.leader()
        if leader is None or leader is wanted:
            return leader is wanted
        with suppress(CallFailed):  # after an election, the next attempt succeeds
            at_leader = self._client.with_options(endpoint=leader.client_endpoint)
            at_leader.move_leader(self._ids[wanted.name])
        return False

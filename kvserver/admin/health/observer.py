"""Polls a cluster's members and collects the facts that a health diagnosis needs.

A poll has these steps:

1. Request the Status of each configured endpoint and each advertised client URL.
2. Test the quorum with a linearizable read, without credentials. Even "permission denied" confirms
   the quorum, because a member checks permissions only after a majority has confirmed the read.
3. Read the member list, and match the statuses to the members by ID. URLs aren't enough, because an
   endpoint may be a load balancer or a tunnel (a forwarded port).
4. If the quorum is unconfirmed, a status is missing or there is a learner, read from the metrics
   which members are connected to their peers.

Status and MemberList work without a quorum, because each member answers them from its own state."""

from __future__ import annotations

import re
import ssl
import threading
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from dataclasses import replace
from functools import partial
from typing import Any

import grpc
from cryptography import x509

from kvserver.admin.endpoint_guard import EndpointGuard
from kvserver.admin.fan_out import EndpointResult, Timer
from kvserver.admin.health.facts import FOREIGN_ADDRESS, Cause, Member, MemberStatus, Observation
from kvserver.admin.health.log_progress import LogProgress
from kvserver.admin.health.metrics import ACTIVE_PEERS, SERVER_ID, read_metrics
from kvserver.client.client import Client
from kvserver.client.config import ClientConfig, Endpoint
from kvserver.client.errors import (
    FAILOVER_CODES,
    LEADER_CHANGED,
    NOT_A_CLIENT_PORT,
    CallFailed,
    code_of,
    is_token_expired,
)
from kvserver.client.member_urls import MemberUrls, parsed_urls
from kvserver.client.stubs import REQUIRE_LEADER
from kvserver.client.tls import connect_tls, explained, tls_context
from kvserver.client.waiting import Inbox, deadline_in, monotonic, run
from kvserver.errors import Code, NoLeader, UserEmpty
from kvserver.platform.clock import SystemClock
from kvserver.proto import rpc_pb2

UNRESPONSIVE_SECONDS = 0.3
"""How long a poll waits for an endpoint whose last request timed out. The request itself keeps its
full timeout, so that a late response is noticed."""
NEXT_READ_SECONDS = 0.1
"""How long the test for a quorum waits for one member before it also asks the next."""
REPEAT_SECONDS = 0.5
"""The pause before a poll is repeated, because its result was inconclusive."""

NO_TOKEN = UserEmpty.message
TLS_REJECTION = re.compile(
    "CERTIFICATE_VERIFY_FAILED|Hostname Verification|TSI_DATA_CORRUPTED|_ALERT_"
    "|(client|server's) certificate"
)
REPAIR = "keydeck_repair"
"""The beginning of the names of the metrics that a member serves during its repair."""
REPAIRING = "keydeck_repairing"
WAITING = "keydeck_admission_waiting"
REPAIR_SECONDS = 2.0
NOT_CONNECTED = re.compile(
    "timed out|timeout|refused|route|unreachable|not found|resolv", re.IGNORECASE
)


class Observer:
    """Polls the members of one cluster; thread-safe. Between polls it remembers the member list,
    which endpoints timed out, which logs are behind, and how long the quorum has been
    unconfirmed."""

    def __init__(
        self,
        client: Client,
        members: Sequence[Member] = (),
        locate: Callable[[Member], list[Endpoint]] | None = None,
        guard: EndpointGuard | None = None,
    ) -> None:
        """Create an observer. `members` is used until the member list has been read. `locate`
        returns a member's endpoints; the default is its advertised URLs. With a `guard`, only the
        guard's cluster is observed. Otherwise, any cluster at the client's endpoints is
        accepted."""
        self._guard = guard
        self._transport = client.transport
        self._configured = client.config.endpoints
        # Until the members are known, each endpoint stands for one member with the ID 0.
        self._members = members or [
            Member(0, "", False, (str(endpoint),)) for endpoint in client.config.endpoints
        ]
        self._urls = MemberUrls(self._configured)
        self._locate = locate or (lambda member: self._urls.usable(member.endpoints))
        self._cluster_id = 0
        self._reached_at: dict[int, Endpoint] = {}
        self._responders: set[tuple[Endpoint, int]] = set()
        """Each endpoint with the IDs of the members that have responded at it."""
        self._unresponsive: set[Endpoint] = set()
        self._unconfirmed_since: float | None = None
        self._log_progress = LogProgress()

    def resume(self, members: Sequence[Member]) -> None:
        """Begin with the member list of an earlier observer, unless a list has already been read.
        `reached_at` is the endpoint at which each member last responded, or ""."""
        if any(member.peer_urls for member in self._members):
            return
        self._set_members([replace(member, reached_at="") for member in members])
        for member in members:
            if member.reached_at:
                self._reached_at.setdefault(member.id, Endpoint.parse(member.reached_at))

    def observe(self, seconds: float) -> Observation:
        """Query all members and return an observation. `seconds` is the timeout of each request."""
        if self._guard:
            self._guard.check(seconds)
            self._cluster_id = self._guard.cluster_id or self._cluster_id
        endpoints = self._endpoints()
        observation = self._observe(endpoints, seconds)
        if not set(self._endpoints()) <= set(endpoints):  # the member list has new endpoints
            observation = self._observe(self._endpoints(), seconds)
        members = observation.members
        if observation.has_quorum or not any(map(_has_responded, members)):
            self._unconfirmed_since = None
        elif self._unconfirmed_since is None:
            self._unconfirmed_since = monotonic()
        since = self._unconfirmed_since
        return replace(
            observation,
            unconfirmed_seconds=monotonic() - since if since else 0.0,
            stuck_ids=self._log_progress.stuck_ids(members, monotonic()),
        )

    def observe_progress(self, seconds: float) -> Observation:
        """Like `observe`, for a caller that doesn't poll regularly. It waits until each voter that
        is behind has advanced or counts as stuck, which takes up to `STUCK_SECONDS`."""
        observation = self.observe(seconds)
        still_behind = self._log_progress.behind
        while any(member_id not in observation.stuck_ids for member_id, _ in still_behind):
            threading.Event().wait(REPEAT_SECONDS)
            observation = self.observe(seconds)
            still_behind &= self._log_progress.behind
        return observation

    def _observe(self, endpoints: Sequence[Endpoint], seconds: float) -> Observation:
        results = self._request_statuses(endpoints, seconds)
        responding = [result.endpoint for result in results if self._is_responding(result)]
        quorum_endpoint, leaderless = self._test_quorum(responding, seconds)
        has_token = bool(self._transport.metadata(signs_in=False))
        if self._transport.config.user and (not has_token or any(map(_needs_token, results))):
            results = self._sign_in(results, quorum_endpoint is not None, seconds)
        # The member that confirmed the read has the current list.
        list_failure = self._refresh_member_list(
            [quorum_endpoint] if quorum_endpoint else responding, seconds
        )
        members = tuple(self._with_status(member, results, leaderless) for member in self._members)
        needs_peers = quorum_endpoint is None or any(
            member.is_learner or not member.status for member in members
        )
        is_list_current = quorum_endpoint is not None and list_failure is None
        return Observation(
            members,
            has_quorum=quorum_endpoint is not None,
            peers=self._read_peers(responding, seconds) if needs_peers else {},
            list_failure=list_failure,
            cluster_id=self._cluster_id,
            foreign_endpoints=tuple(sorted(map(str, self._foreign))),
            separate_endpoints=self._separate_endpoints(results) if is_list_current else (),
            wall_seconds=SystemClock().wall(),
        )

    def _separate_endpoints(self, results: Sequence[EndpointResult]) -> tuple[str, ...]:
        # A member that was just removed reports a listed leader, or none (0).
        known_ids = {0, *(member.id for member in self._members)}
        return tuple(
            str(result.endpoint)
            for result in results
            if result.response and result.endpoint in self._configured and self._is_member(result)
            if known_ids.isdisjoint((result.response.header.member_id, result.response.leader))
        )

    @property
    def _foreign(self) -> frozenset[Endpoint]:
        return self._guard.foreign if self._guard else frozenset()

    def _endpoints(self) -> list[Endpoint]:
        located = [endpoint for member in self._members for endpoint in self._locate(member)]
        distinct = dict.fromkeys([*self._configured, *located])
        return [endpoint for endpoint in distinct if endpoint not in self._foreign]

    def _prefers_advertised(self) -> bool:
        """Whether to address members at their advertised URLs instead of the configured endpoints.

        Advertised URLs are better if a configured endpoint may be a load balancer. The configured
        endpoints are safer if each is a tunnel to one member, because from this machine, an
        advertised URL may lead to another cluster.

        The configured endpoints count as tunnels unless they are fewer than the members, one of
        them is an advertised URL, or several members have responded at one of them."""
        configured = self._configured
        members = self._members
        return (
            len(configured) < len(members)
            or any(endpoint in configured for endpoint in parsed_urls(_client_urls(members)))
            or any(self._is_load_balancer(endpoint) for endpoint in configured)
        )

    def _is_load_balancer(self, endpoint: Endpoint) -> bool:
        """Whether several members have responded at this endpoint."""
        reached = [member for member in self._members if (endpoint, member.id) in self._responders]
        return len(reached) > 1

    def _is_responding(self, result: EndpointResult) -> bool:
        """Whether a server of the observed cluster has responded, possibly with an error."""
        if self._is_member(result):
            return True
        if self._guard and self._is_foreign(result):
            return False
        # An advertised URL such as http://localhost:2379 may lead to another cluster from here.
        return result.endpoint in self._transport.config.endpoints and _is_from_server(result)

    def _is_member(self, result: EndpointResult) -> bool:
        return result.response is not None and result.response.header.cluster_id == self._cluster_id

    def _is_foreign(self, result: EndpointResult) -> bool:
        return bool(self._cluster_id and result.response) and not self._is_member(result)

    def _request_statuses(
        self, endpoints: Iterable[Endpoint], seconds: float
    ) -> list[EndpointResult]:
        metadata = self._transport.metadata(signs_in=False)
        short_deadline = monotonic() + UNRESPONSIVE_SECONDS
        pending = []
        for endpoint in endpoints:
            is_unresponsive = endpoint in self._unresponsive
            timer = Timer()
            call = self._transport.start_call(
                endpoint, lambda s: s.maintenance.Status, rpc_pb2.StatusRequest(), seconds, metadata
            )
            call.add_done_callback(timer.stop)
            call.add_done_callback(partial(self._record_outcome, endpoint))
            pending.append((endpoint, call, timer, is_unresponsive))
        results = []
        for endpoint, call, timer, is_unresponsive in pending:
            response = failure = None
            try:
                response = call.result(
                    max(0, short_deadline - monotonic()) if is_unresponsive else None
                )
                self._reached_at[response.header.member_id] = endpoint
                self._responders.add((endpoint, response.header.member_id))
            except grpc.FutureTimeoutError:
                failure = CallFailed(Code.DEADLINE_EXCEEDED, "", str(endpoint), was_sent=True)
            except grpc.RpcError as error:
                self._record_outcome(endpoint, call)  # the callback may run only later
                failure = CallFailed.from_rpc(error, str(endpoint), is_write=False)
                failure = explained(self._transport.config, endpoint, failure)
            results.append(EndpointResult(endpoint, response, failure, timer.seconds()))
        return results

    def _record_outcome(self, endpoint: Endpoint, call: Any) -> None:
        code = code_of(call)
        is_unavailable = code is Code.UNAVAILABLE
        if code is Code.DEADLINE_EXCEEDED or (is_unavailable and "timed out" in call.details()):
            self._unresponsive.add(endpoint)
        elif not is_unavailable:
            self._unresponsive.discard(endpoint)

    def _test_quorum(
        self, endpoints: Sequence[Endpoint], seconds: float
    ) -> tuple[Endpoint | None, set[Endpoint]]:
        """Test for a quorum by sending a linearizable read to `endpoints`. Return the endpoint that
        served the read (or None), and the endpoints that reported having no leader."""

        def start_read(endpoint: Endpoint) -> Any:
            request = rpc_pb2.RangeRequest(key=b"health", count_only=True)
            start = self._transport.start_call
            return start(
                endpoint, lambda s: s.kv.Range, request, seconds, REQUIRE_LEADER, is_probe=True
            )

        leaderless: set[Endpoint] = set()
        unasked_endpoints = [*endpoints]
        reads: dict[Any, Endpoint] = {}
        ended = Inbox[Any]()
        try:
            while unasked_endpoints or reads:
                if unasked_endpoints:
                    call = start_read(unasked_endpoints[0])
                    reads[call] = unasked_endpoints.pop(0)
                    call.add_done_callback(ended.put)
                call = run(ended.take(deadline_in(NEXT_READ_SECONDS)))
                if call is None:
                    continue
                endpoint = reads.pop(call)
                if code_of(call) in (Code.OK, Code.PERMISSION_DENIED) or call.details() == NO_TOKEN:
                    return endpoint, leaderless
                if call.details() == NoLeader.message:
                    leaderless.add(endpoint)
                elif call.details() == LEADER_CHANGED:
                    unasked_endpoints.append(endpoint)
        finally:
            for call in reads:
                call.cancel()
        return None, leaderless

    def _sign_in(
        self, results: Sequence[EndpointResult], has_quorum: bool, seconds: float
    ) -> list[EndpointResult]:
        """Sign in and repeat the Status requests. If signing in fails, return `results` with that
        error in the affected results."""
        failure = CallFailed(Code.UNAVAILABLE, "authentication needs a quorum", "", was_sent=False)
        if has_quorum:
            try:
                self._transport.forget_token()
                if not self._transport.metadata():
                    return list(results)  # authentication is not enabled
                return self._request_statuses([result.endpoint for result in results], seconds)
            except CallFailed as error:
                failure = error
        # Report a wrong password even where Status needed no token, because other calls will fail.
        is_affected = _is_from_server if cause_of(failure) is Cause.CREDENTIALS else _needs_token
        failed = partial(replace, response=None, failure=failure)
        return [failed(result) if is_affected(result) else result for result in results]

    def _refresh_member_list(self, endpoints: Sequence[Endpoint], seconds: float) -> str | None:
        """Refresh the stored member list from `endpoints`. Return None, or why that failed."""
        reason = "no member responds"
        metadata = self._transport.metadata(signs_in=False)
        request = rpc_pb2.MemberListRequest()
        for endpoint in endpoints:
            try:
                listed = self._transport.start_call(
                    endpoint, lambda s: s.cluster.MemberList, request, seconds, metadata
                ).result()
            except grpc.RpcError as error:
                reason = failure_reason(CallFailed.from_rpc(error, str(endpoint), is_write=False))
                continue
            self._cluster_id = listed.header.cluster_id
            members = [
                Member(m.ID, m.name, m.isLearner, tuple(m.clientURLs), peer_urls=tuple(m.peerURLs))
                for m in sorted(listed.members, key=lambda member: (member.name, member.ID))
            ]
            self._set_members(members)
            return None
        return reason

    def _set_members(self, members: Sequence[Member]) -> None:
        self._members = members
        self._urls.learn(_client_urls(members))

    def _with_status(
        self, member: Member, results: Sequence[EndpointResult], leaderless: set[Endpoint]
    ) -> Member:
        """Return `member` with its status from `results`, or with the reason why it has none."""
        # Only an earlier response shows which member is behind a tunnel.
        endpoints = [*self._locate(member), self._reached_at.get(member.id)]
        own = set(self._locate(member)).difference(
            *(self._locate(other) for other in self._members if other.id != member.id)
        )
        prefers_advertised = self._prefers_advertised()

        def preference(result: EndpointResult) -> tuple[bool, bool, bool, float]:
            """The sort key that puts the best endpoint for reaching `member` first."""
            is_shared = result.endpoint not in own
            is_avoided = prefers_advertised and is_shared
            is_discovered = result.endpoint not in self._configured
            return is_avoided, is_discovered, is_shared, result.round_trip_seconds

        for result in sorted(results, key=preference):
            response = result.response
            if response is None:
                continue
            is_ours = self._is_member(result) or not self._cluster_id
            is_same = is_ours and response.header.member_id == member.id
            # A member whose ID is still unknown (0) can be matched only by its endpoint.
            if is_same or (not member.id and result.endpoint in endpoints):
                return replace(
                    member,
                    id=response.header.member_id,
                    is_learner=member.is_learner if member.id else response.isLearner,
                    status=status_of(response),
                    round_trip_seconds=result.round_trip_seconds,
                    reached_at=str(result.endpoint),
                    also_reached_at=tuple(
                        str(other.endpoint)
                        for other in results
                        if other is not result and self._is_member(other)
                        if other.response and other.response.header.member_id == member.id
                    ),
                )
        return self._with_failure(member, endpoints, results, leaderless)

    def _with_failure(
        self,
        member: Member,
        endpoints: Sequence[Endpoint | None],
        results: Sequence[EndpointResult],
        leaderless: set[Endpoint],
    ) -> Member:
        """Return `member` with the reason why none of its `endpoints` has returned its status."""
        if leaderless.intersection(endpoints):
            return replace(member, failure="no leader", cause=Cause.NO_LEADER)
        own_results = [result for result in results if result.endpoint in endpoints]
        # A member that has never served has no client URLs, but may wait at a configured endpoint.
        for result in own_results if member.endpoints else results:
            if repairing := self._with_repair_state(member, result):
                return repairing
        failures = [result.failure for result in own_results if result.failure]
        if failures:
            return replace(member, failure=failure_reason(failures[0]), cause=cause_of(failures[0]))
        foreign = self._foreign.union(
            result.endpoint for result in results if self._is_foreign(result)
        )
        if foreign.intersection(endpoints):
            return replace(member, failure=FOREIGN_ADDRESS)
        return replace(member, failure="no usable client URL")

    def _with_repair_state(self, member: Member, result: EndpointResult) -> Member | None:
        """Return `member` with the state of its repair, or None if it reports no repair. The state
        is read from the metrics, because a member serves no gRPC during a repair."""
        if (
            _is_from_server(result)
            or not result.failure
            or NOT_CONNECTED.search(failure_reason(result.failure))
        ):
            return None
        try:
            config = self._transport.config
            metrics = read_metrics(
                config, result.endpoint, REPAIR_SECONDS, REPAIR, WAITING, SERVER_ID
            )
        except OSError:
            return None
        ids = metrics.by_label(SERVER_ID, "server_id")
        if not metrics.total(REPAIRING) or (member.id and member.hex_id not in ids):
            return None
        if reasons := metrics.by_label(WAITING, "reason"):
            return replace(member, failure=next(iter(reasons)), cause=Cause.WAITING)
        if metrics.total(f"{REPAIR}_waiting"):
            return replace(member, failure="waiting for a repair", cause=Cause.DAMAGED)
        received_bytes = metrics.total(f"{REPAIR}_received_bytes")
        progress = f"{received_bytes / 1e6:,.1f} MB received"
        if pending := metrics.total(f"{REPAIR}_pending_entries"):
            progress += f", {pending:,.0f} entries to apply"
        return replace(member, failure=progress, cause=Cause.REPAIRING)

    def _read_peers(self, endpoints: Sequence[Endpoint], seconds: float) -> dict[int, bool]:
        """Map each member ID to whether the metrics show that the member is connected.

        A member counts as connected if a peer reports a connection to it. In addition:

        - a voter counts if it serves its own metrics;
        - a learner counts if it reports a connection to a peer.

        A report from one end of a connection is enough. After a network partition, a late timeout
        can leave the other end's metric at 0."""
        learners = {member.hex_id for member in self._members if member.is_learner}
        peers: dict[int, bool] = {}
        for endpoint in endpoints:
            with suppress(OSError):
                config = self._transport.config
                metrics = read_metrics(config, endpoint, seconds, ACTIVE_PEERS, SERVER_ID)
                # The labels hold member IDs. `ACTIVE_PEERS` has "Local" (the reporting member) and
                # "Remote" (its peer). `SERVER_ID` has "server_id" (the reporting member).
                for sample in metrics.samples:
                    for label, hex_id in sample.labels.items():
                        own_label = "Local" if hex_id in learners else "server_id"
                        if label in ("Remote", own_label):
                            peer_id = int(hex_id, 16)
                            peers[peer_id] = peers.get(peer_id, False) or sample.value > 0
        return peers


def status_of(response: rpc_pb2.StatusResponse) -> MemberStatus:
    downgrade = response.downgradeInfo
    return MemberStatus(
        version=response.version,
        db_size_bytes=response.dbSize,
        db_in_use_bytes=response.dbSizeInUse,
        db_quota_bytes=response.dbSizeQuota,
        leader_id=response.leader,
        raft_term=response.raftTerm,
        raft_index=response.raftIndex,
        applied_index=response.raftAppliedIndex,
        revision=response.header.revision,
        is_learner=response.isLearner,
        errors=tuple(response.errors),
        downgrade_target=downgrade.targetVersion if downgrade.enabled else "",
    )


def cause_of(failure: CallFailed) -> Cause:
    """Classify a failure of Status or Authenticate."""
    if failure.code in (Code.UNAUTHENTICATED, Code.PERMISSION_DENIED, Code.INVALID_ARGUMENT):
        return Cause.CREDENTIALS
    return Cause.CERTIFICATE if TLS_REJECTION.search(failure.message) else Cause.NO_RESPONSE


def failure_reason(failure: CallFailed) -> str:
    """A short reason for the failure of a call that every member serves, such as Status."""
    if failure.code is Code.UNIMPLEMENTED:
        return NOT_A_CLIENT_PORT
    return failure.reason.removeprefix("etcdserver: ")


def certificate_end(config: ClientConfig, endpoint: Endpoint, seconds: float) -> float | None:
    """The Unix time at which the endpoint's certificate expires; None if the TLS handshake fails.
    The certificate isn't verified, so that it can be read even if it has expired."""
    try:
        context = tls_context(config)  # a TLS 1.2 handshake may need the client's certificate
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        with connect_tls(context, endpoint, endpoint.host, seconds) as tls:
            certificate = x509.load_der_x509_certificate(tls.getpeercert(binary_form=True) or b"")
    except (OSError, ValueError):
        return None
    return certificate.not_valid_after_utc.timestamp()


def _is_from_server(result: EndpointResult) -> bool:
    return result.failure is None or result.failure.code not in FAILOVER_CODES


def _needs_token(result: EndpointResult) -> bool:
    failure = result.failure
    return failure is not None and (failure.message == NO_TOKEN or is_token_expired(failure))


def _client_urls(members: Iterable[Member]) -> list[str]:
    return [url for member in members for url in member.endpoints]


def _has_responded(member: Member) -> bool:
    return member.status is not None or member.cause is Cause.NO_LEADER

"""Tests a cluster connection before it is saved, with a temporary client.

The test requests the Status of every endpoint, then reads a key as the connection's etcd user. It
also checks that the user has an effect."""

from __future__ import annotations

import re
from collections.abc import Sequence
from contextlib import suppress
from copy import copy
from dataclasses import dataclass

from console.cluster_api.client_pool import client_config
from console.cluster_api.errors import ClusterError
from console.cluster_api.own_access import OwnAccess, own_access
from console.cluster_api.reader import Reader
from console.models import Cluster
from kvserver.admin.endpoint_guard import EndpointGuard
from kvserver.admin.fan_out import EndpointResult, fan_out
from kvserver.admin.health.facts import Cause
from kvserver.admin.health.observer import NO_TOKEN, Observer, cause_of, failure_reason
from kvserver.client import CallFailed, Client
from kvserver.client.tls import explained
from kvserver.errors import Code
from kvserver.proto import rpc_pb2

PROBE_SECONDS = 4.0

HINTS = (
    ("mismatch", "The certificate is for a different name. Use that name, or set Server name."),
    ("issuer|self.signed|VERIFY_FAILED", "Paste the certificate of its CA under TLS."),
    ("unencrypted PEM", "Paste the contents of the files under TLS, without indentation."),
    ("client certificate", "Paste a client certificate that the endpoint trusts under TLS."),
    ("Connection refused", "Nothing is listening at this address."),
    ("timed out", "No response. Check the firewall, and whether the endpoint requires https://."),
    ("be resolved", "Check its spelling, and the DNS settings of the console's machine."),
)
"""What to do about connection errors, by a pattern in the error message."""


@dataclass(frozen=True, slots=True)
class ProbeResult:
    """The test result of one endpoint. `hint` tells the user how to fix a failure."""

    endpoint: str
    is_good: bool
    description: str
    hint: str = ""
    version: str = ""
    member_id: str = ""
    round_trip_seconds: float | None = None


@dataclass(frozen=True, slots=True)
class Probe:
    """The result of a connection test. `reading` is the error from reading one key as the
    connection's user, or empty if the read worked. `access` is None if it couldn't be read."""

    endpoints: tuple[ProbeResult, ...]
    reading: str
    access: OwnAccess | None
    members: int
    splits: bool
    """Whether the endpoints belong to different clusters."""
    is_personal: bool
    """Whether each person signs in, so that the connection needs no user."""
    other_endpoints: Sequence[str] = ()
    """The addresses of responding voters that aren't among the tested endpoints."""

    @property
    def is_good(self) -> bool:
        return (
            all(result.is_good for result in self.endpoints)
            and (not self.reading or (self.needs_user and self.is_personal))
            and not self.splits
            and not (self.access and self.access.is_user_unknown)
        )

    @property
    def needs_user(self) -> bool:
        return self.reading == NO_TOKEN


class _ProbeReader(Reader):
    """Reads with the test's client, because an unsaved connection has none in the pool."""

    def __init__(self, cluster: Cluster, client: Client) -> None:
        super().__init__(cluster)
        self._probe_client = client

    @property
    def _client(self) -> Client:
        return self._probe_client


def probe(cluster: Cluster) -> Probe:
    """Test a cluster connection, which may still be unsaved. Raises `ValueError` if its TLS
    certificates or private key are invalid."""
    is_personal = not cluster.is_monitored
    cluster = copy(cluster)
    cluster.asks_sign_in = False  # test the stored user, because the admin has no etcd session yet
    with Client(client_config(cluster)).with_options(timeout_seconds=PROBE_SECONDS) as client:
        answers = fan_out(
            client,
            client.config.endpoints,
            lambda stubs: stubs.maintenance.Status,
            rpc_pb2.StatusRequest(),
            PROBE_SECONDS,
        )
        results = tuple(_result(client, answer, cluster.etcd_cluster_id) for answer in answers)
        reading, members = _read(client, answers)
        untested_endpoints = _other_endpoints(client, results) if members > len(results) else []
        access = None
        if not reading:
            with suppress(ClusterError):
                access = own_access(_ProbeReader(cluster, client))
        splits = _splits(client, answers)
    return Probe(results, reading, access, members, splits, is_personal, untested_endpoints)


def _splits(client: Client, answers: Sequence[EndpointResult]) -> bool:
    """Whether the endpoints belong to different clusters. Another cluster rejects the token, and
    etcd may also time out on it. The guard then asks for the cluster IDs without credentials."""
    if len(answers) > 1 and any(answer.failure for answer in answers):
        guard = EndpointGuard(client)
        guard.check(PROBE_SECONDS)
        return bool(guard.foreign)
    return len({answer.response.header.cluster_id for answer in answers if answer.response}) > 1


def _other_endpoints(client: Client, results: Sequence[ProbeResult]) -> list[str]:
    tested = {result.member_id for result in results}
    observation = Observer(client, guard=EndpointGuard(client)).observe(PROBE_SECONDS)
    voters = [member for member in observation.members if member.status and not member.is_learner]
    return [member.reached_at for member in voters if member.hex_id not in tested]


def _result(client: Client, answer: EndpointResult, cluster_id: str) -> ProbeResult:
    endpoint = str(answer.endpoint)
    if answer.response is not None:
        header = answer.response.header
        if cluster_id not in ("", f"{header.cluster_id:x}"):
            hint = "Remove it, or confirm that the cluster was restored or replaced."
            return ProbeResult(endpoint, False, "belongs to another cluster", hint)
        return ProbeResult(
            endpoint,
            True,
            "is reachable",
            version=answer.response.version,
            member_id=f"{header.member_id:x}",
            round_trip_seconds=answer.round_trip_seconds,
        )
    assert answer.failure is not None
    if cause_of(answer.failure) is Cause.CREDENTIALS:
        # The endpoint works if it only lacks a user, or if it knows the user and denies Status.
        is_good = (
            answer.failure.message == NO_TOKEN or answer.failure.code is Code.PERMISSION_DENIED
        )
        description = "is reachable" if is_good else f"rejected the user: {answer.failure.message}"
        return ProbeResult(endpoint, is_good, description)
    failure = explained(client.config, answer.endpoint, answer.failure)
    description = failure_reason(failure)
    full_text = f"{failure.message} {description}"
    hint = next((text for pattern, text in HINTS if re.search(pattern, full_text)), "")
    return ProbeResult(endpoint, False, description, hint)


def _read(client: Client, answers: Sequence[EndpointResult]) -> tuple[str, int]:
    """Read a key and the member list as the connection's user. Returns the error text (empty on
    success) and the number of members."""
    failures = [answer.failure for answer in answers]
    if not any(failure is None or cause_of(failure) is Cause.CREDENTIALS for failure in failures):
        return "No endpoint responds.", 0
    try:
        client.get(b"\0")
    except CallFailed as error:
        if error.code is not Code.PERMISSION_DENIED:  # a denial proves that the login worked
            return error.reason, 0
    try:
        return "", len(client.list_members(serializable=True).members)
    except CallFailed:
        return "", 0

"""`kvctl endpoint`: prints the health, status or data hash of each member (spec/tools.md §2.3)."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import Any

import click

from kvserver.admin.fan_out import EndpointResult
from kvserver.client import CallFailed
from kvserver.client.stubs import MethodSelector
from kvserver.platform.durations import format_duration
from kvserver.proto import rpc_pb2
from kvserver.tools.cli.arguments import (
    EXIT_FAILED,
    INTEGER,
    CommandFailed,
    GlobalSwitch,
)
from kvserver.tools.cli.fields import hash_fields, status_fields
from kvserver.tools.cli.output import Rows
from kvserver.tools.cli.printing import human_size, quoted
from kvserver.tools.kvctl.connection import (
    Connection,
    CtlGroup,
    CtlSettings,
    failure_cause,
    failure_text,
    member_endpoints,
    print_advice,
)

CLUSTER_OPTION = GlobalSwitch(
    ["--cluster"], envvar="ETCDCTL_CLUSTER", help="use the endpoints of all members"
)


endpoint = CtlGroup(
    "endpoint", params=[CLUSTER_OPTION], help="Print the health, status or hash of each endpoint."
)


def call_endpoints(
    settings: CtlSettings, select_method: MethodSelector, request: Any
) -> tuple[Connection, list[tuple[str, EndpointResult]]]:
    """Send a request to all endpoints. Return the connection and (endpoint, result) pairs."""
    addresses = member_endpoints(settings)
    connection = Connection(settings, addresses)
    return connection, list(zip(addresses, connection.fan_out(select_method, request), strict=True))


def _report_failures(
    results_by_endpoint: Iterable[tuple[str, EndpointResult]], requested_item: str
) -> tuple[list[tuple[str, Any]], str]:
    """Print a line for each endpoint that failed to return `requested_item`, such as "status".

    Return the (endpoint, response) pairs of the successful calls, and the last error text or ""."""
    responses = []
    last_failure = ""
    for address, result in results_by_endpoint:
        if result.failure is None:
            responses.append((address, result.response))
        else:
            last_failure = failure_text(result.failure)
            cause = failure_cause(result.failure)
            print(
                f"Failed to get the {requested_item} of endpoint {address} ({cause})",
                file=sys.stderr,
            )
    return responses, last_failure


@endpoint.command(
    "health",
    params=[CLUSTER_OPTION],
    help="Check that each endpoint can serve a linearizable read and has no alarm.",
)
def health(settings: CtlSettings) -> None:
    addresses = member_endpoints(settings)
    connection = Connection(settings, addresses, signs_in=False)
    checks = _check_health(connection)
    for address, _, problem in checks:
        if problem and connection.output.format == "simple":
            print(f"{address} is unhealthy: failed to commit proposal: {problem}", file=sys.stderr)

    def fields() -> Iterator[str]:
        for address, took, problem in checks:
            yield f'"Endpoint" : {quoted(address)}'
            yield f'"Health" : {str(not problem).lower()}'
            yield f'"Took" : {took}'
            yield f'"Error" : {problem}'
            yield ""

    connection.output.show(
        (
            f"{address} is healthy: successfully committed proposal: took = {took}"
            for address, took, problem in checks
            if not problem
        ),
        data=[
            {"endpoint": address, "health": not problem, "took": took}
            | ({"error": problem} if problem else {})
            for address, took, problem in checks
        ],
        fields=fields(),
        table=[
            ("endpoint", "health", "took", "error"),
            *(
                (address, str(not problem).lower(), took, problem)
                for address, took, problem in checks
            ),
        ],
    )
    if any(problem for _, _, problem in checks):
        raise CommandFailed("unhealthy cluster")


def _check_health(connection: Connection) -> list[tuple[str, str, str]]:
    """Read a key from each endpoint, and check its alarms. Return (address, duration of the read,
    problem) for each endpoint. The problem is "" if the endpoint is healthy."""
    try:
        # Asking for the metadata makes the client sign in, which fails without a quorum.
        connection.client.transport.metadata()
    except CallFailed as failure:
        return [(address, "", failure_cause(failure)) for address in connection.endpoints]
    request = rpc_pb2.RangeRequest(key=b"health")
    results = connection.fan_out(lambda stubs: stubs.kv.Range, request)
    alarms = connection.fan_out(lambda stubs: stubs.maintenance.Alarm, rpc_pb2.AlarmRequest())
    return [
        (
            address,
            format_duration(round(result.round_trip_seconds, 9)),
            _health_error(result, alarm),
        )
        for address, result, alarm in zip(connection.endpoints, results, alarms, strict=True)
    ]


def _health_error(result: EndpointResult, alarm: EndpointResult) -> str:
    """Return why an endpoint is unhealthy, or "". A read that is rejected for lack of permission
    counts as healthy."""
    if result.failure is not None:
        text = failure_cause(result.failure)
        if text != "etcdserver: permission denied":
            return text
    if alarm.response is None:
        return "Unable to fetch the alarm list"
    names = [rpc_pb2.AlarmType.Name(active.alarm) for active in alarm.response.alarms]
    if not names:
        return ""
    return "Active Alarm(s): " + "".join(f"{name} " for name in names)


@endpoint.command(
    "status",
    params=[CLUSTER_OPTION],
    help="Print the version, size and Raft state of each endpoint.",
)
def status(settings: CtlSettings) -> None:
    connection, results_by_endpoint = call_endpoints(
        settings, lambda stubs: stubs.maintenance.Status, rpc_pb2.StatusRequest()
    )
    responses, failure = _report_failures(results_by_endpoint, "status")
    table = status_table(responses, STATUS_COLUMNS)
    connection.output.show(
        map(", ".join, table[1:]),
        data=[{"Endpoint": address, "Status": response} for address, response in responses] or None,
        fields=(
            line
            for address, response in responses
            for line in status_fields(address, response, settings.hex)
        ),
        table=table,
        terminal_table=status_table(responses, TERMINAL_STATUS_COLUMNS),
    )
    if failure:
        print_advice(failure)
        click.get_current_context().exit(EXIT_FAILED)


def role_of(status: rpc_pb2.StatusResponse) -> str:
    if status.leader == status.header.member_id:
        return "leader"
    return "learner" if status.isLearner else "follower"


def _unused_percentage(status: rpc_pb2.StatusResponse) -> str:
    used = status.dbSizeInUse * 100 // max(status.dbSize, 1)
    return f"{100 - used}%"


STATUS_COLUMNS: dict[str, Callable[[rpc_pb2.StatusResponse], object]] = {
    "ID": lambda status: f"{status.header.member_id:x}",
    "version": lambda status: status.version,
    "storage version": lambda status: status.storageVersion,
    "db size": lambda status: human_size(status.dbSize),
    "in use": lambda status: human_size(status.dbSizeInUse),
    "percentage not in use": _unused_percentage,
    "quota": lambda status: human_size(status.dbSizeQuota),
    "is leader": lambda status: str(status.leader == status.header.member_id).lower(),
    "is learner": lambda status: str(status.isLearner).lower(),
    "raft term": lambda status: status.raftTerm,
    "raft index": lambda status: status.raftIndex,
    "raft applied index": lambda status: status.raftAppliedIndex,
    "errors": lambda status: ", ".join(status.errors),
    "downgrade target version": lambda status: status.downgradeInfo.targetVersion,
    "downgrade enabled": lambda status: str(status.downgradeInfo.enabled).lower(),
}
TERMINAL_STATUS_COLUMNS = {
    "role": role_of,
    **{title: STATUS_COLUMNS[title] for title in ("version", "db size", "in use")},
    "quota": lambda status: human_size(status.dbSizeQuota) if status.dbSizeQuota else "-",
    **{title: STATUS_COLUMNS[title] for title in ("raft index", "errors")},
}


def status_table(responses: Iterable[tuple[str, Any]], columns: Mapping[str, Any]) -> Rows:
    rows = [
        (address, *(str(cell(response)) for cell in columns.values()))
        for address, response in responses
    ]
    return [("endpoint", *columns), *rows]


@endpoint.command(
    "hashkv",
    params=[CLUSTER_OPTION],
    help="Print the hash of each endpoint's history, which is equal for equal data.",
)
@click.option("--rev", type=INTEGER, default=0, help="up to this revision (default: the newest)")
def hashkv(settings: CtlSettings, rev: int) -> None:
    connection, results_by_endpoint = call_endpoints(
        settings, lambda stubs: stubs.maintenance.HashKV, rpc_pb2.HashKVRequest(revision=rev)
    )
    responses, failure = _report_failures(results_by_endpoint, "hash")
    rows = [
        (address, str(response.hash), str(response.hash_revision))
        for address, response in responses
    ]
    connection.output.show(
        map(", ".join, rows),
        data=[{"Endpoint": address, "HashKV": response} for address, response in responses] or None,
        fields=(
            line
            for address, response in responses
            for line in hash_fields(address, response, settings.hex)
        ),
        table=[("endpoint", "hash", "hash revision"), *rows],
    )
    if failure:
        raise CommandFailed(failure)

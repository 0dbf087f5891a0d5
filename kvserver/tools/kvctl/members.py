"""`kvctl member`, `endpoint`, `move-leader`, `alarm`, `defrag` and `downgrade`
(spec/tools.md §2.3)."""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

import click

from kvserver.client import EndpointResult
from kvserver.client.client import MethodSelector, monotonic
from kvserver.platform.durations import format_duration
from kvserver.proto import rpc_pb2
from kvserver.tools.cli.arguments import (
    EXIT_FAILED,
    INTEGER,
    CommandFailed,
    GlobalSwitch,
    Switch,
    bad_arguments,
)
from kvserver.tools.cli.fields import alarm_fields, hash_fields, member_fields, status_fields
from kvserver.tools.cli.output import Rows, json_fields
from kvserver.tools.cli.printing import human_size, quoted
from kvserver.tools.kvctl.connection import (
    Connection,
    CtlCommand,
    CtlGroup,
    CtlSettings,
    failure_text,
    member_endpoints,
    parse_id,
)
from kvserver.tools.kvctl.keys import parse_consistency

BAD_MEMBER_ID = "bad member ID arg ({}), expecting ID in Hex"
CLUSTER = GlobalSwitch(["--cluster"], help="use the endpoints of all members")


# -- member


member = CtlGroup("member", help="List, add, change and remove members.")


@member.command("list", arguments=" ", help="Print all members.")
@click.option(
    "--consistency", default="l", help="l (linearizable, the default) or s (serializable)"
)
def list_members(settings: CtlSettings, arguments: tuple[str, ...], consistency: str) -> None:
    is_serializable = parse_consistency(consistency)
    connection = Connection(settings)
    response = connection.read(
        lambda stubs: stubs.cluster.MemberList,
        rpc_pb2.MemberListRequest(linearizable=not is_serializable),
    )
    table = member_table(response.members)
    connection.output.show(
        map(", ".join, table[1:]),
        response,
        data=hex_members(response) if settings.hex else None,
        fields=member_fields(response, settings.hex),
        table=table,
    )


def member_table(members: Iterable[rpc_pb2.Member]) -> Rows:
    rows = [("ID", "Status", "Name", "Peer Addrs", "Client Addrs", "Is Learner")]
    for each in members:
        state = "started" if each.name else "unstarted"
        urls = ",".join(each.peerURLs), ",".join(each.clientURLs)
        rows.append((f"{each.ID:x}", state, each.name, *urls, str(each.isLearner).lower()))
    return rows


def hex_members(response: Any) -> dict[str, object]:
    """For json with `--hex`: IDs as text."""
    data: dict[str, Any] = {"header": {}} | json_fields(response)
    ids = {name: f"{getattr(response.header, name):x}" for name in ("cluster_id", "member_id")}
    data["header"] = ids | data["header"] | ids
    for each in (data.get("member", {}), *data.setdefault("members", [])):
        each["ID"] = f"{each.get('ID', 0):x}"
    return data


@member.command("add", arguments="<memberName>", help="Add a member, before it is started.")
@click.option("--peer-urls", default="", help="its peer URLs, separated by commas")
@Switch.option("--learner", help="as a learner, which doesn't vote until it is promoted")
def add_member(
    settings: CtlSettings, arguments: tuple[str, ...], peer_urls: str, learner: bool
) -> None:
    if not arguments:
        bad_arguments("member name not provided")
    if len(arguments) > 1:
        urls = (text for text in arguments if text.lower().startswith("http"))
        hints = "".join(f", did you mean --peer-urls={url}" for url in urls)
        bad_arguments(f"too many arguments{hints}")
    if not peer_urls:
        bad_arguments("member peer urls not provided")
    [name] = arguments
    connection = Connection(settings)
    request = rpc_pb2.MemberAddRequest(peerURLs=_urls(peer_urls), isLearner=learner)
    response = connection.write(lambda stubs: stubs.cluster.MemberAdd, request)
    connection.output.show(
        _member_added_lines(response, name, peer_urls),
        response,
        data=hex_members(response) if settings.hex else None,
    )


def _urls(text: str) -> list[str]:
    from kvserver.config.values import parse_urls  # only here: it takes a while to import

    try:
        parse_urls(text)
    except ValueError as error:
        raise CommandFailed(str(error)) from None
    return text.split(",")


def _member_added_lines(
    response: rpc_pb2.MemberAddResponse, name: str, peer_urls: str
) -> Iterator[str]:
    """The output of `member add`: also the settings with which the new member starts."""
    added = response.member
    kind = " as learner " if added.isLearner else " "
    yield f"Member {added.ID:16x} added{kind}to cluster {response.header.cluster_id:16x}"
    initial = ",".join(
        f"{name if each.ID == added.ID else each.name}={url}"
        for each in response.members
        for url in each.peerURLs
    )
    yield ""
    yield f"ETCD_NAME={quoted(name)}"
    yield f"ETCD_INITIAL_CLUSTER={quoted(initial)}"
    yield f"ETCD_INITIAL_ADVERTISE_PEER_URLS={quoted(peer_urls)}"
    yield 'ETCD_INITIAL_CLUSTER_STATE="existing"'


def _change_member(
    settings: CtlSettings, select_method: MethodSelector, request: Any, done: str
) -> None:
    connection = Connection(settings)
    response = connection.write(select_method, request)
    line = f"Member {request.ID:16x} {done} cluster {response.header.cluster_id:16x}"
    connection.output.show([line], response, data=hex_members(response) if settings.hex else None)


def _member_argument(arguments: Sequence[str]) -> int:
    if len(arguments) != 1:
        bad_arguments("member ID is not provided")
    return parse_id(arguments[0], BAD_MEMBER_ID)


@member.command("remove", arguments="<memberID>", help="Remove a member from the cluster.")
def remove_member(settings: CtlSettings, arguments: tuple[str, ...]) -> None:
    request = rpc_pb2.MemberRemoveRequest(ID=_member_argument(arguments))
    _change_member(settings, lambda s: s.cluster.MemberRemove, request, "removed from")


@member.command("update", arguments="<memberID>", help="Change the peer URLs of a member.")
@click.option("--peer-urls", default="", help="the new URLs, separated by commas")
def update_member(settings: CtlSettings, arguments: tuple[str, ...], peer_urls: str) -> None:
    number = _member_argument(arguments)
    if not peer_urls:
        bad_arguments("member peer urls not provided")
    request = rpc_pb2.MemberUpdateRequest(ID=number, peerURLs=_urls(peer_urls))
    _change_member(settings, lambda s: s.cluster.MemberUpdate, request, "updated in")


@member.command("promote", arguments="<memberID>", help="Let a learner vote.")
def promote_member(settings: CtlSettings, arguments: tuple[str, ...]) -> None:
    request = rpc_pb2.MemberPromoteRequest(ID=_member_argument(arguments))
    _change_member(settings, lambda s: s.cluster.MemberPromote, request, "promoted in")


# -- endpoint


endpoint = CtlGroup("endpoint", params=[CLUSTER], help="Ask each endpoint for itself.")


def call_endpoints(
    settings: CtlSettings, select_method: MethodSelector, request: Any
) -> tuple[Connection, list[tuple[str, EndpointResult]]]:
    """The answers of all endpoints, each with the endpoint as it was written."""
    texts = member_endpoints(settings)
    connection = Connection(settings, texts)
    return connection, list(zip(texts, connection.ask_each(select_method, request), strict=True))


def _report_failures(
    results_by_endpoint: Iterable[tuple[str, EndpointResult]], what: str
) -> tuple[list[tuple[str, Any]], str]:
    """The responses, and the last failure; each failure is printed."""
    responses, last = [], ""
    for text, result in results_by_endpoint:
        if result.failure is None:
            responses.append((text, result.response))
        else:
            last = failure_text(result.failure)
            print(f"Failed to get the {what} of endpoint {text} ({last})", file=sys.stderr)
    return responses, last


@endpoint.command(
    "health",
    arguments=" ",
    params=[CLUSTER],
    help="Check that each endpoint can read with the agreement of the cluster and has no alarm.",
)
def health(settings: CtlSettings, arguments: tuple[str, ...]) -> None:
    texts = member_endpoints(settings)
    connection = Connection(settings, texts)
    request = rpc_pb2.RangeRequest(key=b"health")
    results = connection.ask_each(lambda stubs: stubs.kv.Range, request)
    alarms = connection.ask_each(lambda stubs: stubs.maintenance.Alarm, rpc_pb2.AlarmRequest())
    found = [
        (text, format_duration(round(result.round_trip_seconds, 9)), _health_error(result, alarm))
        for text, result, alarm in zip(texts, results, alarms, strict=True)
    ]
    for text, _, problem in found:
        if problem and connection.output.format == "simple":
            print(f"{text} is unhealthy: failed to commit proposal: {problem}", file=sys.stderr)

    def fields() -> Iterator[str]:
        for text, took, problem in found:
            yield f'"Endpoint" : {quoted(text)}'
            yield f'"Health" : {str(not problem).lower()}'
            yield f'"Took" : {took}'
            yield f'"Error" : {problem}'
            yield ""

    connection.output.show(
        (
            f"{text} is healthy: successfully committed proposal: took = {took}"
            for text, took, problem in found
            if not problem
        ),
        data=[
            {"endpoint": text, "health": not problem, "took": took}
            | ({"error": problem} if problem else {})
            for text, took, problem in found
        ],
        fields=fields(),
        table=[
            ("endpoint", "health", "took", "error"),
            *((text, str(not problem).lower(), took, problem) for text, took, problem in found),
        ],
    )
    if any(problem for _, _, problem in found):
        raise CommandFailed("unhealthy cluster")


def _health_error(result: EndpointResult, alarm: EndpointResult) -> str:
    """Why an endpoint isn't healthy. A read that is rejected for lack of permission still shows
    that the cluster works."""
    if result.failure is not None:
        text = failure_text(result.failure)
        if text != "etcdserver: permission denied":
            return text
    if alarm.response is None:
        return "Unable to fetch the alarm list"
    names = [rpc_pb2.AlarmType.Name(each.alarm) for each in alarm.response.alarms]
    return "Active Alarm(s): " + "".join(f"{name} " for name in names) if names else ""


@endpoint.command(
    "status",
    arguments=" ",
    params=[CLUSTER],
    help="Print the version, size and Raft state of each endpoint.",
)
def status(settings: CtlSettings, arguments: tuple[str, ...]) -> None:
    connection, results_by_endpoint = call_endpoints(
        settings, lambda stubs: stubs.maintenance.Status, rpc_pb2.StatusRequest()
    )
    responses, failure = _report_failures(results_by_endpoint, "status")
    table = status_table(responses, STATUS_COLUMNS)
    connection.output.show(
        map(", ".join, table[1:]),
        data=[{"Endpoint": text, "Status": response} for text, response in responses] or None,
        fields=(
            line
            for text, response in responses
            for line in status_fields(text, response, settings.hex)
        ),
        table=table,
        terminal_table=status_table(responses, TERMINAL_STATUS_COLUMNS),
    )
    if failure:
        click.get_current_context().exit(EXIT_FAILED)


def role_of(status: rpc_pb2.StatusResponse) -> str:
    if status.leader == status.header.member_id:
        return "leader"
    return "learner" if status.isLearner else "follower"


STATUS_COLUMNS: dict[str, Callable[[rpc_pb2.StatusResponse], object]] = {
    "ID": lambda status: f"{status.header.member_id:x}",
    "version": lambda status: status.version,
    "storage version": lambda status: status.storageVersion,
    "db size": lambda status: human_size(status.dbSize),
    "in use": lambda status: human_size(status.dbSizeInUse),
    "percentage not in use": lambda s: f"{100 - s.dbSizeInUse * 100 // max(s.dbSize, 1)}%",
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
    rows = [(text, *(str(cell(each)) for cell in columns.values())) for text, each in responses]
    return [("endpoint", *columns), *rows]


@endpoint.command(
    "hashkv",
    arguments=" ",
    params=[CLUSTER],
    help="Print the hash of each endpoint's history, which is equal for equal data.",
)
@click.option("--rev", type=INTEGER, default=0, help="up to this revision (default: the newest)")
def hashkv(settings: CtlSettings, arguments: tuple[str, ...], rev: int) -> None:
    connection, results_by_endpoint = call_endpoints(
        settings, lambda stubs: stubs.maintenance.HashKV, rpc_pb2.HashKVRequest(revision=rev)
    )
    responses, failure = _report_failures(results_by_endpoint, "hash")
    rows = [(text, str(each.hash), str(each.hash_revision)) for text, each in responses]
    connection.output.show(
        map(", ".join, rows),
        data=[{"Endpoint": text, "HashKV": response} for text, response in responses] or None,
        fields=(line for text, each in responses for line in hash_fields(text, each, settings.hex)),
        table=[("endpoint", "hash", "hash revision"), *rows],
    )
    if failure:
        raise CommandFailed(failure)


# -- move-leader


@click.command(
    "move-leader",
    cls=CtlCommand,
    arguments="<memberID>",
    help="Make another member the leader. The endpoints must include the current one.",
)
def move_leader(settings: CtlSettings, arguments: tuple[str, ...]) -> None:
    if len(arguments) != 1:
        bad_arguments("move-leader command needs 1 argument")
    target = parse_id(arguments[0], "{}")
    connection = Connection(settings)
    results = connection.ask_each(lambda stubs: stubs.maintenance.Status, rpc_pb2.StatusRequest())
    for result in results:
        found = result.response
        if found is not None and found.header.member_id == found.leader:
            leader = Connection(settings, [str(result.endpoint)])
            request = rpc_pb2.MoveLeaderRequest(targetID=target)
            response = leader.write(lambda stubs: stubs.maintenance.MoveLeader, request)
            connection.output.show(
                [f"Leadership transferred from {found.leader:x} to {target:x}"], response
            )
            return
    failure = next((result.failure for result in results if result.failure), None)
    if failure is not None:
        raise CommandFailed(failure_text(failure))
    bad_arguments(f"no leader endpoint given at [{' '.join(connection.endpoints)}]")


# -- alarm


alarm = CtlGroup("alarm", help="List and disarm alarms.")


def _alarms(
    settings: CtlSettings, arguments: Sequence[str], name: str, call: Callable[[Connection], Any]
) -> None:
    if arguments:
        bad_arguments(f"alarm {name} command accepts no arguments")
    connection = Connection(settings)
    response = call(connection)
    connection.output.show(
        (
            f"memberID:{each.memberID} alarm:{rpc_pb2.AlarmType.Name(each.alarm)}"
            for each in response.alarms
        ),
        response,
        fields=alarm_fields(response, settings.hex),
    )


@alarm.command("list", arguments=" ", help="Print the active alarms.")
def list_alarms(settings: CtlSettings, arguments: tuple[str, ...]) -> None:
    request = rpc_pb2.AlarmRequest(action=rpc_pb2.AlarmRequest.GET)
    _alarms(settings, arguments, "list", lambda c: c.read(lambda s: s.maintenance.Alarm, request))


@alarm.command("disarm", arguments=" ", help="Disarm all alarms.")
def disarm_alarms(settings: CtlSettings, arguments: tuple[str, ...]) -> None:
    _alarms(settings, arguments, "disarm", disarm_all)


def disarm_all(connection: Connection) -> rpc_pb2.AlarmResponse:
    """Disarm each active alarm; returns them in one response."""
    request = rpc_pb2.AlarmRequest(action=rpc_pb2.AlarmRequest.GET)
    active = connection.read(lambda stubs: stubs.maintenance.Alarm, request)
    disarmed = rpc_pb2.AlarmResponse()
    for each in active.alarms:
        request = rpc_pb2.AlarmRequest(
            action=rpc_pb2.AlarmRequest.DEACTIVATE, memberID=each.memberID, alarm=each.alarm
        )
        response = connection.write(lambda stubs: stubs.maintenance.Alarm, request)
        disarmed.alarms.extend(response.alarms)
    return disarmed


# -- defrag


@click.command(
    "defrag",
    cls=CtlCommand,
    arguments=" ",
    params=[CLUSTER],
    help="Give the free space of each endpoint's database back to the file system.",
)
def defrag(settings: CtlSettings, arguments: tuple[str, ...]) -> None:
    has_failed = False
    for text in member_endpoints(settings):
        connection = Connection(settings, [text])
        start = monotonic()
        try:
            connection.write(
                lambda stubs: stubs.maintenance.Defragment, rpc_pb2.DefragmentRequest()
            )
        except CommandFailed as failure:
            has_failed = True
            print(
                f"Failed to defragment etcd member[{text}]. took {_since(start)}. ({failure})",
                file=sys.stderr,
            )
        else:
            print(f"Finished defragmenting etcd member[{text}]. took {_since(start)}", flush=True)
    if has_failed:
        click.get_current_context().exit(EXIT_FAILED)


def _since(start: float) -> str:
    return format_duration(monotonic() - start)


# -- downgrade


downgrade = CtlGroup("downgrade", help="Prepare a cluster for the previous release.")


def _downgrade(settings: CtlSettings, action: str, version: str) -> None:
    connection = Connection(settings)
    request = rpc_pb2.DowngradeRequest(action=action.upper(), version=version)
    response = connection.write(lambda stubs: stubs.maintenance.Downgrade, request)
    text = f"Downgrade {action} success, cluster version {response.version}"
    connection.output.show([text], response)


def _target(arguments: Sequence[str]) -> str:
    if not arguments:
        bad_arguments("TARGET_VERSION not provided")
    if len(arguments) > 1:
        bad_arguments("too many arguments")
    if not arguments[0]:
        bad_arguments("target version not provided")
    return arguments[0]


@downgrade.command("validate", arguments="<version>", help="Check that a downgrade is possible.")
def validate_downgrade(settings: CtlSettings, arguments: tuple[str, ...]) -> None:
    _downgrade(settings, "validate", _target(arguments))


@downgrade.command("enable", arguments="<version>", help="Begin a downgrade.")
def enable_downgrade(settings: CtlSettings, arguments: tuple[str, ...]) -> None:
    _downgrade(settings, "enable", _target(arguments))


@downgrade.command("cancel", arguments=" ", help="End a downgrade that was begun.")
def cancel_downgrade(settings: CtlSettings, arguments: tuple[str, ...]) -> None:
    _downgrade(settings, "cancel", "")

"""Maintenance: `kvctl move-leader`, `alarm`, `downgrade` (spec/tools.md §2.3)."""

from __future__ import annotations

from collections.abc import Sequence

from kvserver.client import Client
from kvserver.proto import rpc_pb2
from kvserver.tools.cli.arguments import (
    CommandFailed,
    Switch,
    bad_arguments,
)
from kvserver.tools.cli.fields import alarm_fields
from kvserver.tools.kvctl.cluster.members import find_member_id
from kvserver.tools.kvctl.connection import (
    Connection,
    CtlGroup,
    CtlSettings,
    ctl_command,
)

# -- move-leader


@ctl_command(
    "move-leader",
    arguments="<name|ID>",
    count_error="move-leader command needs 1 argument",
    help="Make another member the leader. The endpoints must include the current leader.",
)
def move_leader(settings: CtlSettings, arguments: tuple[str, ...]) -> None:
    connection = Connection(settings)
    results = connection.fan_out(lambda stubs: stubs.maintenance.Status, rpc_pb2.StatusRequest())
    for result in results:
        status = result.response
        if status is not None and status.header.member_id == status.leader:
            leader = connection.client.with_options(endpoint=result.endpoint)
            target = find_member_id(leader, arguments[0], "{}")
            response = leader.move_leader(target)
            connection.output.show(
                [f"Leadership transferred from {status.leader:x} to {target:x}"], response
            )
            return
    failure = next((result.failure for result in results if result.failure), None)
    if failure is not None:
        raise failure
    bad_arguments(f"no leader endpoint given at [{' '.join(connection.endpoints)}]")


# -- alarm


alarm = CtlGroup("alarm", help="List and disarm alarms.")


def _show_alarms(
    connection: Connection, settings: CtlSettings, response: rpc_pb2.AlarmResponse
) -> None:
    connection.output.show(
        (
            f"memberID:{active.memberID} alarm:{rpc_pb2.AlarmType.Name(active.alarm)}"
            for active in response.alarms
        ),
        response,
        fields=alarm_fields(response, settings.hex),
    )


@alarm.command(
    "list", count_error="alarm list command accepts no arguments", help="Print the active alarms."
)
def list_alarms(settings: CtlSettings) -> None:
    connection = Connection(settings)
    _show_alarms(connection, settings, connection.client.list_alarms())


@alarm.command(
    "disarm",
    count_error="alarm disarm command accepts no arguments",
    help="Disarm all alarms. CORRUPT is disarmed only if all members have the same hash.",
)
@Switch.option("--force", help="disarm CORRUPT without comparing the members' hashes")
def disarm_alarms(settings: CtlSettings, force: bool) -> None:
    connection = Connection(settings)
    client = connection.client
    alarms = client.list_alarms().alarms
    refusal = ""
    if not force and any(active.alarm == rpc_pb2.CORRUPT for active in alarms):
        refusal = _hash_problem(client, settings.command_timeout)
    disarmed = rpc_pb2.AlarmResponse()
    for active in alarms:
        if not (refusal and active.alarm == rpc_pb2.CORRUPT):
            disarmed.alarms.extend(client.disarm_alarm(active.memberID, active.alarm).alarms)
    _show_alarms(connection, settings, disarmed)
    if refusal:
        raise CommandFailed(
            f"the CORRUPT alarm wasn't disarmed. {refusal} Replace the members that differ or "
            "don't respond (kvctl guide recovery the-members-have-different-data). To let the "
            "cluster accept writes anyway, add --force"
        )


def _hash_problem(client: Client, seconds: float) -> str:
    """Return why the members may have different data, or "" if all their hashes are equal."""
    # Imported here, because the slow imports would delay `kvctl --help`.
    from kvserver.admin.health.diagnosis import diagnose
    from kvserver.admin.health.hashes import current_hashes, verdict
    from kvserver.admin.health.observer import Observer

    health = diagnose(Observer(client).observe(seconds))
    members = [row.member for row in health.rows]
    level, sentence = verdict(current_hashes(client, members, health.revision))
    return "" if level == "ok" else sentence


# -- downgrade


downgrade = CtlGroup("downgrade", help="Prepare a cluster for the previous release.")


def _downgrade(settings: CtlSettings, action: str, version: str) -> None:
    connection = Connection(settings)
    response = connection.client.downgrade(action, version)
    text = f"Downgrade {action} success, cluster version {response.version}"
    connection.output.show([text], response)


def _target_version(arguments: Sequence[str]) -> str:
    if not arguments[0]:
        bad_arguments("target version not provided")
    return arguments[0]


@downgrade.command(
    "validate",
    arguments="<version>",
    missing_error="TARGET_VERSION not provided",
    help="Check that a downgrade is possible.",
)
def validate_downgrade(settings: CtlSettings, arguments: tuple[str, ...]) -> None:
    _downgrade(settings, "validate", _target_version(arguments))


@downgrade.command(
    "enable",
    arguments="<version>",
    missing_error="TARGET_VERSION not provided",
    help="Begin a downgrade.",
)
def enable_downgrade(settings: CtlSettings, arguments: tuple[str, ...]) -> None:
    _downgrade(settings, "enable", _target_version(arguments))


@downgrade.command("cancel", help="Cancel a downgrade that is in progress.")
def cancel_downgrade(settings: CtlSettings) -> None:
    _downgrade(settings, "cancel", "")

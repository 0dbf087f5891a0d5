"""`kvctl defrag`: defragments members one at a time (spec/tools.md §2.3)."""

from __future__ import annotations

import sys

import click

from kvserver.admin.health.facts import Member
from kvserver.admin.leadership import NoSuccessor, hand_over, leader_to_replace
from kvserver.client import CallFailed, Denied
from kvserver.client.waiting import SECONDS_MAX, monotonic
from kvserver.platform.durations import format_duration
from kvserver.tools.cli.arguments import EXIT_FAILED, CommandFailed, GlobalSwitch, Switch
from kvserver.tools.kvctl.connection import (
    Connection,
    CtlSettings,
    ctl_command,
    failure_cause,
    failure_text,
    member_endpoints,
    print_advice,
    with_members_trusted,
)

KEEP_LEADER_HINT = (
    "Hint: Leases can expire while an etcd leader is defragmented. To check the other members: "
    "kvctl doctor. To defragment the leader anyway: --keep-leader"
)


@ctl_command(
    "defrag",
    params=[GlobalSwitch(["--cluster"], help="use the endpoints of all members")],
    help="Give the free space of each endpoint's database back to the file system. An etcd leader "
    "comes last, and first transfers its leadership.",
)
@Switch.option(
    "--keep-leader", help="don't transfer an etcd leader's leadership, although leases may expire"
)
def defrag(settings: CtlSettings, keep_leader: bool) -> None:
    # By default, wait without a timeout. After a timeout, an etcd member keeps defragmenting and
    # serves no requests, so moving on to the next member could make the cluster unavailable.
    seconds = settings.command_timeout if "command_timeout" in settings.given else SECONDS_MAX
    has_failed = False
    waiting = member_endpoints(settings)
    postponed: set[str] = set()
    while waiting:
        address = waiting.pop(0)
        connection = Connection(settings, [address], signs_in=False)
        [endpoint] = connection.client.config.endpoints
        start = monotonic()
        try:
            # This asks for the status, so a member that is down fails after the usual timeout.
            leader = leader_to_replace(connection.client, endpoint, settings.command_timeout)
            if leader and not keep_leader:
                # The leader comes last, so that the leadership moves only once.
                if waiting and address not in postponed:
                    postponed.add(address)
                    waiting.append(address)
                    continue
                if settings.insecure_skip_tls_verify:
                    connection.client = with_members_trusted(connection.client)
                move_leadership(connection, leader)
            connection.client.with_options(timeout_seconds=seconds).defragment()
        except CallFailed as failure:
            has_failed = True
            _print_failure(address, start, failure_cause(failure))
            print_advice(failure_text(failure))
        except CommandFailed as failure:
            has_failed = True
            _print_failure(address, start, str(failure))
            print(KEEP_LEADER_HINT, file=sys.stderr)
        else:
            print(
                f"Finished defragmenting etcd member[{address}]. took {_elapsed_text(start)}",
                flush=True,
            )
    if has_failed:
        click.get_current_context().exit(EXIT_FAILED)


def move_leadership(connection: Connection, leader: Member) -> None:
    """Transfer the leadership of a member that is about to be defragmented, unless it is the only
    voter. Raises `Denied`, or `CommandFailed` if the transfer fails for another reason."""
    try:
        target = hand_over(connection.client, leader, connection.timeout_seconds)
    except Denied:
        raise
    except (CallFailed, NoSuccessor) as error:
        cause = failure_cause(error) if isinstance(error, CallFailed) else error
        raise CommandFailed(f"can't transfer the leadership of this etcd member: {cause}") from None
    if target:
        # Scripts read the standard output, so it stays the same as etcdctl's.
        print(f"Leadership transferred from {leader.hex_id} to {target.hex_id}", file=sys.stderr)


def _print_failure(address: str, start: float, cause: str) -> None:
    took = _elapsed_text(start)
    print(f"Failed to defragment etcd member[{address}]. took {took}. ({cause})", file=sys.stderr)


def _elapsed_text(start: float) -> str:
    return format_duration(monotonic() - start)

"""`kvctl member`: lists, adds, updates, promotes and removes members (spec/tools.md §2.3)."""

from __future__ import annotations

import re
import sys
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import click

from kvserver.client import Client
from kvserver.proto import rpc_pb2
from kvserver.tools.cli.arguments import (
    CommandFailed,
    Switch,
    bad_arguments,
)
from kvserver.tools.cli.fields import member_fields
from kvserver.tools.cli.output import Rows, json_fields
from kvserver.tools.cli.printing import quoted
from kvserver.tools.kvctl.connection import (
    Connection,
    CtlGroup,
    CtlSettings,
    parse_id,
)
from kvserver.tools.kvctl.keys import CONSISTENCY_OPTION, parse_consistency

BAD_MEMBER_ID = "bad member ID arg ({}), expecting ID in Hex"
FULL_ID = re.compile("[0-9a-fA-F]{14,16}")
"""Text that is always treated as a member ID. Shorter hexadecimal text may be a name, like db1."""
LINK_CHECK_SECONDS = 1.0
"""The timeout of the requests before a removal. It is short, because that member is often down."""


NO_MEMBER_ID = "member ID is not provided"

member = CtlGroup("member", help="List, add, change and remove members.")


@member.command("list", help="Print all members.")
@CONSISTENCY_OPTION
def list_members(settings: CtlSettings, consistency: str) -> None:
    is_serializable = parse_consistency(consistency)
    connection = Connection(settings)
    response = connection.client.list_members(serializable=is_serializable)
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
    for member in members:
        state = "started" if member.name else "unstarted"
        urls = ",".join(member.peerURLs), ",".join(member.clientURLs)
        rows.append((f"{member.ID:x}", state, member.name, *urls, str(member.isLearner).lower()))
    return rows


def hex_members(response: Any) -> dict[str, object]:
    """Return a response's JSON output for `--hex`, with IDs as hexadecimal strings."""
    data: dict[str, Any] = {"header": {}} | json_fields(response)
    ids = {name: f"{getattr(response.header, name):x}" for name in ("cluster_id", "member_id")}
    # The first `ids` puts the IDs in front. The second replaces their decimal values.
    data["header"] = ids | json_fields(response.header) | ids
    if "member" in data:
        data["member"] = _hex_member(response.member)
    data["members"] = [_hex_member(member) for member in response.members]
    return data


def _hex_member(member: rpc_pb2.Member) -> dict[str, object]:
    return json_fields(member) | {"ID": f"{member.ID:x}"}


@member.command(
    "add",
    arguments="<memberName>",
    missing_error="member name not provided",
    help="Add a member, before it is started.",
)
@click.option("--peer-urls", default="", help="the new member's peer URLs, separated by commas")
@Switch.option(
    "--learner", help="add the member as a learner, which doesn't vote until it is promoted"
)
def add_member(
    settings: CtlSettings, arguments: tuple[str, ...], peer_urls: str, learner: bool
) -> None:
    if not peer_urls:
        bad_arguments("member peer urls not provided")
    [name] = arguments
    connection = Connection(settings)
    response = connection.client.add_member(_parse_peer_urls(peer_urls), is_learner=learner)
    connection.output.show(
        _member_added_lines(response, name, peer_urls),
        response,
        data=hex_members(response) if settings.hex else None,
    )


def _parse_peer_urls(text: str) -> list[str]:
    from kvserver.config.values import parse_urls  # slow to import

    try:
        parse_urls(text)
    except ValueError as error:
        raise CommandFailed(str(error)) from None
    return text.split(",")


def _member_added_lines(
    response: rpc_pb2.MemberAddResponse, name: str, peer_urls: str
) -> Iterator[str]:
    """Format the output of `member add`, including the settings for starting the new member."""
    added = response.member
    kind = " as learner " if added.isLearner else " "
    yield f"Member {added.ID:16x} added{kind}to cluster {response.header.cluster_id:16x}"
    initial_cluster = ",".join(
        f"{name if member.ID == added.ID else member.name}={url}"
        for member in response.members
        for url in member.peerURLs
    )
    yield ""
    yield f"ETCD_NAME={quoted(name)}"
    yield f"ETCD_INITIAL_CLUSTER={quoted(initial_cluster)}"
    yield f"ETCD_INITIAL_ADVERTISE_PEER_URLS={quoted(peer_urls)}"
    yield 'ETCD_INITIAL_CLUSTER_STATE="existing"'


def find_member_id(client: Client, text: str, error: str = BAD_MEMBER_ID) -> int:
    """Return the ID of the member whose name or hexadecimal ID is `text`.

    Raises `CommandFailed` if several members match, or if `text` is neither a name nor an ID.
    `error` is the message for the second case."""
    if text and not FULL_ID.fullmatch(text):
        members = client.list_members(serializable=True).members
        ids: list[int] = [
            member.ID for member in members if text in (member.name, f"{member.ID:x}")
        ]
        if len(ids) > 1:
            listed = ", ".join(f"{number:x}" for number in ids)
            bad_arguments(f"several members are named {quoted(text)}; use one of the IDs {listed}")
        if ids:
            return ids[0]
        if unstarted := [member for member in members if not member.name]:
            listed = ", ".join(f"{each.ID:x} at {' '.join(each.peerURLs)}" for each in unstarted)
            hint = f"A member has no name until it has started, so use its ID: {listed}"
            error += "\n" + hint.replace("{", "{{").replace("}", "}}")
    return parse_id(text, error)


def _change_member(
    settings: CtlSettings, name_or_id: str, change: Callable[[Client, int], Any], action_text: str
) -> None:
    connection = Connection(settings)
    member_id = find_member_id(connection.client, name_or_id)
    response = change(connection.client, member_id)
    line = f"Member {member_id:16x} {action_text} cluster {response.header.cluster_id:16x}"
    connection.output.show([line], response, data=hex_members(response) if settings.hex else None)


@member.command(
    "remove",
    arguments="<name|ID>",
    count_error=NO_MEMBER_ID,
    help="Remove a member from the cluster.",
)
def remove_member(settings: CtlSettings, arguments: tuple[str, ...]) -> None:
    _change_member(settings, arguments[0], _warn_and_remove, "removed from")


def _warn_and_remove(client: Client, member_id: int) -> Any:
    # Imported here, because the slow import would delay `kvctl --help`.
    from kvserver.admin.health.doctor_checks import examine_links
    from kvserver.admin.health.membership_plan import removal_warning

    with Client(client.config) as observing_client:
        health = examine_links(observing_client, LINK_CHECK_SECONDS)
    if warning := removal_warning(health, member_id):
        print(f"Warning: {warning}.", file=sys.stderr)
        if sys.stdin.isatty():
            click.confirm("Remove the member anyway?", abort=True, err=True)
    return client.remove_member(member_id)


@member.command(
    "update",
    arguments="<name|ID>",
    count_error=NO_MEMBER_ID,
    help="Change the peer URLs of a member.",
)
@click.option("--peer-urls", default="", help="the new URLs, separated by commas")
def update_member(settings: CtlSettings, arguments: tuple[str, ...], peer_urls: str) -> None:
    [name_or_id] = arguments
    if not peer_urls:
        bad_arguments("member peer urls not provided")
    _change_member(
        settings,
        name_or_id,
        lambda client, member_id: client.update_member(member_id, _parse_peer_urls(peer_urls)),
        "updated in",
    )


@member.command(
    "promote",
    arguments="<name|ID>",
    count_error=NO_MEMBER_ID,
    help="Promote a learner to a voting member.",
)
def promote_member(settings: CtlSettings, arguments: tuple[str, ...]) -> None:
    _change_member(settings, arguments[0], Client.promote_member, "promoted in")

"""`kvctl lease`: grants, renews, lists and revokes leases (spec/tools.md §2.2)."""

from __future__ import annotations

import re
import threading
from collections.abc import Iterator

from kvserver.client.stubs import KEEP_OPEN_SECONDS
from kvserver.client.waiting import monotonic
from kvserver.proto import rpc_pb2
from kvserver.tools.cli.arguments import (
    EXIT_BAD_CONNECTION,
    CommandFailed,
    Switch,
    bad_arguments,
)
from kvserver.tools.cli.fields import header_fields, lease_fields, lease_list_fields, lease_text
from kvserver.tools.cli.output import json_fields
from kvserver.tools.cli.printing import quoted
from kvserver.tools.kvctl.connection import Connection, CtlGroup, CtlSettings, call_errors, parse_id

NOT_FOUND = "etcdserver: requested lease not found"
FIRST_RENEWAL_SECONDS_MAX = 86400.0
"""How long `keep-alive` retries its first request, when it doesn't know the lease's TTL yet."""


def _lease_id(text: str) -> int:
    return parse_id(text, "bad lease ID arg ({}), expecting ID in Hex", is_signed=True)


lease = CtlGroup("lease", help="Grant, renew, list and revoke leases.")


@lease.command(
    "grant",
    arguments="<ttl>",
    count_error="lease grant command needs TTL argument",
    help="Create a lease that ends after TTL seconds.",
)
def grant(settings: CtlSettings, arguments: tuple[str, ...]) -> None:
    [text] = arguments
    if not re.fullmatch(r"[+-]?\d+", text):
        bad_arguments(f'bad TTL (strconv.ParseInt: parsing "{text}": invalid syntax)')
    connection = Connection(settings)
    with call_errors(text="failed to grant lease ({})"):
        response = connection.client.grant_lease(int(text))
    connection.output.show(
        [f"lease {lease_text(response.ID)} granted with TTL({response.TTL}s)"],
        data=json_fields(response.header) | {"ID": response.ID, "TTL": response.TTL, "Error": ""},
        protobuf=response.header,
        fields=lease_fields(response.header, response.ID, response.TTL, settings.hex),
    )


@lease.command(
    "revoke",
    arguments="<leaseID>",
    count_error="lease revoke command needs 1 argument",
    help="End a lease and delete its keys.",
)
def revoke(settings: CtlSettings, arguments: tuple[str, ...]) -> None:
    lease_id = _lease_id(arguments[0])
    connection = Connection(settings)
    with call_errors(text="failed to revoke lease ({})"):
        response = connection.client.revoke_lease(lease_id)
    connection.output.show(
        [f"lease {lease_text(lease_id)} revoked"],
        response,
        fields=header_fields(response.header, settings.hex),
    )


@lease.command(
    "timetolive",
    arguments="<leaseID>",
    count_error="lease timetolive command needs lease ID as argument",
    help="Print the remaining time of a lease.",
)
@Switch.option("--keys", help="also print the keys attached to the lease")
def time_to_live(settings: CtlSettings, arguments: tuple[str, ...], keys: bool) -> None:
    lease_id = _lease_id(arguments[0])
    connection = Connection(settings)
    with call_errors(EXIT_BAD_CONNECTION):
        response = connection.client.get_lease(lease_id, keys=keys)

    def fields() -> Iterator[str]:
        yield from lease_fields(response.header, response.ID, response.TTL, settings.hex)
        yield f'"GrantedTTL" : {response.grantedTTL}'
        yield from (f'"Key" : {quoted(key)}' for key in response.keys)

    data = json_fields(response.header) | {
        "id": response.ID,
        "ttl": response.TTL,
        "granted-ttl": response.grantedTTL,
        "keys": list(response.keys) or None,
    }
    connection.output.show(
        [_time_to_live_line(response, has_keys=keys)],
        data=data,
        protobuf=response.header,
        fields=fields(),
    )


def _time_to_live_line(response: rpc_pb2.LeaseTimeToLiveResponse, *, has_keys: bool) -> bytes:
    name = f"lease {lease_text(response.ID)}".encode()
    if response.grantedTTL == 0 and response.TTL == -1:
        return name + b" already expired"
    text = name + f" granted with TTL({response.grantedTTL}s), remaining({response.TTL}s)".encode()
    if has_keys:
        text += b", attached keys([%b])" % b" ".join(response.keys)
    return text


@lease.command("list", help="Print the IDs of all leases.")
def list_leases(settings: CtlSettings) -> None:
    connection = Connection(settings)
    with call_errors(EXIT_BAD_CONNECTION):
        response = connection.client.list_leases()
    ids = [lease.ID for lease in response.leases]
    connection.output.show(
        [f"found {len(ids)} leases", *map(lease_text, ids)],
        data=json_fields(response.header)
        | {"leases": [{"id": lease_id} for lease_id in ids] or None},
        protobuf=response.header,
        fields=lease_list_fields(response, settings.hex),
    )


@lease.command(
    "keep-alive",
    arguments="<leaseID>",
    count_error="lease keep-alive command needs lease ID as argument",
    help="Renew a lease until interrupted.",
)
@Switch.option("--once", help="renew the lease once and exit")
def keep_alive(settings: CtlSettings, arguments: tuple[str, ...], once: bool) -> None:
    lease_id = _lease_id(arguments[0])
    connection = Connection(settings, warns_if_unreachable=not once)
    deadline = monotonic() + FIRST_RENEWAL_SECONDS_MAX
    while True:
        # Retry an unresponsive member for as long as the lease may still exist.
        seconds = None if once else deadline - monotonic()
        with call_errors(EXIT_BAD_CONNECTION):
            response = connection.client.with_options(timeout_seconds=seconds).renew_lease(lease_id)
        if response.TTL <= 0:
            break
        connection.output.show(
            [f"lease {lease_text(lease_id)} keepalived with TTL({response.TTL})"],
            data=json_fields(response.header) | {"ID": lease_id, "TTL": response.TTL},
            protobuf=response.header,
            fields=lease_fields(response.header, lease_id, response.TTL, settings.hex),
        )
        if once:
            return
        deadline = monotonic() + response.TTL
        _wait_connected(connection, response.TTL / 3)
    if once:
        raise CommandFailed(NOT_FOUND, EXIT_BAD_CONNECTION)
    if connection.output.format == "simple":
        print(f"lease {lease_text(lease_id)} expired or revoked.")


def _wait_connected(connection: Connection, seconds: float) -> None:
    """Wait without letting the connection close, so that the next renewal needs no DNS lookup."""
    until = monotonic() + seconds
    while until - monotonic() > KEEP_OPEN_SECONDS:
        threading.Event().wait(KEEP_OPEN_SECONDS)
        connection.client.transport.keep_connections_open()
    threading.Event().wait(until - monotonic())

"""`kvctl lock`, `locks` and `elect`: distributed locks and leader elections (spec/tools.md §2.5).

An election is a lock whose holder, the leader, also publishes a value (its *proposal*).
"""

from __future__ import annotations

import asyncio
import os
import signal
from collections.abc import Awaitable, Callable, Iterator, Sequence
from contextlib import suppress

import click

from kvserver.admin.locks import LEASES_MAX, HeldLock, Participant, TooManyLeases, find_locks
from kvserver.client import AsyncClient, LockLost
from kvserver.client.key_ranges import prefix_range
from kvserver.client.waiting import SECONDS_MAX
from kvserver.proto import rpc_pb2
from kvserver.tools.cli.arguments import INTEGER, CommandFailed, Switch, bad_arguments
from kvserver.tools.cli.fields import range_fields
from kvserver.tools.cli.terminal import one_line
from kvserver.tools.kvctl.connection import Connection, CtlSettings, ctl_command
from kvserver.tools.kvctl.keys import kv_lines
from kvserver.tools.kvctl.watch import run_program

SESSION_SECONDS = 60


def run_until_signal(
    connection: Connection, work: Callable[[AsyncClient], Awaitable[None]]
) -> None:
    """Run `work` until it ends, or until SIGINT or SIGTERM cancels it."""

    async def run() -> None:
        async with AsyncClient(connection.client.config) as client:
            task = asyncio.ensure_future(work(client))
            _on_signal(task.cancel)
            with suppress(asyncio.CancelledError):
                await task

    asyncio.run(run())


def _on_signal(function: Callable[[], object]) -> None:
    for number in (signal.SIGINT, signal.SIGTERM):
        asyncio.get_running_loop().add_signal_handler(number, function)


@ctl_command(
    "lock",
    arguments="<name> [<program> <argument>...]",
    missing_error="lock takes a lock name argument and an optional command to execute",
    help="Hold a lock while a program runs, or until interrupted. The program finds the lock's key "
    "in ETCD_LOCK_KEY and its revision in ETCD_LOCK_REV.",
)
@click.option(
    "--ttl",
    type=INTEGER,
    default=10,
    help="seconds until the lock expires if it isn't renewed (default 10)",
)
def lock(settings: CtlSettings, arguments: tuple[str, ...], ttl: int) -> None:
    name, *program = arguments
    hold_lock(
        Connection(settings, warns_if_unreachable=True),
        name,
        b"",
        ttl if ttl > 0 else SESSION_SECONDS,
        "session expired",
        program,
    )


def hold_lock(
    connection: Connection,
    name: str,
    value: bytes,
    ttl: int,
    lost_message: str,
    program: Sequence[str],
) -> None:
    """Acquire the lock or win the election `name`, and hold it while `program` runs.

    If `program` is empty, print the lock's key and hold the lock until a signal arrives. Raises
    `CommandFailed` with `lost_message` if the lock is lost."""
    was_acquired = False

    async def work(client: AsyncClient) -> None:
        nonlocal was_acquired
        async with client.election(os.fsencode(name), value, ttl_seconds=ttl) as held:
            lock_key_response = await client.range(held.key)
            was_acquired = True
            if program:
                # Ignore signals, so that the lock stays held until the program ends.
                _on_signal(lambda: None)
                _run_with_lock(program, held.key, lock_key_response.header.revision)
            else:
                _print_holder(connection, lock_key_response)
                # A signal is the normal way to release the lock. Leave `async with` without an
                # exception, so that it still raises `LockLost` if the lock was lost.
                with suppress(asyncio.CancelledError):
                    await held.wait_lost()

    try:
        run_until_signal(connection, work)
    except LockLost:
        raise CommandFailed(lost_message) from None
    if not was_acquired:
        raise CommandFailed("context canceled")


def _run_with_lock(program: Sequence[str], key: bytes, revision: int) -> None:
    variables = {"ETCD_LOCK_KEY": os.fsdecode(key), "ETCD_LOCK_REV": str(revision)}
    if reason := run_program(program, variables):
        code = "255" if reason.startswith("signal: ") else reason.removeprefix("exit status ")
        raise CommandFailed(reason, int(code) if code.isdigit() else 1)


REGISTRIES = "Service registries with keys of the form NAME/LEASE look the same."


@ctl_command(
    "locks",
    arguments="[<prefix>]",
    help="Print the locks and elections: who holds them and for how long, and who waits. "
    + REGISTRIES,
)
def locks(settings: CtlSettings, arguments: tuple[str, ...]) -> None:
    connection = Connection(settings, warns_if_unreachable=True)
    prefix = os.fsencode(arguments[0]) if arguments else b""
    try:
        held_locks = find_locks(
            connection.client, [prefix_range(prefix)], connection.timeout_seconds
        )
    except TooManyLeases:
        raise CommandFailed(
            f"can't list all locks, because there are more than {LEASES_MAX} leases; "
            "limit the search with `kvctl locks PREFIX`"
        ) from None
    data = [
        {
            "name": lock.name,
            "holder": _participant_data(lock.holder),
            "waiting": [_participant_data(waiter) for waiter in lock.waiting],
        }
        for lock in held_locks
    ]
    connection.output.show(_lock_lines(held_locks), data=data)


def _participant_data(participant: Participant) -> dict[str, object]:
    return {
        "lease": participant.lease_hex,
        "value": participant.value,
        "since_revision": participant.created_revision,
        "remaining_seconds": participant.remaining_seconds,
    }


def _lock_lines(held_locks: list[HeldLock]) -> Iterator[str]:
    for lock in held_locks:
        yield one_line(lock.name)
        for participant in (lock.holder, *lock.waiting):
            relation = "held by" if participant is lock.holder else "wanted by"
            value = f" ({one_line(participant.value)})" if participant.value else ""
            since = f"since revision {participant.created_revision}"
            end = f"ends in {participant.remaining_seconds} s unless it is renewed"
            yield f"  {relation} lease {participant.lease_hex}{value} {since}; {end}"
    if any(lock.waiting for lock in held_locks):
        yield f"Note: {REGISTRIES}"


def _print_holder(connection: Connection, response: rpc_pb2.RangeResponse) -> None:
    is_hex = connection.output.is_hex
    connection.output.show(
        kv_lines(response.kvs, is_hex), response, fields=range_fields(response, is_hex)
    )


@ctl_command(
    "elect",
    arguments="<election> [<proposal>]",
    count_error="elect takes one election name argument and an optional proposal argument",
    help="Win an election and remain its leader until interrupted, or print its leaders.",
)
@Switch.option("--listen", "-l", help="print each leader")
def elect(settings: CtlSettings, arguments: tuple[str, ...], listen: bool) -> None:
    if len(arguments) == 1 and not listen:
        bad_arguments("no proposal argument but -l not set")
    if len(arguments) == 2 and listen:
        bad_arguments("proposal given but -l is set")
    connection = Connection(settings)
    if not listen:
        name, proposal = arguments
        lost_message = "elect: session expired"
        hold_lock(connection, name, os.fsencode(proposal), SESSION_SECONDS, lost_message, ())
        return

    async def show_leaders(client: AsyncClient) -> None:
        name = os.fsencode(arguments[0])
        client = client.with_options(timeout_seconds=SECONDS_MAX)
        header = (await client.range(name + b"/", count_only=True)).header
        async for leader in client.observe(name):
            if leader is None:
                continue
            header.revision = max(header.revision, leader.mod_revision)
            _print_holder(connection, rpc_pb2.RangeResponse(header=header, kvs=[leader]))

    run_until_signal(connection, show_leaders)

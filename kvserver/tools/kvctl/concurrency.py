"""`kvctl lock` and `elect` (spec/tools.md §2.5)."""

from __future__ import annotations

import os
import queue
import signal
import threading
from collections.abc import Callable, Iterator

import click

from kvserver.client.concurrency import Claim, Session, SessionExpired, observe_leader
from kvserver.client.locks import LEASES_MAX, Lock, Participant, TooManyLeases, find_locks
from kvserver.proto import rpc_pb2
from kvserver.tools.cli.arguments import INTEGER, CommandFailed, Switch, bad_arguments
from kvserver.tools.cli.fields import range_fields
from kvserver.tools.cli.terminal import one_line
from kvserver.tools.kvctl.connection import Connection, CtlSettings, ctl_command
from kvserver.tools.kvctl.keys import kv_lines
from kvserver.tools.kvctl.watch import run_program

SESSION_SECONDS = 60


class EventQueue:
    """A queue on which the main thread waits for a signal or for the result of a worker thread.

    The operating system may deliver a signal to any thread. That doesn't wake the main thread,
    where Python runs signal handlers, so a separate thread reads signals from a pipe.
    """

    SIGNAL = object()

    def __init__(self) -> None:
        self._queue: queue.SimpleQueue[object] = queue.SimpleQueue()
        self._signals, signalled = os.pipe()
        os.set_blocking(signalled, False)
        signal.set_wakeup_fd(signalled)
        for number in (signal.SIGINT, signal.SIGTERM):
            signal.signal(number, lambda _number, _frame: None)
        self.run(self._wait_for_signal)

    def _wait_for_signal(self) -> object:
        os.read(self._signals, 1)
        return self.SIGNAL

    def run(self, function: Callable[[], object]) -> None:
        """Run `function` in a thread and put its result or exception into the queue."""

        def work() -> None:
            try:
                self._queue.put(function())
            except Exception as error:
                self._queue.put(error)

        threading.Thread(target=work, daemon=True).start()

    def next(self) -> object:
        """Wait for the next item of the queue and return it, or raise it if it is an exception."""
        found = self._queue.get()
        if isinstance(found, Exception):
            raise found
        return found


@ctl_command(
    "lock",
    arguments="<name> [<program> <argument>…]",
    help="Hold a lock while a program runs, or until a signal. The program finds the lock's key in "
    "ETCD_LOCK_KEY and its revision in ETCD_LOCK_REV.",
)
@click.option(
    "--ttl", type=INTEGER, default=10, help="seconds after which a lost lock ends (default 10)"
)
def lock(settings: CtlSettings, arguments: tuple[str, ...], ttl: int) -> None:
    if not arguments:
        bad_arguments("lock takes a lock name argument and an optional command to execute")
    name, *program = arguments
    connection = Connection(settings)

    def run_with_lock(owned: rpc_pb2.RangeResponse) -> None:
        variables = {
            "ETCD_LOCK_KEY": os.fsdecode(owned.kvs[0].key),
            "ETCD_LOCK_REV": str(owned.header.revision),
        }
        reason = run_program(program, variables)
        if reason:
            code = reason.removeprefix("exit status ")
            raise CommandFailed(reason, int(code) if code.isdigit() else 1)

    hold(connection, name, b"", ttl, "session expired", run_with_lock if program else None)


def hold(
    connection: Connection,
    name: str,
    value: bytes,
    ttl: int,
    expired: str,
    work: Callable[[rpc_pb2.RangeResponse], None] | None = None,
) -> None:
    """Acquire the lock or win the election `name`, then call `work` with the key that represents
    the ownership. If `work` is None, print that key and wait for a signal. If the lease expires,
    raise CommandFailed with the message `expired`."""
    events = EventQueue()
    try:
        session = Session(connection.client, ttl)
        claim = Claim(session, os.fsencode(name), value)
        try:
            events.run(claim.wait)
            owned = events.next()
            if not isinstance(owned, rpc_pb2.RangeResponse):
                raise CommandFailed("context canceled")
            if work is not None:
                work(owned)
                return
            _show(connection, owned)
            events.run(session.ended.wait)
            if events.next() is not EventQueue.SIGNAL:
                raise CommandFailed(expired)
        finally:
            claim.withdraw()
            session.close()
    except SessionExpired:
        raise CommandFailed(expired) from None


@ctl_command(
    "locks",
    arguments="[<prefix>]",
    help="Print the locks and elections: who holds them and for how long, and who waits.",
)
def locks(settings: CtlSettings, arguments: tuple[str, ...]) -> None:
    if len(arguments) > 1:
        bad_arguments("locks takes one prefix at most")
    connection = Connection(settings)
    prefix = os.fsencode(arguments[0]) if arguments else b""
    try:
        found = find_locks(connection.client, prefix, connection.seconds)
    except TooManyLeases:
        raise CommandFailed(f"there are more than {LEASES_MAX} leases: name a prefix") from None
    data = [
        {
            "name": lock.name,
            "holder": _participant(lock.holder),
            "waiting": [_participant(waiter) for waiter in lock.waiting],
        }
        for lock in found
    ]
    connection.output.show(_lock_lines(found), data=data)


def _participant(participant: Participant) -> dict[str, object]:
    return {
        "lease": participant.lease_hex,
        "value": participant.value,
        "since_revision": participant.created_revision,
        "remaining_seconds": participant.remaining_seconds,
    }


def _lock_lines(found: list[Lock]) -> Iterator[str]:
    for lock in found:
        yield one_line(lock.name)
        for participant in (lock.holder, *lock.waiting):
            what = "held by" if participant is lock.holder else "wanted by"
            value = f" ({one_line(participant.value)})" if participant.value else ""
            since = f"since revision {participant.created_revision}"
            end = f"ends in {participant.remaining_seconds} s unless it is renewed"
            yield f"  {what} lease {participant.lease_hex}{value} {since}; {end}"


def _show(connection: Connection, response: rpc_pb2.RangeResponse) -> None:
    is_hex = connection.output.is_hex
    connection.output.show(
        kv_lines(response.kvs, is_hex), response, fields=range_fields(response, is_hex)
    )


@ctl_command(
    "elect",
    arguments="<election> [<proposal>]",
    help="Become the leader of an election and stay it until a signal, or print its leaders.",
)
@Switch.option("--listen", "-l", help="print each leader")
def elect(settings: CtlSettings, arguments: tuple[str, ...], listen: bool) -> None:
    if not 1 <= len(arguments) <= 2:
        bad_arguments("elect takes one election name argument and an optional proposal argument")
    if len(arguments) == 1 and not listen:
        bad_arguments("no proposal argument but -l not set")
    if len(arguments) == 2 and listen:
        bad_arguments("proposal given but -l is set")
    connection = Connection(settings)
    if not listen:
        name, proposal = arguments
        expired = "elect: session expired"
        hold(connection, name, os.fsencode(proposal), SESSION_SECONDS, expired)
        return

    def show_leaders() -> None:
        for leader in observe_leader(connection.client, os.fsencode(arguments[0])):
            _show(connection, leader)

    events = EventQueue()
    events.run(show_leaders)
    events.next()
